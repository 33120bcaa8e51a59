"""A table of keys that is read in order and by prefix, however large it is.

The keys stand in chunks of at most ``CHUNK``, found by bisecting their first ones,
with their values beside them and the newest index among those. So a read copies whole
chunks: a million values take ten milliseconds, and so does a snapshot of them. A key
is found, written or removed in a microsecond or two.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator
from typing import Generic, TypeVar

V = TypeVar("V")

CHUNK = 1024
_LAST = chr(0x10FFFF)


class Chunk(Generic[V]):
    """Some keys that follow each other, with their values."""

    __slots__ = ("keys", "newest", "values")

    def __init__(self, keys: list[str], values: list[V], newest: int | None) -> None:
        self.keys = keys
        self.values = values
        self.newest = newest
        """The highest index of the values; ``None`` until it is asked for."""


class OrderedTable(Generic[V]):
    """Values by key; ``index_of`` tells at which index a value was written."""

    __slots__ = ("_chunks", "_count", "_doubted", "_firsts", "_index_of")

    def __init__(self, index_of: Callable[[V], int]) -> None:
        self._index_of = index_of
        self._chunks: list[Chunk[V]] = []
        self._firsts: list[str] = []
        self._count = 0
        self._doubted: Chunk[V] | None = None
        """The only chunk, mostly, whose newest index is not known."""

    def __len__(self) -> int:
        return self._count

    # -- writes

    def put(self, key: str, value: V) -> None:
        """Write a value, replacing the one of its key."""
        if not self._chunks:
            self._append(key, value)
            return
        at = max(bisect_right(self._firsts, key) - 1, 0)
        chunk = self._chunks[at]
        keys, index = chunk.keys, self._index_of(value)
        spot = bisect_left(keys, key)
        if spot < len(keys) and keys[spot] == key:
            old, chunk.values[spot] = chunk.values[spot], value
            self._replaced(chunk, old, index)
            return
        self._count += 1
        keys.insert(spot, key)
        chunk.values.insert(spot, value)
        self._firsts[at] = keys[0]
        if chunk.newest is not None:
            chunk.newest = max(chunk.newest, index)
        if len(keys) > CHUNK:
            self._split(at, len(keys) // 2)

    def load(self, key: str, value: V) -> None:
        """Write a value; faster when each key follows the one before."""
        last = self._chunks[-1] if self._chunks else None
        if last is not None and key <= last.keys[-1]:
            self.put(key, value)
        elif last is None or len(last.keys) >= CHUNK // 2:
            self._append(key, value)
        else:
            self._count += 1
            last.keys.append(key)
            last.values.append(value)
            if last.newest is not None:
                last.newest = max(last.newest, self._index_of(value))

    def _append(self, key: str, value: V) -> None:
        self._count += 1
        self._chunks.append(Chunk([key], [value], self._index_of(value)))
        self._firsts.append(key)

    def remove(self, key: str) -> V:
        """Remove a key, which must be there; return its value."""
        at = bisect_right(self._firsts, key) - 1
        chunk = self._chunks[at]
        spot = bisect_left(chunk.keys, key)
        if at < 0 or spot == len(chunk.keys) or chunk.keys[spot] != key:
            raise KeyError(key)
        self._count -= 1
        value = chunk.values.pop(spot)
        del chunk.keys[spot]
        if not chunk.keys:
            del self._chunks[at], self._firsts[at]
            return value
        self._firsts[at] = chunk.keys[0]
        self._replaced(chunk, value, 0)
        return value

    def _replaced(self, chunk: Chunk[V], old: V, index: int) -> None:
        """Note that an old value gave way to one of ``index``."""
        newest = chunk.newest
        if newest is None:
            return
        if index >= newest:
            chunk.newest = index
        elif self._index_of(old) == newest:
            # A read must not find many of these: there is one at a time.
            if self._doubted is not None:
                self._newest_of(self._doubted)
            self._doubted = chunk
            chunk.newest = None

    def _split(self, at: int, spot: int) -> None:
        """Make two of a chunk."""
        chunk = self._chunks[at]
        rest = Chunk(chunk.keys[spot:], chunk.values[spot:], None)
        del chunk.keys[spot:], chunk.values[spot:]
        chunk.newest = None
        self._newest_of(chunk)
        self._newest_of(rest)
        self._chunks.insert(at + 1, rest)
        self._firsts.insert(at + 1, rest.keys[0])

    # -- many at once

    def take(self, prefix: str) -> list[Chunk[V]]:
        """Remove all keys that start with ``prefix``; return them.

        It costs next to nothing, but freeing a million values takes long.
        """
        found = list(self._below(prefix))
        if not found:
            return []
        taken: list[Chunk[V]] = []
        left: list[Chunk[V]] = []
        first = bisect_right(self._firsts, found[0][0].keys[0]) - 1
        for chunk, low, high in found:
            if high - low == len(chunk.keys):
                taken.append(chunk)
                continue
            taken.append(Chunk(chunk.keys[low:high], chunk.values[low:high], None))
            del chunk.keys[low:high], chunk.values[low:high]
            chunk.newest = None
            self._newest_of(chunk)
            left.append(chunk)
        self._chunks[first : first + len(found)] = left
        self._firsts[first : first + len(found)] = [chunk.keys[0] for chunk in left]
        self._count -= sum(len(chunk.keys) for chunk in taken)
        return taken

    def put_back(self, taken: list[Chunk[V]]) -> None:
        """Undo ``take``; no key of that prefix may be there."""
        if len(taken) < 3:
            for chunk in taken:
                for key, value in zip(chunk.keys, chunk.values, strict=True):
                    self.put(key, value)
            return
        key = taken[0].keys[0]
        at = bisect_left(self._firsts, key)
        if at and self._chunks[at - 1].keys[-1] > key:
            self._split(at - 1, bisect_left(self._chunks[at - 1].keys, key))
        self._chunks[at:at] = taken
        self._firsts[at:at] = [chunk.keys[0] for chunk in taken]
        self._count += sum(len(chunk.keys) for chunk in taken)

    def sweep(self, up_to: int) -> Generator[None, None, None]:
        """Remove what was written at index ``up_to`` or before, chunk by chunk.

        The table may be read and written between.
        """
        at = 0
        while at < len(self._chunks):
            chunk = self._chunks[at]
            last = chunk.keys[-1]
            kept = [i for i, v in enumerate(chunk.values) if self._index_of(v) > up_to]
            self._count -= len(chunk.keys) - len(kept)
            if not kept:
                del self._chunks[at], self._firsts[at]
            elif len(kept) < len(chunk.keys):
                chunk.keys = [chunk.keys[i] for i in kept]
                chunk.values = [chunk.values[i] for i in kept]
                self._firsts[at] = chunk.keys[0]
            yield
            at = bisect_right(self._firsts, last)

    # -- reads

    def get(self, key: str) -> V | None:
        """Return the value of a key."""
        at = bisect_right(self._firsts, key) - 1
        if at < 0:
            return None
        chunk = self._chunks[at]
        spot = bisect_left(chunk.keys, key)
        if spot == len(chunk.keys) or chunk.keys[spot] != key:
            return None
        return chunk.values[spot]

    def keys(self, prefix: str = "") -> list[str]:
        """Return the keys that start with ``prefix``, in order."""
        found: list[str] = []
        for chunk, low, high in self._below(prefix):
            found += chunk.keys[low:high]
        return found

    def values(self, prefix: str = "") -> list[V]:
        """Return the values of these keys, in their order."""
        found: list[V] = []
        for chunk, low, high in self._below(prefix):
            found += chunk.values[low:high]
        return found

    def newest(self, prefix: str = "") -> int:
        """Return the highest index of these values, 0 when there are none."""
        found = 0
        for chunk, low, high in self._below(prefix):
            if high - low < len(chunk.keys):
                newest = max(map(self._index_of, chunk.values[low:high]))
            else:
                newest = self._newest_of(chunk)
            found = max(found, newest)
        return found

    def _newest_of(self, chunk: Chunk[V]) -> int:
        if chunk.newest is None:
            chunk.newest = max(map(self._index_of, chunk.values), default=0)
        return chunk.newest

    def cut_keys(
        self, prefix: str, separator: str, most: int
    ) -> tuple[list[str], list[str]]:
        """Return the keys, cut after the first separator past the prefix.

        Those that are cut alike are skipped at once. Once ``most`` were found it
        returns the keys that are left, too, for ``cut_on``.
        """
        found: list[str] = []
        known, start, passed = prefix.count(separator), len(prefix), ""
        below = self._below(prefix)
        for chunk, low, high in below:
            keys = chunk.keys[low:high]
            if len(found) >= most:
                for other, first, last in below:
                    keys += other.keys[first:last]
                return found, keys
            if passed and keys[-1].startswith(passed):
                continue
            if "\0".join(keys).count(separator) == known * len(keys):
                found += keys
                continue
            for _ in _cut(found, keys, start, separator):
                pass
            passed = found[-1] if separator in found[-1][start:] else ""
        return found, []

    def _below(self, prefix: str) -> Iterator[tuple[Chunk[V], int, int]]:
        """Yield the chunks with such keys, and where those begin and end."""
        end = _after(prefix)
        first = max(bisect_right(self._firsts, prefix) - 1, 0)
        for at in range(first, len(self._chunks)):
            chunk = self._chunks[at]
            keys = chunk.keys
            if end is not None and keys[0] >= end:
                break
            low = 0 if keys[0] >= prefix else bisect_left(keys, prefix)
            within = end is None or keys[-1] < end
            high = len(keys) if within else bisect_left(keys, end or "")
            if low < high:
                yield chunk, low, high


def cut_on(
    found: list[str], left: list[str], prefix: str, separator: str
) -> Generator[None, None, list[str]]:
    """Finish what ``cut_keys`` began, some keys at a time."""
    yield from _cut(found, left, len(prefix), separator)
    return found


def _cut(
    found: list[str], keys: list[str], start: int, separator: str
) -> Generator[None, None, None]:
    """Add keys to those found, cut after the first separator from ``start`` on."""
    at, passed = 0, found[-1] if found else ""
    while at < len(keys):
        key = keys[at]
        at += 1
        cut = key.find(separator, start)
        name = key if cut < 0 else key[: cut + len(separator)]
        if cut < 0 or name != passed:
            found.append(name)
            passed = name
        if cut >= 0 and at < len(keys) and keys[at].startswith(name):
            end = _after(name)
            at = len(keys) if end is None else bisect_left(keys, end, at)
        if not at & 255:
            yield


def _after(prefix: str) -> str | None:
    """Return the first text after all that start with ``prefix``, if any."""
    trimmed = prefix.rstrip(_LAST)
    if not trimmed:
        return None
    return trimmed[:-1] + chr(ord(trimmed[-1]) + 1)
