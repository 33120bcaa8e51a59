"""Consul's snapshot directories, which have a CRC where pyconsul's have a SHA-256."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from pyconsul.net.consul_store.checksums import crc64
from pyconsul.net.consul_store.errors import DamagedError, UnsupportedError
from pyconsul.raft.messages import Configuration, Peer, SnapshotMeta
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file, replacing

META_BYTES_MAX = 1 << 20
_VERSION = 1
_CHUNK_BYTES = 1 << 20
_NAME = re.compile(r"([0-9]+)-([0-9]+)-([0-9]+)")

_Unsigned = Annotated[int, msgspec.Meta(ge=0, lt=(1 << 63) - 1)]


class _Server(msgspec.Struct, rename="pascal"):
    suffrage: _Unsigned
    id: str = msgspec.field(name="ID")
    address: str


class _Servers(msgspec.Struct, rename="pascal"):
    servers: list[_Server] | None = None


class _Meta(msgspec.Struct, rename="pascal", kw_only=True):
    version: int = 0
    id: str = msgspec.field(name="ID")
    index: _Unsigned
    term: _Unsigned
    configuration: _Servers = msgspec.field(default_factory=_Servers)
    configuration_index: _Unsigned = 0
    size: _Unsigned
    crc: bytes = msgspec.field(name="CRC")


class ConsulSnapshot(NamedTuple):
    """A snapshot that Consul wrote. ``path`` is its ``state.bin``."""

    path: Path
    meta: SnapshotMeta
    size: int
    crc: bytes

    def chunks(self) -> Iterator[bytes]:
        """Yield the state, and raise ``DamagedError`` at its end if it has changed."""
        checksum = size = 0
        with self.path.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                checksum, size = crc64(chunk, checksum), size + len(chunk)
                yield chunk
        if (checksum.to_bytes(8), size) != (self.crc, self.size):
            raise DamagedError(f"{self.path}: the checksum is wrong")


def newest_directory(snapshots: Path, *, skip_own: bool = False) -> Path | None:
    """Return the newest complete snapshot; ``skip_own`` omits pyconsul's snapshots."""
    names = os.listdir(snapshots) if file_types.is_dir(snapshots) else ()
    matches = [*filter(None, map(_NAME.fullmatch, names))]
    if skip_own:
        matches = [m for m in matches if not _has_field(snapshots / m[0], b'"SHA256"')]
    newest = max(matches, key=lambda match: [*map(int, match.groups())], default=None)
    return newest and snapshots / newest[0]


def is_consul_snapshot(directory: Path) -> bool:
    """Return whether a snapshot directory has a readable ``meta.json`` of Consul."""
    return _has_field(directory, b'"CRC"')


def _has_field(directory: Path, name: bytes) -> bool:
    try:
        return name in _read_meta(directory)
    except OSError:
        return False


def open_snapshot(directory: Path) -> ConsulSnapshot:
    """Read a snapshot's metadata; raises ``DamagedError`` or ``UnsupportedError``."""
    try:
        return decode_meta(directory, _read_meta(directory))
    except FileNotFoundError:
        raise DamagedError(f"{directory / 'meta.json'} is missing") from None


def _read_meta(directory: Path) -> bytes:
    with (directory / "meta.json").open("rb") as file:
        return file.read(META_BYTES_MAX + 1)


def decode_meta(directory: Path, data: bytes) -> ConsulSnapshot:
    """Decode the ``meta.json`` of the snapshot in ``directory``."""
    path = directory / "meta.json"
    if len(data) > META_BYTES_MAX:
        raise UnsupportedError(f"{path} is too large")
    try:
        stored = msgspec.json.decode(data, type=_Meta)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise DamagedError(f"{path}: {error}") from None
    if stored.version != _VERSION:
        raise UnsupportedError(f"{path} has the snapshot version {stored.version}")
    # The file has no checksum, but the directory's name repeats these two fields.
    if not directory.name.startswith(f"{stored.term}-{stored.index}-"):
        raise DamagedError(f"{path} has the term or index of another snapshot")
    peers = tuple(
        Peer(id=server.id, address=server.address, suffrage=server.suffrage)
        for server in stored.configuration.servers or ()
    )
    meta = SnapshotMeta(
        index=stored.index,
        term=stored.term,
        configuration=Configuration(servers=peers),
        configuration_index=stored.configuration_index,
    )
    return ConsulSnapshot(directory / "state.bin", meta, stored.size, stored.crc)


def write_snapshot(snapshots: Path, meta: SnapshotMeta, state: Iterable[bytes]) -> Path:
    """Write a snapshot for Consul into ``snapshots``, and return its directory."""
    name = f"{meta.term}-{meta.index}-{time.time_ns() // 1_000_000}"
    (directory := snapshots / name).mkdir(mode=0o700)
    checksum = size = 0
    with replacing(directory / "state.bin") as file:
        for chunk in state:
            checksum, size = crc64(chunk, checksum), size + file.write(chunk)
    servers = [_Server(s.suffrage, s.id, s.address) for s in meta.configuration.servers]
    stored = _Meta(
        version=_VERSION,
        id=name,
        index=meta.index,
        term=meta.term,
        configuration=_Servers(servers),
        configuration_index=meta.configuration_index,
        size=size,
        crc=checksum.to_bytes(8),
    )
    replace_file(directory / "meta.json", msgspec.json.encode(stored) + b"\n")
    return directory
