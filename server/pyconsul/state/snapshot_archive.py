"""Read and write snapshot archives, which are gzipped tar files.

An archive holds ``meta.json``, ``state.bin`` and ``SHA256SUMS``. Consul rejects data
after the tar's two zero blocks, so this module neither writes nor accepts padding.
Files are copied in pieces, so memory use does not depend on the archive size. The error
texts match Consul 1.10.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import io
import re
import tarfile
import zlib
from typing import Any, BinaryIO, NoReturn, cast

import msgspec

from pyconsul.types.errors import BadRequestError
from pyconsul_support.limits import Limit

STATE_LIMIT = 64 << 30
"""The maximum unpacked state size in bytes, which guards against gzip bombs."""

_META, _STATE, _SUMS = "meta.json", "state.bin", "SHA256SUMS"
_META_LIMIT = 1 << 20
MEMBERS_MAX = Limit(16, "snapshot_archive_members")
"""Files and extended headers in a snapshot archive; the archive is rejected.

An archive has three files. Without a limit, a small archive could unpack to any amount
of data.
"""
_LEVEL = 6
_PIECE = 1 << 20
_BLOCK = tarfile.BLOCKSIZE
_GZIP = b"\x1f\x8b\x08"
_GZIP_HEAD = 10
_USTAR_LIMIT = 8 << 30
_EXTENSIONS = (tarfile.XHDTYPE, tarfile.XGLTYPE)
_READING = "failed to read snapshot file: "


class ArchiveError(BadRequestError):
    """The archive is corrupt or is not a snapshot."""


class SnapshotMeta(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The Raft metadata of a snapshot archive, as stored in ``meta.json``.

    A restore needs only ``index``, ``term`` and ``size``.
    """

    version: int = 1
    id: str = msgspec.field(name="ID", default="")
    index: int = 0
    term: int = 0
    peers: str | None = None
    configuration: dict[str, Any] = msgspec.field(
        default_factory=lambda: {"Servers": []}
    )
    configuration_index: int = 0
    size: int = 0

    @property
    def taken_at(self) -> int:
        """The Unix nanoseconds in an ID of the form ``TERM-INDEX-MILLIS``, or 0."""
        match = re.fullmatch(r"[0-9]+-[0-9]+-([0-9]{1,13})", self.id)
        return int(match[1]) * 10**6 if match else 0


def encode_peers(peers: bytes) -> str:
    """Encode a msgpack array of peers as the base64 ``SnapshotMeta.peers`` value."""
    return base64.b64encode(peers).decode("ascii")


def write_archive_file(meta: SnapshotMeta, state: BinaryIO, out: BinaryIO) -> None:
    """Write a snapshot archive to the file ``out``.

    The whole file ``state`` becomes ``state.bin``. The size in the archive's metadata
    is set to the size of that file.
    """
    size = state.seek(0, io.SEEK_END)
    state.seek(0)
    meta = msgspec.structs.replace(meta, size=size)
    head = msgspec.json.encode(meta) + b"\n"
    digest = hashlib.sha256()
    with gzip.GzipFile("", "wb", _LEVEL, out, mtime=0) as packed:
        _add(packed, _META, head)
        packed.write(_member(_STATE, size))
        while piece := state.read(_PIECE):
            digest.update(piece)
            packed.write(piece)
        packed.write(bytes(-size % _BLOCK))
        sums = (
            f"{hashlib.sha256(head).hexdigest()}  {_META}\n"
            f"{digest.hexdigest()}  {_STATE}\n"
        )
        _add(packed, _SUMS, sums.encode())
        packed.write(bytes(2 * _BLOCK))


def _add(packed: gzip.GzipFile, name: str, data: bytes) -> None:
    packed.write(_member(name, len(data)) + data + bytes(-len(data) % _BLOCK))


