"""Storage of Raft snapshots. The two newest snapshots are kept on disk.

Each snapshot is a directory named ``TERM-INDEX-MILLIS`` that contains ``meta.json`` and
``state.bin``. It is written under a ``.tmp`` name, synced and renamed, so a directory
without that suffix is complete.

``meta.json`` has the same fields as the ``meta.json`` in a snapshot archive. It also
holds the SHA-256 of ``state.bin`` and a checksum of its own content.

If the newest snapshot is damaged, the previous snapshot is used. The log entries after
the previous snapshot are retained for this purpose (see ``first_needed_index``).
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import msgspec

from pyconsul.lib.checksummed_json import ChecksumError, add_checksum, verify_checksum
from pyconsul.net.consul_store.snapshots import is_consul_snapshot
from pyconsul.raft.messages import Configuration, Peer, SnapshotMeta
from pyconsul_support.platform.files import open_directory, sync_file
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import sync_directory

_log = logging.getLogger(__name__)
_RETAINED = 2
_CHUNK_BYTES = 1 << 20


class SnapshotWriter(Protocol):
    """Writes one snapshot. Finish by calling either ``commit`` or ``abort``."""

    def write(self, data: bytes) -> None:
        """Append a chunk to ``state.bin``."""
        ...

    def sync(self) -> None:
        """Sync the snapshot's written data to disk.

        After this call, ``commit`` needs no more disk space for the data.
        """
        ...

    def commit(self) -> None:
        """Make the written snapshot the newest snapshot in the store.

        Call ``sync`` first. If the commit fails for lack of disk space or file
        descriptors, it can be retried.
        """
        ...

    def abort(self) -> None:
        """Discard the unfinished snapshot."""
        ...


class Snapshots(Protocol):
    """The interface of a store for Raft snapshots.

    The methods can block on disk I/O. The exception is ``newest``, which does not block
    once the store is open.
    """

    def newest(self) -> SnapshotMeta | None:
        """Return the newest snapshot with a valid checksum, or ``None``."""
        ...

    def create(self, meta: SnapshotMeta) -> SnapshotWriter:
        """Return a writer for a new snapshot."""
        ...

    def read(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """Yield ``state.bin`` in chunks; raise ``KeyError`` for an unknown snapshot."""
        ...

    def size(self, meta: SnapshotMeta) -> int:
        """Return the size in bytes of a snapshot's ``state.bin``.

        Raise ``KeyError`` for an unknown snapshot.
        """
        ...


class _Server(msgspec.Struct, rename="pascal"):
    suffrage: int = 0
    id: str = msgspec.field(name="ID", default="")
    address: str = ""


class _Servers(msgspec.Struct, rename="pascal"):
    servers: list[_Server] = msgspec.field(default_factory=list[_Server])


class _Meta(msgspec.Struct, rename="pascal"):
    version: int = 1
    id: str = msgspec.field(name="ID", default="")
    index: int = 0
    term: int = 0
    peers: Any = None
    configuration: _Servers = msgspec.field(default_factory=_Servers)
    configuration_index: int = 0
    size: int = 0
    sha256: str = msgspec.field(name="SHA256", default="")


class SnapshotFiles:
    """Stores snapshots as subdirectories of ``directory``."""

    def __init__(self, directory: Path, *, read_only: bool = False) -> None:
        self._read_only = read_only
        self.directory = directory
        self._paths: dict[tuple[int, int], Path] = {}

    def newest(self) -> SnapshotMeta | None:
        """Return the newest valid snapshot; log and skip damaged snapshots."""
        if not self._read_only:
            self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            for leftover in self.directory.glob("*.tmp"):
                shutil.rmtree(leftover, ignore_errors=True)
        elif not file_types.exists(self.directory):
            return None
        for path in self._newest_first():
            try:
                meta = _load_meta(path)
                digest, size = _digest(path / "state.bin")
                if size != meta.size or digest != meta.sha256:
                    raise ChecksumError("state.bin is damaged")
            except (OSError, msgspec.MsgspecError, ChecksumError) as error:
                _log.error(
                    "raft: a snapshot is damaged, trying the previous snapshot: "
                    "path=%s error=%s",
                    path,
                    error,
                )
                continue
            snapshot = _from_file(meta)
            self._paths[snapshot.term, snapshot.index] = path
            return snapshot
        return None

    def create(self, meta: SnapshotMeta) -> SnapshotWriter:
        """Return a writer for a new snapshot directory."""
        return _FileWriter(self, meta)

    def read(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """Yield the snapshot's ``state.bin`` in chunks; can raise ``OSError``."""
        # Open the file now, because it can be deleted while it is being sent.
        return _pieces((self._paths[meta.term, meta.index] / "state.bin").open("rb"))

    def size(self, meta: SnapshotMeta) -> int:
        """Return the size of the snapshot's ``state.bin``; can raise ``OSError``."""
        return (self._paths[meta.term, meta.index] / "state.bin").stat().st_size

    def first_needed_index(self) -> int:
        """Return the first log index after the older of the two retained snapshots.

        Recovery needs the log from this index on if the newest snapshot is damaged.
        Return 0 (the whole log) if there are fewer than two snapshots.
        """
        kept = self._newest_first()[:_RETAINED]
        return int(kept[-1].name.split("-")[1]) + 1 if len(kept) == _RETAINED else 0

    def committed(self, meta: SnapshotMeta, path: Path) -> None:
        """Register a new snapshot and delete all but the two newest snapshots."""
        self._paths[meta.term, meta.index] = path
        try:
            outdated = self._newest_first()[_RETAINED:]
        except OSError:
            return  # The next snapshot deletes them.
        for old in outdated:
            shutil.rmtree(old, ignore_errors=True)
            for key in [k for k, p in self._paths.items() if p == old]:
                del self._paths[key]

    def _newest_first(self) -> list[Path]:
        def key(path: Path) -> tuple[int, int, int]:
            term, index, millis = path.name.split("-")
            return int(index), int(term), int(millis)

        names = [
            p
            for p in self.directory.iterdir()
            if file_types.is_dir(p)
            and len(parts := p.name.split("-")) == 3
            and all(part.isdecimal() for part in parts)
            and not is_consul_snapshot(p)  # It belongs to a log that Consul left here.
        ]
        return sorted(names, key=key, reverse=True)


