"""A sorted map with fast ordered and prefix reads at any size.

Keys are stored in chunks of at most ``CHUNK``, which are found by bisecting their first
keys. Each chunk also holds its values and their highest Raft index. A read copies whole
chunks, so reading or snapshotting a million values takes ten milliseconds. Finding,
writing or removing a key takes one or two microseconds.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator

CHUNK = 1024
_LAST = chr(0x10FFFF)


class Chunk[V]:
    """One segment of an ``OrderedTable``, with consecutive keys and their values."""

    __slots__ = ("keys", "max_index", "size", "values")

    def __init__(
        self, keys: list[str], values: list[V], newest: int | None, size: int = 0
    ) -> None:
        self.size = size
        """The sum of the table's ``size_of`` over the values."""
        self.keys = keys
        self.values = values
        self.max_index = newest
        """The highest Raft index of the values, or ``None`` if it is outdated."""


class OrderedTable[V]:
    """A map with sorted string keys that tracks the highest Raft index of its values.

    ``index_of`` is a function that returns a value's Raft modify index. If
    ``size_of`` is given, each chunk also keeps the total size of its values.
    """

    __slots__ = (
        "_chunks",
        "_count",
        "_first_keys",
        "_index_of",
        "_invalidated",
        "_size_of",
    )

    def __init__(
        self, index_of: Callable[[V], int], size_of: Callable[[V], int] | None = None
    ) -> None:
        self._size_of = size_of
        self._index_of = index_of
        self._chunks: list[Chunk[V]] = []
        self._first_keys: list[str] = []
        self._count = 0
        self._invalidated: Chunk[V] | None = None
        """The chunk whose cached ``max_index`` was most recently cleared.

        Usually no other chunk needs its ``max_index`` recomputed.
        """

    def __len__(self) -> int:
        return self._count

    # -- writes

    def put(self, key: str, value: V) -> None:
        """Insert or replace the value of a key."""
        if not self._chunks:
            self._append(key, value)
            return
        at = max(bisect_right(self._first_keys, key) - 1, 0)
        chunk = self._chunks[at]
        keys, index, size_of = chunk.keys, self._index_of(value), self._size_of
        offset = bisect_left(keys, key)
        if offset < len(keys) and keys[offset] == key:
            old, chunk.values[offset] = chunk.values[offset], value
            if size_of is not None:
                chunk.size += size_of(value) - size_of(old)
            self._replaced(chunk, old, index)
            return
        if size_of is not None:
            chunk.size += size_of(value)
        self._count += 1
        keys.insert(offset, key)
        chunk.values.insert(offset, value)
        self._first_keys[at] = keys[0]
        if chunk.max_index is not None:
            chunk.max_index = max(chunk.max_index, index)
        if len(keys) > CHUNK:
            self._split(at, len(keys) // 2)

    def load(self, key: str, value: V) -> None:
        """Insert a value, with a fast path for keys that arrive in ascending order."""
        last = self._chunks[-1] if self._chunks else None
        if last is not None and key <= last.keys[-1]:
            self.put(key, value)
        elif last is None or len(last.keys) >= CHUNK // 2:
            self._append(key, value)
        else:
            self._count += 1
            last.keys.append(key)
            last.values.append(value)
            if self._size_of is not None:
                last.size += self._size_of(value)
            if last.max_index is not None:
                last.max_index = max(last.max_index, self._index_of(value))

    def _append(self, key: str, value: V) -> None:
        self._count += 1
        self._chunks.append(self._new_chunk([key], [value], self._index_of(value)))
        self._first_keys.append(key)

    def _new_chunk(
        self, keys: list[str], values: list[V], newest: int | None = None
    ) -> Chunk[V]:
        return Chunk(keys, values, newest, self._total_size(values))

    def _total_size(self, values: list[V]) -> int:
        return 0 if self._size_of is None else sum(map(self._size_of, values))

    def remove(self, key: str) -> V:
        """Remove a key and return its value; raises ``KeyError`` if it is missing."""
        at = bisect_right(self._first_keys, key) - 1
        chunk = self._chunks[at]
        offset = bisect_left(chunk.keys, key)
        if at < 0 or offset == len(chunk.keys) or chunk.keys[offset] != key:
            raise KeyError(key)
        self._count -= 1
        value = chunk.values.pop(offset)
        del chunk.keys[offset]
        if self._size_of is not None:
            chunk.size -= self._size_of(value)
        if not chunk.keys:
            del self._chunks[at], self._first_keys[at]
            return value
        self._first_keys[at] = chunk.keys[0]
        self._replaced(chunk, value, 0)
        return value

    def _replaced(self, chunk: Chunk[V], old: V, index: int) -> None:
        """Update a chunk's cached ``max_index`` after replacing or removing ``old``.

        ``index`` is the Raft index of the new value, or 0 for a removal.
        """
        newest = chunk.max_index
        if newest is None:
            return
        if index >= newest:
            chunk.max_index = index
        elif self._index_of(old) == newest:
            # Keep at most one invalidated chunk, so that reads stay fast.
            if self._invalidated is not None:
                self._newest_of(self._invalidated)
            self._invalidated = chunk
            chunk.max_index = None

    def _split(self, at: int, offset: int) -> None:
        """Split the chunk at position ``at`` in two, before the key at ``offset``."""
        chunk = self._chunks[at]
        rest = self._new_chunk(chunk.keys[offset:], chunk.values[offset:])
        chunk.size -= rest.size
        del chunk.keys[offset:], chunk.values[offset:]
        chunk.max_index = None
        self._newest_of(chunk)
        self._newest_of(rest)
        self._chunks.insert(at + 1, rest)
        self._first_keys.insert(at + 1, rest.keys[0])

    # -- bulk operations

    def pop_prefix(self, prefix: str) -> list[Chunk[V]]:
        """Remove all keys that start with ``prefix`` and return them as chunks.

        The removal is cheap, but freeing a million returned values is slow.
        """
        ranges = list(self._prefix_ranges(prefix))
        if not ranges:
            return []
        removed: list[Chunk[V]] = []
        left: list[Chunk[V]] = []
        first = bisect_right(self._first_keys, ranges[0][0].keys[0]) - 1
        for chunk, low, high in ranges:
            if high - low == len(chunk.keys):
                removed.append(chunk)
                continue
            removed.append(
                self._new_chunk(chunk.keys[low:high], chunk.values[low:high])
            )
            chunk.size -= removed[-1].size
            del chunk.keys[low:high], chunk.values[low:high]
            chunk.max_index = None
            self._newest_of(chunk)
            left.append(chunk)
        self._chunks[first : first + len(ranges)] = left
        self._first_keys[first : first + len(ranges)] = [
            chunk.keys[0] for chunk in left
        ]
        self._count -= sum(len(chunk.keys) for chunk in removed)
        return removed

    def reinsert(self, removed: list[Chunk[V]]) -> None:
        """Undo ``pop_prefix`` by reinserting the chunks that it returned.

        The table must not contain any key with that prefix.
        """
        if len(removed) < 3:
            for chunk in removed:
                for key, value in zip(chunk.keys, chunk.values, strict=True):
                    self.put(key, value)
            return
        key = removed[0].keys[0]
        at = bisect_left(self._first_keys, key)
        if at and self._chunks[at - 1].keys[-1] > key:
            self._split(at - 1, bisect_left(self._chunks[at - 1].keys, key))
        self._chunks[at:at] = removed
        self._first_keys[at:at] = [chunk.keys[0] for chunk in removed]
        self._count += sum(len(chunk.keys) for chunk in removed)

    def sweep(self, up_to: int) -> Generator[None]:
        """Remove the values whose Raft index is at most ``up_to``.

        The generator pauses after each chunk of keys. The table can be read and written
        during the pauses.
        """
        at = 0
        while at < len(self._chunks):
            chunk = self._chunks[at]
            last = chunk.keys[-1]
            retained = [
                i for i, v in enumerate(chunk.values) if self._index_of(v) > up_to
            ]
            self._count -= len(chunk.keys) - len(retained)
            if not retained:
                del self._chunks[at], self._first_keys[at]
            elif len(retained) < len(chunk.keys):
                chunk.keys = [chunk.keys[i] for i in retained]
                chunk.values = [chunk.values[i] for i in retained]
                chunk.size = self._total_size(chunk.values)
                self._first_keys[at] = chunk.keys[0]
            yield
            at = bisect_right(self._first_keys, last)

    # -- reads

    def get(self, key: str) -> V | None:
        """Return the value of a key, or ``None`` if the key is missing."""
        at = bisect_right(self._first_keys, key) - 1
        if at < 0:
            return None
        chunk = self._chunks[at]
        offset = bisect_left(chunk.keys, key)
        if offset == len(chunk.keys) or chunk.keys[offset] != key:
            return None
        return chunk.values[offset]

    def first_from(self, start: str) -> tuple[str, V] | None:
        """Return the first key that is not below ``start`` and its value, if any."""
        at = max(bisect_right(self._first_keys, start) - 1, 0)
        for chunk in self._chunks[at : at + 2]:
            if (offset := bisect_left(chunk.keys, start)) < len(chunk.keys):
                return chunk.keys[offset], chunk.values[offset]
        return None

    def keys(self, prefix: str = "") -> list[str]:
        """Return the keys that start with ``prefix``, in order."""
        keys: list[str] = []
        for chunk, low, high in self._prefix_ranges(prefix):
            keys += chunk.keys[low:high]
        return keys

    def first_keys(self, prefix: str, limit: int) -> list[str]:
        """Return the first ``limit`` keys that start with ``prefix``."""
        keys: list[str] = []
        for chunk, low, high in self._prefix_ranges(prefix):
            keys += chunk.keys[low:high]
            if len(keys) >= limit:
                break
        return keys[:limit]

    def values(self, prefix: str = "") -> list[V]:
        """Return the values of all keys that start with ``prefix``, in key order."""
        values: list[V] = []
        for chunk, low, high in self._prefix_ranges(prefix):
            values += chunk.values[low:high]
        return values

    def max_index(self, prefix: str = "") -> int:
        """Return the highest Raft index of the values whose keys start with ``prefix``.

        Returns 0 if no key has this prefix.
        """
        highest = 0
        for chunk, low, high in self._prefix_ranges(prefix):
            if high - low < len(chunk.keys):
                newest = max(map(self._index_of, chunk.values[low:high]))
            else:
                newest = self._newest_of(chunk)
            highest = max(highest, newest)
        return highest

    def _newest_of(self, chunk: Chunk[V]) -> int:
        if chunk.max_index is None:
            chunk.max_index = max(map(self._index_of, chunk.values), default=0)
        return chunk.max_index

    def list_truncated(
        self, prefix: str, separator: str, limit: int
    ) -> tuple[list[str], list[str]]:
        """List the keys under a prefix, each truncated after the next separator.

        For example, with the prefix ``a/`` and the separator ``/``, the keys ``a/b/c``
        and ``a/b/d`` give the single name ``a/b/``.

        The scan stops after about ``limit`` names. Returns a pair of the names found
        and the keys not scanned yet. Pass both to ``finish_truncated_list`` to complete
        the listing.
        """
        names: list[str] = []
        known, start, last_prefix = prefix.count(separator), len(prefix), ""
        below = self._prefix_ranges(prefix)
        for chunk, low, high in below:
            keys = chunk.keys[low:high]
            if len(names) >= limit:
                for other, first, last in below:
                    keys += other.keys[first:last]
                return names, keys
            if last_prefix and keys[-1].startswith(last_prefix):
                continue
            if "\0".join(keys).count(separator) == known * len(keys):
                names += keys
                continue
            for _ in _truncate_keys(names, keys, start, separator):
                pass
            last_prefix = names[-1] if separator in names[-1][start:] else ""
        return names, []

    def _prefix_ranges(self, prefix: str) -> Iterator[tuple[Chunk[V], int, int]]:
        """Yield the chunks that contain keys with this prefix.

        Each chunk comes with the start and end positions of the matching keys.
        """
        end = prefix_end(prefix)
        first = max(bisect_right(self._first_keys, prefix) - 1, 0)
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


def finish_truncated_list(
    names: list[str], left: list[str], prefix: str, separator: str
) -> Generator[None, None, list[str]]:
    """Complete a listing that ``list_truncated`` stopped early, and return all names.

    ``names`` and ``left`` are the two lists that it returned. The generator yields
    periodically, so that it can run in time slices.
    """
    yield from _truncate_keys(names, left, len(prefix), separator)
    return names


def _truncate_keys(
    names: list[str], keys: list[str], start: int, separator: str
) -> Generator[None]:
    """Append ``keys`` to the list ``names``, each cut off after a ``separator``.

    The search for the separator begins at the character position ``start``.
    """
    at, last_prefix = 0, names[-1] if names else ""
    while at < len(keys):
        key = keys[at]
        at += 1
        cut = key.find(separator, start)
        name = key if cut < 0 else key[: cut + len(separator)]
        if cut < 0 or name != last_prefix:
            names.append(name)
            last_prefix = name
        if cut >= 0 and at < len(keys) and keys[at].startswith(name):
            end = prefix_end(name)
            at = len(keys) if end is None else bisect_left(keys, end, at)
        if not at & 255:
            yield


def prefix_end(prefix: str) -> str | None:
    """Return the smallest string that sorts after all keys with this prefix.

    Returns ``None`` if there is no such string.
    """
    trimmed = prefix.rstrip(_LAST)
    if not trimmed:
        return None
    return trimmed[:-1] + chr(ord(trimmed[-1]) + 1)