def _member(name: str, size: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size = size
    info.mode = 0o600
    large = size >= _USTAR_LIMIT
    return info.tobuf(tarfile.GNU_FORMAT if large else tarfile.USTAR_FORMAT)


def read_archive_file(
    source: BinaryIO, state: BinaryIO | None, limit: int = STATE_LIMIT
) -> SnapshotMeta:
    """Verify the snapshot archive in the file ``source`` and return its metadata.

    ``source`` is read from its current position to its end. If the file ``state`` is
    given, the archive's ``state.bin`` is copied to it. ``limit`` is the maximum size of
    ``state.bin`` in bytes.

    Raises ``ArchiveError`` if the data is corrupt or is not a snapshot archive. The
    caller must then discard whatever was written to ``state``.
    """
    start = source.read(_GZIP_HEAD)
    if len(start) < _GZIP_HEAD:
        reason = "unexpected EOF" if start else "EOF"
        raise ArchiveError(f"failed to decompress snapshot: {reason}")
    if not start.startswith(_GZIP):
        raise ArchiveError("failed to decompress snapshot: gzip: invalid header")
    joined = cast("BinaryIO", _PrefixedReader(start, source))
    with gzip.GzipFile(fileobj=joined, mode="rb") as packed:
        return _Reader(packed, state, limit).read()


class _PrefixedReader:
    """A file wrapper that replays the bytes that were already read from the file.

    After those bytes, it returns the rest of the file.
    """

    def __init__(self, start: bytes, rest: BinaryIO) -> None:
        self._start = start
        self._rest = rest

    def read(self, size: int = -1) -> bytes:
        if not self._start:
            return self._rest.read(size)
        start = self._start if size < 0 else self._start[:size]
        self._start = self._start[len(start) :]
        return start


class _Reader:
    """Reads and verifies the members of the tar archive."""

    def __init__(
        self, packed: gzip.GzipFile, state: BinaryIO | None, limit: int
    ) -> None:
        self._packed = packed
        self._state = state
        self._limit = limit
        self._digests: dict[str, str] = {}
        self._small: dict[str, bytes] = {}
        self._state_size = 0

    def read(self) -> SnapshotMeta:
        members = 0
        while (info := self._next()) is not None:
            if MEMBERS_MAX.is_full(members):
                _fail(f"more than {MEMBERS_MAX} files (limit snapshot_archive_members)")
            members += 1
            if info.type in _EXTENSIONS:
                self._read_member(info)
            elif info.name not in (_META, _STATE, _SUMS) or not info.isreg():
                _fail(f'unexpected file "{info.name}" in snapshot')
            elif info.name in self._digests:
                _fail(f'file "{info.name}" occurs twice in snapshot')
            elif info.name == _STATE:
                self._copy_state(info)
            else:
                data = self._read_member(info)
                self._small[info.name] = data
                self._digests[info.name] = hashlib.sha256(data).hexdigest()
        self._verify()
        try:
            meta = msgspec.json.decode(self._small[_META], type=SnapshotMeta)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            _fail(f"failed to decode snapshot metadata: {error}")
        if meta.size != self._state_size:
            _fail("the state size does not match the size in the snapshot metadata")
        self._check_no_trailing_data()
        return meta

    def _next(self) -> tarfile.TarInfo | None:
        block = self._read_exactly(_BLOCK)
        if not any(block):
            if any(self._read_exactly(_BLOCK)):
                _fail("failed reading snapshot: archive/tar: invalid tar header")
            return None
        try:
            info = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
        except tarfile.HeaderError:
            _fail("failed reading snapshot: archive/tar: invalid tar header")
        if info.size < 0:  # Reading a negative size would read everything.
            _fail("failed reading snapshot: archive/tar: invalid tar header")
        is_state = info.name == _STATE and info.isreg()
        limit = self._limit if is_state else _META_LIMIT
        if info.size > limit:
            _fail(f'file "{info.name}" is too large: the limit is {limit} bytes')
        return info

    def _read_member(self, info: tarfile.TarInfo) -> bytes:
        data = self._read_exactly(info.size)
        self._read_exactly(-info.size % _BLOCK)
        return data

    def _copy_state(self, info: tarfile.TarInfo) -> None:
        digest = hashlib.sha256()
        left = self._state_size = info.size
        while left:
            piece = self._read_exactly(min(left, _PIECE))
            left -= len(piece)
            digest.update(piece)
            if self._state is not None:
                self._state.write(piece)
        self._read_exactly(-info.size % _BLOCK)
        self._digests[_STATE] = digest.hexdigest()

    def _read_exactly(self, size: int) -> bytes:
        data = self._decompress(size) if size else b""
        if len(data) < size:
            _fail("failed reading snapshot: unexpected EOF")
        return data

    def _decompress(self, size: int) -> bytes:
        try:
            return self._packed.read(size)
        except EOFError:
            _fail("failed reading snapshot: unexpected EOF")
        except gzip.BadGzipFile:
            _fail("failed reading snapshot: gzip: invalid checksum")
        except zlib.error:
            _fail("failed reading snapshot: flate: corrupt input")

    def _verify(self) -> None:
        failed = "failed checking integrity of snapshot: "
        for name in (_META, _STATE, _SUMS):
            if name not in self._digests:
                _fail(f'{failed}file "{name}" is missing')
        sums: dict[str, str] = {}
        for line in self._small[_SUMS].decode("ascii", "replace").splitlines():
            digest, _, name = line.partition("  ")
            sums[name] = digest
        for name in (_META, _STATE):
            if sums.get(name) != self._digests[name]:
                _fail(f'{failed}hash check failed for "{name}"')

    def _check_no_trailing_data(self) -> None:
        if unread := len(self._decompress(_PIECE)):
            at_least = "at least " if unread == _PIECE else ""
            raise ArchiveError(
                "failed to conclude snapshot: "
                f"{at_least}{unread} unread uncompressed bytes remain"
            )


def _fail(reason: str) -> NoReturn:
    raise ArchiveError(_READING + reason) from None
