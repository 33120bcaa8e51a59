"""What the archives in a storage say about their origin and order, and retention.

A name proves nothing: anyone can choose it, and its ID comes from a clock. The snapshot
agent therefore repeats the ID in the gzip header of each archive, and the order is
checked against the Raft indexes. The proof is inside the archive, so that a destination
holds nothing but archives. All functions block.
"""

from __future__ import annotations

import contextlib
import io
import struct
import zlib
from collections.abc import Iterator
from typing import Literal

import msgspec

from pyconsul.backup import encryption
from pyconsul.backup.errors import BackupError
from pyconsul.backup.storage import Storage, archive_id, archives

HEAD_BYTES = 2 * encryption.SEGMENT_BYTES
"""The part of an archive that is read: enough to decrypt its Raft metadata."""
_TIME_IDS = range(10**18, 10**19)
_GZIP = b"\x1f\x8b\x08"
_GZIP_HEADER_BYTES = 10
_HEADER_CRC, _EXTRA = 2, 4  # The flags of RFC 1952, section 2.3.1.
_TAR_BLOCK = 512


class _Server(msgspec.Struct):
    id: str = msgspec.field(name="ID")


class _Configuration(msgspec.Struct, rename="pascal"):
    servers: list[_Server] | None = None


class _Meta(msgspec.Struct, rename="pascal"):
    index: int
    configuration: _Configuration


class StoredArchive(msgspec.Struct, frozen=True):
    """A file whose name has the form of an archive's, and what its first bytes say."""

    name: str
    origin: Literal["agent", "unmarked", "foreign", "unreadable"]
    """``unmarked`` can be from release 0.2 or Consul's snapshot agent, or manual."""
    index: int = 0
    servers: frozenset[str] = frozenset()
    error: str = ""

    @property
    def id(self) -> int:
        """The ID in the name."""
        return archive_id(self.name)

    @property
    def taken_at(self) -> float | None:
        """The Unix time in the name, or ``None`` if its ID is no such time."""
        return self.id / 1e9 if self.id in _TIME_IDS else None

    def follows(self, other: StoredArchive) -> bool:
        """Return whether this is a later state of the same cluster than ``other``."""
        return self.index > other.index and not self.servers.isdisjoint(other.servers)


def marked(first_chunk: bytes, snapshot_id: int) -> bytes:
    """Add the ID to an archive's gzip header, as an extra field that readers skip."""
    header, rest = first_chunk[:_GZIP_HEADER_BYTES], first_chunk[_GZIP_HEADER_BYTES:]
    if not (rest and header.startswith(_GZIP)) or header[3] & (_EXTRA | _HEADER_CRC):
        return first_chunk
    flags = bytes([header[3] | _EXTRA])
    return _GZIP + flags + header[4:] + _extra_field(snapshot_id) + rest


def _extra_field(snapshot_id: int) -> bytes:
    return struct.pack("<H2sHQ", 12, b"PC", 8, snapshot_id)


def inventory(storage: Storage, key: bytes | None) -> list[StoredArchive]:
    """Return the archives of a storage, ordered by ID; raise BackupError."""
    return [_inspect(storage, key, name) for name in archives(storage.names())]


def _inspect(storage: Storage, key: bytes | None, name: str) -> StoredArchive:
    if (snapshot_id := archive_id(name)) not in _TIME_IDS:
        return StoredArchive(name, "foreign")
    try:
        head = next(storage.get(name, HEAD_BYTES), b"")
    except BackupError as error:
        return StoredArchive(name, "unreadable", error=str(error))
    if head.startswith(encryption.MAGIC):  # Only the snapshot agent writes this format.
        plain = io.BytesIO()
        if key is not None:
            # The last segment is cut off, so this fails after the earlier ones.
            with contextlib.suppress(BackupError):
                encryption.decrypt(key, io.BytesIO(head), plain)
        origin, head = "agent", plain.getvalue()
    elif not (head.startswith(_GZIP) and len(head) > _GZIP_HEADER_BYTES):
        origin = "foreign"
    elif head.startswith(_extra_field(snapshot_id), _GZIP_HEADER_BYTES):
        origin = "agent"
    else:
        # Another ID in the header means that someone renamed or copied the archive.
        origin = "foreign" if head[3] & _EXTRA else "unmarked"
    try:
        member = zlib.decompressobj(wbits=31).decompress(head, HEAD_BYTES)[_TAR_BLOCK:]
        meta = msgspec.json.decode(member.partition(b"\n")[0], type=_Meta)
    except zlib.error, msgspec.DecodeError, RecursionError:
        return StoredArchive(name, origin)
    servers = frozenset(server.id for server in meta.configuration.servers or ())
    return StoredArchive(name, origin, meta.index, servers)


def expired(stored: list[StoredArchive], retain: int, new_id: int) -> Iterator[str]:
    """Yield the names to delete from ``stored`` after the archive ``new_id`` is added.

    Unmarked archives count only until the snapshot agent has written ``retain`` of its
    own, and only if they precede those. They are then the archives of its predecessor.
    """
    own = [archive for archive in stored if archive.origin == "agent"]
    possibly_own = [a.id for a in stored if a.origin in ("agent", "unreadable")]
    if len(possibly_own) < retain:
        first_id = min(possibly_own, default=new_id)
        own += [a for a in stored if a.origin == "unmarked" and a.id < first_id]

    def position(archive: StoredArchive) -> tuple[int, int]:
        if archive.id < new_id:
            return archive.id, 0
        # A clock was wrong, so the archive goes after those with a lower Raft index.
        earlier = (a.id for a in own if a.id < new_id and archive.follows(a))
        return max(earlier, default=0), archive.id

    for archive in sorted(own, key=position)[: max(0, len(own) + 1 - retain)]:
        yield archive.name
