"""What the archives in a storage say about their origin and order, and retention.

A name proves nothing: anyone can choose it, and its ID comes from a clock. The snapshot
agent therefore repeats the ID in the gzip header of each archive, and the order is
checked against the Raft indexes and lineages. The proof is inside the archive, so that
a destination holds nothing but archives. All functions block.
"""

from __future__ import annotations

import contextlib
import io
import struct
import zlib
from collections.abc import Iterator
from typing import BinaryIO, Literal

import msgspec

from pyconsul.backup import encryption
from pyconsul.backup.errors import BackupError
from pyconsul.backup.lineage import COMMENT_BYTES, Lineage, from_comment, to_comment
from pyconsul.backup.storage import Storage, archive_id, archives

HEAD_BYTES = 2 * encryption.SEGMENT_BYTES
"""The part of an archive that is read: enough to decrypt its Raft metadata."""
_TIME_IDS = range(10**18, 10**19)
_GZIP = b"\x1f\x8b\x08"
_GZIP_HEADER_BYTES = 10
_HEADER_CRC, _EXTRA, _NAME, _COMMENT = 2, 4, 8, 16  # RFC 1952, section 2.3.1
_COMMENT_AT = 24  # It follows the header and the extra field.
_TAR_BLOCK = 512

Origin = Literal["agent", "unmarked", "foreign", "unreadable"]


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
    origin: Origin
    """``unmarked`` can be from release 0.2 or Consul's snapshot agent, or manual."""
    index: int = 0
    servers: frozenset[str] = frozenset()
    lineage: Lineage | None = None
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

    def continues(self, other: StoredArchive) -> bool:
        """Return whether this state grew out of ``other``, and so can replace it."""
        if other.index > self.index:
            return False
        own, earlier = self.lineage, other.lineage
        if own is None or earlier is None or own == earlier:
            return True
        if own.restore is None or own.datacenter_id != earlier.datacenter_id:
            return False
        if self.follows(other) and other.index < own.restore.index:
            return True  # An operator replaced that state on the same servers.
        # A copy cannot be told from a recovery, so the original's later archives stay.
        return other.index <= own.restore.snapshot_index


def marked(first_chunk: bytes, snapshot_id: int) -> bytes:
    """Add the ID and a blank comment to an archive's gzip header; readers skip both."""
    header, rest = first_chunk[:_GZIP_HEADER_BYTES], first_chunk[_GZIP_HEADER_BYTES:]
    if not (rest and header.startswith(_GZIP)) or header[3] & (_EXTRA | _HEADER_CRC):
        return first_chunk
    flags, fields = header[3] | _EXTRA, _extra_field(snapshot_id)
    if not flags & (_NAME | _COMMENT):
        flags, fields = flags | _COMMENT, fields + to_comment(None) + b"\0"
    return _GZIP + bytes([flags]) + header[4:] + fields + rest


def write_lineage(file: BinaryIO, lineage: Lineage | None) -> None:
    """Fill in the blank comment of a marked archive, and rewind the file."""
    file.seek(_COMMENT_AT)
    if file.read(COMMENT_BYTES) == to_comment(None):
        file.seek(_COMMENT_AT)
        file.write(to_comment(lineage))
    file.seek(0)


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
    return describe_head(name, origin, head)


def describe_head(name: str, origin: Origin, head: bytes) -> StoredArchive:
    """Return what the first bytes of an unencrypted archive say."""
    try:
        member = zlib.decompressobj(wbits=31).decompress(head, HEAD_BYTES)[_TAR_BLOCK:]
        meta = msgspec.json.decode(member.partition(b"\n")[0], type=_Meta)
    except zlib.error, msgspec.DecodeError, RecursionError:
        return StoredArchive(name, origin)
    servers = frozenset(server.id for server in meta.configuration.servers or ())
    lineage = from_comment(head[_COMMENT_AT : _COMMENT_AT + COMMENT_BYTES])
    return StoredArchive(name, origin, meta.index, servers, lineage)


def expired(
    stored: list[StoredArchive], retain: int, new: StoredArchive
) -> Iterator[str]:
    """Yield the names to delete from ``stored`` after the archive ``new`` is added.

    An archive that ``new`` does not continue is neither counted nor deleted.
    Unmarked archives count only until the snapshot agent has written ``retain`` of its
    own, and only if they precede those. They are then the archives of its predecessor.
    """
    own = [archive for archive in stored if archive.origin == "agent"]
    possibly_own = [a.id for a in stored if a.origin in ("agent", "unreadable")]
    if len(possibly_own) < retain:
        first_id = min(possibly_own, default=new.id)
        own += [a for a in stored if a.origin == "unmarked" and a.id < first_id]
    own = [archive for archive in own if new.continues(archive)]

    def position(archive: StoredArchive) -> tuple[int, int]:
        if archive.id < new.id:
            return archive.id, 0
        # A clock was wrong, so the archive goes after those with a lower Raft index.
        earlier = (a.id for a in own if a.id < new.id and archive.follows(a))
        return max(earlier, default=0), archive.id

    for archive in sorted(own, key=position)[: max(0, len(own) + 1 - retain)]:
        yield archive.name
