"""Read the segment files of Consul's write-ahead log (WAL), one batch at a time."""

from __future__ import annotations

import contextlib
import os
import re
import struct
from collections.abc import Iterator
from typing import Annotated, BinaryIO, NamedTuple

import msgspec

from pyconsul.net.consul_store.checksums import crc32c
from pyconsul.net.consul_store.errors import DamagedError, UnsupportedError
from pyconsul.raft.messages import Entry

HEADER = struct.Struct("<I4xQQQ")
FRAME = struct.Struct("<II")
"""A frame's kind with three zero bytes, and its length or checksum."""
MAGIC, CODEC = 0x58EB6B0D, 1
ENTRY, OFFSETS, COMMIT = 1, 2, 3

BATCH_BYTES_MAX = 96 << 20
"""The limit of one write. Consul writes up to 64 entries of 512 KiB at once."""
BATCH_ENTRIES_MAX = 1 << 16
LIST_BYTES_MAX = 4 << 20
_SECTOR = 512
_SEARCH_BYTES = 1 << 20
_SEARCH_ATTEMPTS = 10_000
_ENTRY_START = re.compile(FRAME.pack(ENTRY, 0)[:4])

_Unsigned = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class Segment(msgspec.Struct, frozen=True, rename="pascal"):
    """A segment in the WAL's list. ``max_index`` is 0 until the segment is sealed."""

    id: _Unsigned = msgspec.field(name="ID")
    base_index: _Unsigned
    min_index: _Unsigned
    max_index: _Unsigned
    codec: _Unsigned

    @property
    def file_name(self) -> str:
        """The name of the segment's file."""
        return f"{self.base_index:020d}-{self.id:016x}.wal"


class _SegmentList(msgspec.Struct, rename="pascal"):
    segments: list[Segment] | None


def decode_segments(data: bytes) -> list[Segment]:
    """Decode the list of segments that ``wal-meta.db`` stores."""
    if len(data) > LIST_BYTES_MAX:
        raise UnsupportedError("the list of segments is too large")
    try:
        segments = msgspec.json.decode(data, type=_SegmentList).segments or []
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise DamagedError(f"the list of segments is invalid: {error}") from None
    for segment in segments:
        if segment.codec != CODEC:
            raise UnsupportedError(f"it uses the unknown WAL codec {segment.codec}")
    return segments


class _Batch(NamedTuple):
    payloads: list[bytes]
    frames: list[int]
    end: int
    has_commit: bool
    is_valid: bool


def read_segment(file: BinaryIO, segment: Segment) -> Iterator[Entry]:
    """Yield a segment's entries, without a last batch that was not fully written."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    header = file.read(HEADER.size)
    expected = HEADER.pack(MAGIC, segment.base_index, segment.id, segment.codec)
    if any(header) and not expected.startswith(header):
        raise DamagedError("the header is invalid")
    index, start, checksum = segment.base_index, HEADER.size, crc32c(header)
    last = segment.max_index or 1 << 64
    while index <= last:
        batch = _read_batch(file, start, size, checksum)
        if not batch.is_valid:
            batch.payloads.clear()
            is_written = batch.has_commit and not _has_empty_sector(
                file, 0 if start == HEADER.size else start, batch.end
            )
            if segment.max_index or is_written or _has_batch(file, start, size, index):
                raise DamagedError(
                    f"the checksum of entry {index} at offset {start} is wrong"
                )
            return
        for payload in batch.payloads:
            entry = _decode_entry(payload)
            if entry.index != index:
                raise DamagedError(f"entry {entry.index} is in the place of {index}")
            if segment.min_index <= index <= last:
                yield entry
            index += 1
        start, checksum = batch.end, 0
        del batch  # Two batches would exceed the memory limit.


def _read_batch(file: BinaryIO, start: int, size: int, checksum: int) -> _Batch:
    payloads: list[bytes] = []
    frames: list[int] = []
    at = file.seek(start)
    while len(frame := file.read(FRAME.size)) == FRAME.size:
        kind, length = FRAME.unpack(frame)
        frames.append(at)
        at += FRAME.size
        if kind == COMMIT:
            return _Batch(
                payloads, frames, at, has_commit=True, is_valid=length == checksum
            )
        padding = -length % FRAME.size
        if kind not in (ENTRY, OFFSETS) or at + length + padding > size:
            break
        at += length + padding
        if at - start > BATCH_BYTES_MAX or len(frames) > BATCH_ENTRIES_MAX:
            raise UnsupportedError(f"the batch at offset {start} is too large")
        payload = file.read(length)
        checksum = crc32c(b"".join((frame, payload, file.read(padding))), checksum)
        if kind == ENTRY:
            payloads.append(payload)
    return _Batch([], frames, at, has_commit=False, is_valid=False)


def _has_empty_sector(file: BinaryIO, start: int, end: int) -> bool:
    """Return whether a part of a batch still has the zeros of the preallocated file."""
    file.seek(start)
    while start < end:
        count = min(_SECTOR - start % _SECTOR, end - start)
        if not any(file.read(count)):
            return True
        start += count
    return False


def _has_batch(file: BinaryIO, start: int, size: int, index: int) -> bool:
    """Return whether a valid batch follows, which proves that ``start`` was synced.

    The search is limited. If it cannot finish, it assumes that there is such a batch.
    """
    within_batch: set[int] = set()
    bytes_left, attempts_left = 2 * size, _SEARCH_ATTEMPTS
    for at in _entry_frames(file, start, size, index):
        if at not in within_batch:
            batch = _read_batch(file, at, size, 0)
            within_batch = {*batch.frames}
            bytes_left, attempts_left = bytes_left - (batch.end - at), attempts_left - 1
            if batch.is_valid or min(bytes_left, attempts_left) < 0:
                return True
    return False


def _entry_frames(file: BinaryIO, start: int, size: int, index: int) -> Iterator[int]:
    """Yield each offset that looks like the frame of an entry soon after ``index``."""
    for offset in range(start, size, _SEARCH_BYTES):
        file.seek(offset)
        data = file.read(_SEARCH_BYTES + 3 * FRAME.size)
        for match in _ENTRY_START.finditer(data, 0, _SEARCH_BYTES):
            if match.start() % FRAME.size == 0:
                with contextlib.suppress(DamagedError):
                    found, _ = _varint(data, match.start() + FRAME.size)
                    if index < found <= index + BATCH_ENTRIES_MAX:
                        yield offset + match.start()


def _decode_entry(payload: bytes) -> Entry:
    index, at = _varint(payload, 0)
    term, at = _varint(payload, at)
    kind, at = _varint(payload, at)
    size, start = _varint(payload, at)
    more, at = _varint(payload, start + size)
    if at + more > len(payload):
        raise DamagedError(f"entry {index} is cut off")
    return Entry(
        index, term, kind, payload[start : start + size], payload[at : at + more]
    )


def _varint(data: bytes, at: int) -> tuple[int, int]:
    if at < len(data) and data[at] < 0x80:  # Most numbers have one byte.
        return data[at], at + 1
    value = 0
    for count, byte in enumerate(data[at : at + 9]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + count + 1
    raise DamagedError("an entry has an invalid number")
