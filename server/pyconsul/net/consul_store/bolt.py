"""Read the top-level buckets of a BoltDB file, one page at a time."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from typing import BinaryIO, NamedTuple

from pyconsul.net.consul_store.checksums import fnv1a
from pyconsul.net.consul_store.errors import DamagedError, UnsupportedError

PAGE = struct.Struct("<QHHI")
"""A page's number, kind, element count, and number of overflow pages."""
META = struct.Struct("<IIIIQQQQQ")
CHECKSUM = struct.Struct("<Q")
BRANCH_ELEMENT = struct.Struct("<IIQ")
LEAF_ELEMENT = struct.Struct("<IIII")
BUCKET = struct.Struct("<QQ")
BRANCH_PAGE, LEAF_PAGE, META_PAGE, FREE_LIST_PAGE = 1, 2, 4, 16
BUCKET_FLAG = 1
MAGIC, VERSION = 0xED0CDAED, 2

PAGE_BYTES_MAX = 64 << 20
"""The limit of a page with its overflow. Consul splits commands at 512 KiB."""
_BRANCH_BYTES_MAX = 1 << 20
_DEPTH_MAX = 32
_PAGE_SIZES = tuple(1 << bits for bits in range(10, 17))
_META_BYTES = PAGE.size + META.size + CHECKSUM.size


class Meta(NamedTuple):
    """The fields of a meta page, which is the root of one transaction."""

    magic: int
    version: int
    page_size: int
    flags: int
    root: int
    sequence: int
    free_list: int
    pages: int
    transaction: int


class BoltReader:
    """Reads a BoltDB file; raises ``DamagedError`` or ``UnsupportedError``."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._size = file.seek(0, os.SEEK_END)
        # Consul treats an empty file as a new database.
        self._meta = self._newest_meta() if self._size else None

    def items(self, bucket: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield a bucket's keys from ``start`` on, in order, with their values."""
        if self._meta is None:
            return
        root = _Walk(self._file, self._size, self._meta)
        name, value, flags = next(root.tree(self._meta.root, bucket), (b"", b"", 0))
        if name != bucket:
            # Consul creates its buckets in the first transaction after the meta pages.
            if self._meta.transaction > 2:
                raise DamagedError(f"the bucket {bucket.decode()} is missing")
            return
        if flags != BUCKET_FLAG or len(value) < BUCKET.size:
            raise DamagedError(f"{bucket.decode()} is not a bucket")
        walk = _Walk(self._file, self._size, self._meta)
        page, inline = BUCKET.unpack_from(value)[0], value[BUCKET.size :]
        found = walk.tree(page, start) if page else walk.leaf(inline, start)
        for key, item, _ in found:
            yield key, item

    def _newest_meta(self) -> Meta:
        first, is_first_valid = self._meta_at(0)
        for size in (first.page_size,) if is_first_valid else _PAGE_SIZES:
            second, is_second_valid = self._meta_at(size)
            if is_second_valid:
                break
        else:
            if not is_first_valid:
                raise DamagedError("it is not a BoltDB file, or its header is damaged")
            second, is_second_valid = self._meta_at(first.page_size)
        if is_first_valid and is_second_valid:
            newest = max(first, second, key=lambda meta: meta.transaction)
        else:
            newest, damaged = (first, second) if is_first_valid else (second, first)
            # A meta page's fields share one sector, so this is not a torn write, and
            # the damaged page might be the root of an acknowledged write.
            if damaged.transaction != newest.transaction - 1:
                raise DamagedError("the checksum of a meta page is wrong")
        if newest.version != VERSION:
            raise UnsupportedError(
                f"it has the unknown BoltDB version {newest.version}"
            )
        if newest.page_size not in _PAGE_SIZES:
            raise UnsupportedError(f"it has the unusual page size {newest.page_size}")
        return newest

    def _meta_at(self, offset: int) -> tuple[Meta, bool]:
        self._file.seek(offset)
        data = self._file.read(_META_BYTES).ljust(_META_BYTES, b"\0")
        fields = data[PAGE.size : -CHECKSUM.size]
        meta = Meta(*META.unpack(fields))
        is_intact = CHECKSUM.pack(fnv1a(fields)) == data[-CHECKSUM.size :]
        return meta, is_intact and meta.magic == MAGIC


class _Walk:
    """One pass through a tree, which reads no more bytes than the file has."""

    def __init__(self, file: BinaryIO, size: int, meta: Meta) -> None:
        self._file, self._size, self._meta = file, size, meta
        self._bytes_left = size
        self._last_key = b""

    def tree(
        self, number: int, start: bytes, depth: int = 0
    ) -> Iterator[tuple[bytes, bytes, int]]:
        if depth > _DEPTH_MAX:
            raise DamagedError(f"the tree is too deep at page {number}")
        page = self._page(number)
        if PAGE.unpack_from(page)[1] != BRANCH_PAGE:
            yield from self.leaf(page, start)
            return
        children: list[int] = []
        for at in _elements(page):
            offset, size, child = BRANCH_ELEMENT.unpack_from(page, at)
            if page[at + offset : at + offset + min(size, len(start) + 1)] <= start:
                children.clear()  # The earlier children have only lower keys.
            children.append(child)
        if not children:
            raise DamagedError(f"the branch page {number} is empty")
        for child in children:
            yield from self.tree(child, start, depth + 1)

    def leaf(self, page: bytes, start: bytes) -> Iterator[tuple[bytes, bytes, int]]:
        if len(page) < PAGE.size or PAGE.unpack_from(page)[1] != LEAF_PAGE:
            raise DamagedError("a page in the tree is neither a branch nor a leaf")
        end = 0
        for at in _elements(page):
            flags, offset, key_size, value_size = LEAF_ELEMENT.unpack_from(page, at)
            key_at, earlier_end = at + offset, end
            value_at = key_at + key_size
            end = value_at + value_size
            if key_at < earlier_end or end > len(page):
                raise DamagedError("a value overlaps another or leaves its page")
            key = page[key_at:value_at]
            if key <= self._last_key:
                raise DamagedError("the keys are not in order")
            self._last_key = key
            if key >= start:
                yield key, page[value_at:end], flags

    def _page(self, number: int) -> bytes:
        page_size = self._meta.page_size
        offset = number * page_size
        if not 2 <= number < self._meta.pages or offset + page_size > self._size:
            raise DamagedError(f"page {number} is outside the file")
        self._file.seek(offset)
        page = self._file.read(page_size).ljust(page_size, b"\0")
        stored, kind, _, overflow = PAGE.unpack_from(page)
        size = (1 + overflow) * page_size
        if stored != number or offset + size > self._size:
            raise DamagedError(f"the header of page {number} is invalid")
        if size > (_BRANCH_BYTES_MAX if kind == BRANCH_PAGE else PAGE_BYTES_MAX):
            raise UnsupportedError(f"page {number} is too large: {size} bytes")
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise DamagedError("the tree has a page more than once")
        if overflow:
            self._file.seek(offset)
            return self._file.read(size).ljust(size, b"\0")
        return page


def _elements(page: bytes) -> range:
    """Return the offsets of a page's elements, which have one size in both kinds."""
    end = PAGE.size + PAGE.unpack_from(page)[2] * LEAF_ELEMENT.size
    if end > len(page):
        raise DamagedError("a page has more elements than fit into it")
    return range(PAGE.size, end, LEAF_ELEMENT.size)
