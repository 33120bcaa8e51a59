"""Write a new BoltDB file from sorted items, from the leaves up to the root."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import BinaryIO

from pyconsul.net.consul_store import bolt
from pyconsul.net.consul_store.checksums import fnv1a

PAGE_SIZE = 4096
_FREE_LIST = 2
_CHILDREN = 100
"""The children of a branch page. With keys of 8 bytes, they fill about half of it."""
_TRANSACTION = 3

Item = tuple[bytes, bytes]


def write_bolt(file: BinaryIO, buckets: Mapping[bytes, Iterable[Item]]) -> None:
    """Write buckets, each with its items in key order, to an empty file."""
    pages = _Pages(file)
    roots = [
        (name, bolt.BUCKET.pack(pages.tree(buckets[name]), 0))
        for name in sorted(buckets)
    ]
    root = pages.leaf(roots, bolt.BUCKET_FLAG)
    count, pages.count = pages.count, 0
    file.seek(0)
    for transaction in (_TRANSACTION - 1, _TRANSACTION):
        fields = bolt.META.pack(
            *(bolt.MAGIC, bolt.VERSION, PAGE_SIZE, 0),
            *(root, 0, _FREE_LIST, count, transaction),
        )
        pages.add(bolt.META_PAGE, 0, fields + bolt.CHECKSUM.pack(fnv1a(fields)))
    pages.add(bolt.FREE_LIST_PAGE, 0, b"")


class _Pages:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.count = _FREE_LIST + 1
        file.seek(self.count * PAGE_SIZE)

    def add(self, kind: int, elements: int, body: bytes) -> int:
        number, pages = self.count, -(-(bolt.PAGE.size + len(body)) // PAGE_SIZE)
        header = bolt.PAGE.pack(number, kind, elements, pages - 1)
        self._file.write((header + body).ljust(pages * PAGE_SIZE, b"\0"))
        self.count += pages
        return number

    def tree(self, items: Iterable[Item]) -> int:
        level: list[tuple[bytes, int]] = []
        batch: list[Item] = []
        size = bolt.PAGE.size
        for key, value in items:
            needed = bolt.LEAF_ELEMENT.size + len(key) + len(value)
            if batch and size + needed > PAGE_SIZE:
                level.append((batch[0][0], self.leaf(batch)))
                batch, size = [], bolt.PAGE.size
            batch.append((key, value))
            size += needed
        level.append((batch[0][0] if batch else b"", self.leaf(batch)))
        while len(level) > 1:
            # The parts are equal, because a B+ tree has no branch with a single child.
            total, parts = len(level), -(-len(level) // _CHILDREN)
            level = [
                self._branch(level[total * at // parts : total * (at + 1) // parts])
                for at in range(parts)
            ]
        return level[0][1]

    def leaf(self, items: Sequence[Item], flags: int = 0) -> int:
        elements: list[bytes] = []
        offset = len(items) * bolt.LEAF_ELEMENT.size
        for key, value in items:
            elements.append(bolt.LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
            offset += len(key) + len(value) - bolt.LEAF_ELEMENT.size
        body = b"".join((*elements, *(part for item in items for part in item)))
        return self.add(bolt.LEAF_PAGE, len(items), body)

    def _branch(self, children: Sequence[tuple[bytes, int]]) -> tuple[bytes, int]:
        elements: list[bytes] = []
        offset = len(children) * bolt.BRANCH_ELEMENT.size
        for key, child in children:
            elements.append(bolt.BRANCH_ELEMENT.pack(offset, len(key), child))
            offset += len(key) - bolt.BRANCH_ELEMENT.size
        body = b"".join((*elements, *(key for key, _ in children)))
        return children[0][0], self.add(bolt.BRANCH_PAGE, len(children), body)
