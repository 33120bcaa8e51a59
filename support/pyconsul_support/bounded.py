"""Caches whose memory is limited in bytes.

A limit on the number of entries does not bound memory if a client chooses their size.
Use ``memoize`` for a pure function, ``BoundedDict`` for any other table, and
the agent's ``calls.cache.Cache`` for entries that a change must invalidate.

Commands import this module, so it imports its slow dependencies on first use.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache, wraps
from itertools import islice
from sys import getsizeof
from typing import Any, Final, cast

from .limits import Limit

MEMO_BYTES = Limit(1 << 20, "memo_cache_bytes")
"""Estimated memory of each small lookup table, such as parsed versions, audit headers
and logged denials; the table is emptied and fills again.

A few thousand ordinary entries fit, and each takes microseconds to compute again.
"""

ENTRY_BYTES: Final = 100
"""Estimated bytes that a dict needs for one entry, without its key and value."""
_SAMPLE: Final = 32
_DECODED_FACTOR: Final = 3  # The memory of a decoded record per byte of its msgpack.
_SCALARS: Final = frozenset((str, bytes, int, float, bool, type(None)))


def estimate_bytes(value: object) -> int:
    """Estimate the memory of strings, records and collections of them.

    A long collection is sampled from a random offset, so a client cannot hide large
    items between the samples. The contents of other objects are not counted.
    """
    size = getsizeof(value)
    if type(value) in _SCALARS:
        return size
    if isinstance(value, dict):
        table = cast("dict[object, object]", value)
        return size + _items_bytes(table) + _items_bytes(table.values())
    if isinstance(value, list | tuple | set | frozenset):
        return size + _items_bytes(cast("Collection[object]", value))
    if hasattr(value, "__struct_fields__"):
        return size + _record_bytes(value)
    return size


def _record_bytes(record: Any) -> int:
    import msgspec

    with suppress(TypeError, ValueError, OverflowError):
        return _DECODED_FACTOR * len(msgspec.msgpack.encode(record))
    return _items_bytes(msgspec.structs.astuple(record))


@cache
def _random_offsets() -> Callable[[int], int]:
    from random import Random

    return Random(0).randrange


def _items_bytes(items: Collection[object]) -> int:
    step = len(items) // _SAMPLE
    if step <= 1:
        return sum(map(estimate_bytes, items))
    sample = islice(items, _random_offsets()(step), None, step)
    return step * sum(map(estimate_bytes, sample))


class BoundedDict[K, V](dict[K, V]):
    """A dict that empties itself before its entries would exceed ``max_bytes``.

    Write with ``put`` and read as from any dict. Evicting everything at once needs no
    bookkeeping per entry, so a miss stays cheap. Threads can share the dict.
    """

    __slots__ = ("max_bytes", "size_bytes")

    def __init__(self, max_bytes: Limit = MEMO_BYTES) -> None:
        super().__init__()
        self.max_bytes = max_bytes
        self.size_bytes = 0
        """The size of all entries that were added since the dict was last emptied."""

    def put(self, key: K, value: V, size: int = 0) -> None:
        """Store an entry of ``size`` bytes, unless it alone exceeds the limit.

        By default, the size is estimated from the key and the value.
        """
        size = size or ENTRY_BYTES + estimate_bytes(key) + estimate_bytes(value)
        if self.size_bytes + size > self.max_bytes:
            self.max_bytes.reached()
            if size > self.max_bytes:
                self.pop(key, None)
                return
            self.clear()
        self.size_bytes += size
        self[key] = value

    def clear(self) -> None:
        """Remove all entries."""
        super().clear()
        self.size_bytes = 0


def memoize[**P, V](
    max_bytes: Limit = MEMO_BYTES, *, expansion: int = 0
) -> Callable[[Callable[P, V]], Callable[P, V]]:
    """Return a decorator that caches a pure function's results within ``max_bytes``.

    A hit runs no Python code. The price is that the latest result is always kept, even
    if it alone exceeds the limit. For a result that ``estimate_bytes`` cannot measure,
    set ``expansion`` to its bytes per byte of the arguments.
    """

    def decorate(function: Callable[P, V]) -> Callable[P, V]:
        size_bytes = 0

        @cache
        @wraps(function)
        def cached(*args: Any, **kwargs: Any) -> V:
            nonlocal size_bytes
            result = function(*args, **kwargs)
            size = ENTRY_BYTES + estimate_bytes((*args, *kwargs.values()))
            size += expansion * size if expansion else estimate_bytes(result)
            size_bytes += size
            if max_bytes.is_below(size_bytes):
                cached.cache_clear()
                size_bytes = size
            return result

        return cast("Callable[P, V]", cached)

    return decorate
