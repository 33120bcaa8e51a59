"""Consul's Raft log, term and vote, in either of its two stores."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Literal, NamedTuple

from pyconsul.net.consul_store import wal
from pyconsul.net.consul_store.bolt import BoltReader
from pyconsul.net.consul_store.bolt_writer import write_bolt
from pyconsul.net.consul_store.errors import DamagedError, StoreError
from pyconsul.raft.messages import Entry
from pyconsul.types.gomsgpack import msgpack
from pyconsul_support.system import file_types

BOLT_FILE = "raft.db"
WAL_DIRECTORY = "wal"
WAL_META_FILE = "wal/wal-meta.db"
_TERM, _CANDIDATE, _VOTE_TERM = b"CurrentTerm", b"LastVoteCand", b"LastVoteTerm"
_NUMBER_MAX = (1 << 63) - 1


class Vote(NamedTuple):
    """The current term, and the address that got the vote in it, or ``None``."""

    term: int = 0
    address: str | None = None


def log_path(directory: Path) -> Path | None:
    """Return the store that Consul would use: ``raft.db`` if it exists (observed)."""
    paths = (directory / BOLT_FILE, directory / WAL_DIRECTORY)
    return next(filter(os.path.lexists, paths), None)


def read_vote(directory: Path) -> Vote:
    """Return the term and vote in a ``raft`` directory."""
    if (path := _database(directory)) is None:
        return Vote()
    with _opened(path) as file:
        if path.name == BOLT_FILE:
            return _decode_vote(BoltReader(file).items(b"conf"), "big")
        return _decode_vote(BoltReader(file).items(b"stable"), "little")


def read_entries(directory: Path, first: int) -> Iterator[Entry]:
    """Yield the entries from index ``first`` on, which can have gaps."""
    if (path := _database(directory)) is None:
        return
    with _opened(path) as file:
        if path.name == BOLT_FILE:
            yield from bolt_entries(file, first)
            return
        listed = dict(BoltReader(file).items(b"wal-meta")).get(b"m")
        segments = [] if listed is None else wal.decode_segments(listed)
    for segment in segments:
        if 0 < segment.max_index < first:
            continue
        segment_path = path.with_name(segment.file_name)
        # Consul lists a new segment before it creates the file.
        if segment is segments[-1] and not (
            segment.max_index or file_types.exists(segment_path)
        ):
            return
        with _opened(segment_path) as file:
            yield from (e for e in wal.read_segment(file, segment) if e.index >= first)


def bolt_entries(file: BinaryIO, first: int) -> Iterator[Entry]:
    """Yield the entries of a ``raft.db`` from index ``first`` on."""
    for key, value in BoltReader(file).items(b"logs", first.to_bytes(8)):
        index = int.from_bytes(key[:8])
        try:
            fields: dict[bytes, Any] = msgpack.unpackb(
                value, raw=True, max_array_len=0, max_map_len=16, object_hook=_flat
            )
            numbers = fields[b"Index"], fields[b"Term"], fields[b"Type"]
            data, extensions = fields[b"Data"], fields.get(b"Extensions")
        except ValueError, TypeError, KeyError, msgpack.exceptions.UnpackException:
            raise DamagedError(f"entry {index} cannot be decoded") from None
        if (
            numbers[0] != index
            or not all(type(n) is int and 0 <= n <= _NUMBER_MAX for n in numbers)
            or not all(
                part is None or type(part) is bytes for part in (data, extensions)
            )
        ):
            raise DamagedError(f"entry {index} has an invalid field")
        yield Entry(*numbers, data or b"", extensions or b"")


def _flat(fields: dict[bytes, Any]) -> dict[bytes, Any]:
    """Reject nested maps at once, because they take far more memory than bytes."""
    if dict in map(type, fields.values()):
        raise ValueError
    return fields


def write_log(file: BinaryIO, vote: Vote, entries: Iterable[Entry]) -> None:
    """Write a ``raft.db`` with a term, a vote and entries in index order."""
    term = vote.term.to_bytes(8)
    stable = [(_TERM, term)]
    if vote.address is not None:
        address = vote.address.encode()
        stable += [(_CANDIDATE, address), (_VOTE_TERM, term)]
    write_bolt(file, {b"conf": stable, b"logs": map(_encode_entry, entries)})


def _encode_entry(entry: Entry) -> tuple[bytes, bytes]:
    fields = {
        "Data": entry.data or None,
        "Extensions": entry.extensions or None,
        "Index": entry.index,
        "Term": entry.term,
        "Type": entry.type,
    }
    return entry.index.to_bytes(8), msgpack.packb(fields, use_bin_type=False)


def _database(directory: Path) -> Path | None:
    path = log_path(directory)
    if path is None or path.name == BOLT_FILE:
        return path
    meta = directory / WAL_META_FILE
    if file_types.exists(meta) and meta.stat().st_size:
        return meta
    if any(name.endswith(".wal") for name in os.listdir(path)):
        raise DamagedError(f"{meta} is missing or empty")
    return None


@contextlib.contextmanager
def _opened(path: Path) -> Generator[BinaryIO]:
    """Open a file for reading, and add its path to the errors about it."""
    try:
        with path.open("rb") as file:
            yield file
    except FileNotFoundError:
        raise DamagedError(f"{path} is missing") from None
    except StoreError as error:
        raise type(error)(f"{path}: {error}") from None


def _decode_vote(
    items: Iterable[tuple[bytes, bytes]], order: Literal["big", "little"]
) -> Vote:
    values = {
        key: value for key, value in items if key in (_TERM, _CANDIDATE, _VOTE_TERM)
    }
    terms: list[int] = []
    for key in (_TERM, _VOTE_TERM):
        value = values.get(key, bytes(8))
        if len(value) != 8 or int.from_bytes(value, order) > _NUMBER_MAX:
            raise DamagedError(f"{key.decode()} is invalid")
        terms.append(int.from_bytes(value, order))
    term, vote_term = terms
    if not vote_term or vote_term < term:
        return Vote(term)
    return Vote(vote_term, values.get(_CANDIDATE, b"").decode(errors="replace"))