class _FileWriter:
    def __init__(self, owner: SnapshotFiles, meta: SnapshotMeta) -> None:
        self._owner = owner
        self._meta = meta
        millis = time.time_ns() // 1_000_000
        self._id = f"{meta.term}-{meta.index}-{millis}"
        self._path = owner.directory / f"{self._id}.tmp"
        self._path.mkdir(parents=True, mode=0o700)
        self._file = (self._path / "state.bin").open("wb")
        self._hash = hashlib.sha256()
        self._size = 0

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._hash.update(data)
        self._size += len(data)

    def sync(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())
        self._file.close()
        write_meta(self._path, self._id, self._meta, self._size, self._hash.hexdigest())
        sync_directory(self._path)

    def commit(self) -> None:
        final = self._owner.directory / self._id
        # Open the directory first, so that a lack of descriptors changes nothing.
        directory = open_directory(self._owner.directory)
        try:
            self._path.rename(final)
            sync_file(directory)
        finally:
            os.close(directory)
        self._owner.committed(self._meta, final)

    def abort(self) -> None:
        with contextlib.suppress(OSError):  # Closing flushes, possibly to a full disk.
            self._file.close()
        shutil.rmtree(self._path, ignore_errors=True)


class MemorySnapshots:
    """The snapshot store for ``-dev`` mode; keeps the newest snapshot in memory."""

    def __init__(self) -> None:
        self._meta: SnapshotMeta | None = None
        self._pieces: list[bytes] = []

    def newest(self) -> SnapshotMeta | None:
        """Return the stored snapshot's metadata, or ``None``."""
        return self._meta

    def create(self, meta: SnapshotMeta) -> SnapshotWriter:
        """Return a writer for a new in-memory snapshot."""
        return _MemoryWriter(self, meta)

    def read(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """Yield the snapshot's chunks; raise ``KeyError`` if it was replaced."""
        self._check(meta)
        return iter(self._pieces)

    def size(self, meta: SnapshotMeta) -> int:
        """Return the snapshot's size; raise ``KeyError`` if it was replaced."""
        self._check(meta)
        return sum(map(len, self._pieces))

    def _check(self, meta: SnapshotMeta) -> None:
        held = self._meta
        if held is None or (held.term, held.index) != (meta.term, meta.index):
            raise KeyError(meta.index)

    def committed(self, meta: SnapshotMeta, pieces: list[bytes]) -> None:
        """Replace the stored snapshot with the new snapshot data in ``pieces``."""
        self._meta, self._pieces = meta, pieces


class _MemoryWriter:
    def __init__(self, owner: MemorySnapshots, meta: SnapshotMeta) -> None:
        self._owner = owner
        self._meta = meta
        self._pieces: list[bytes] = []

    def write(self, data: bytes) -> None:
        self._pieces.append(data)

    def sync(self) -> None:
        pass

    def commit(self) -> None:
        self._owner.committed(self._meta, self._pieces)

    def abort(self) -> None:
        self._pieces = []


def write_meta(
    directory: Path, name: str, meta: SnapshotMeta, size: int, sha256: str
) -> None:
    """Write and sync the ``meta.json`` of a snapshot whose final name is ``name``."""
    servers = [
        _Server(suffrage=s.suffrage, id=s.id, address=s.address)
        for s in meta.configuration.servers
    ]
    body = msgspec.json.encode(
        _Meta(
            id=name,
            index=meta.index,
            term=meta.term,
            configuration=_Servers(servers=servers),
            configuration_index=meta.configuration_index,
            size=size,
            sha256=sha256,
        )
    )
    with (directory / "meta.json").open("wb") as file:
        file.write(add_checksum(body) + b"\n")
        file.flush()
        sync_file(file.fileno())


def _pieces(file: BinaryIO) -> Iterator[bytes]:
    with file:
        while piece := file.read(_CHUNK_BYTES):
            yield piece


def _load_meta(path: Path) -> _Meta:
    text = verify_checksum((path / "meta.json").read_bytes())
    meta = msgspec.json.decode(text, type=_Meta)
    # Files from earlier versions have no checksum; compare their ID instead.
    if meta.id != path.name or not meta.id.startswith(f"{meta.term}-{meta.index}-"):
        raise ChecksumError("meta.json is damaged: it belongs to another snapshot")
    return meta


def _digest(path: Path) -> tuple[str, int]:
    digest = hashlib.sha256()
    size = 0
    with path.open("rb") as file:
        while piece := file.read(_CHUNK_BYTES):
            digest.update(piece)
            size += len(piece)
    return digest.hexdigest(), size


def _from_file(meta: _Meta) -> SnapshotMeta:
    return SnapshotMeta(
        index=meta.index,
        term=meta.term,
        configuration=Configuration(
            servers=tuple(
                Peer(id=s.id, address=s.address, suffrage=s.suffrage)
                for s in meta.configuration.servers
            )
        ),
        configuration_index=meta.configuration_index,
    )
