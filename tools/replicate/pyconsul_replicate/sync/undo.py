"""Record the previous values of a run's keys, and plan their restoration.

The record is a local file. In the KV store it would need a second ACL rule, and would
copy values to a prefix that other tokens can read.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from pyconsul_client.errors import ClientError, reason_of
from pyconsul_client.options import Options
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_toolkit.state_directory import user_state_path

from ..model import Entry
from ..plan import Delete, Plan, Write


class UndoError(ClientError):
    """The undo file cannot be used, or a key has changed since it was written."""


class Change(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One key of a run. ``None`` means that the key does not exist."""

    before: str | None
    """The previous value, base64-encoded."""
    flags: int
    after: str | None
    """The SHA-256 hash of the new value's base64 text."""
    index: int = 0
    """The previous modify index, by which ``rollout revert`` recognizes a version."""
    ttl: str = ""


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of an undo file."""

    prefix: str
    changes: dict[str, Change]
    commit: tuple[str, str] | None = None
    """The key that records the synced commit, and its previous value or ``""``."""


def default_path(options: Options, prefix: str) -> Path:
    """Return the undo file of one prefix, agent address and datacenter."""
    target = "\0".join((options.socket_path, options.url, options.datacenter, prefix))
    return user_state_path(os.environ, "kv-sync", f"{_digest(target)[:32]}.json")


def changes_of(planned: Plan, stored: Mapping[str, Entry]) -> dict[str, Change]:
    """Return the changes that applying a plan to the ``stored`` entries would make."""
    after: dict[str, str | None] = {delete.key: None for delete in planned.deletes}
    after |= {write.key: _digest(write.value) for write in planned.writes}
    return {
        key: Change(
            entry.value or "", entry.flags, digest, entry.modify_index, entry.ttl
        )
        if (entry := stored.get(key))
        else Change(None, 0, digest)
        for key, digest in after.items()
    }


def plan_undo(record: Record, stored: Mapping[str, Entry], *, force: bool) -> Plan:
    """Return the plan that restores the recorded keys.

    A key that already has its previous value is left alone, so an undo can be repeated
    and also works after an interrupted run.
    """
    planned = Plan()
    edited: list[str] = []
    for key, change in record.changes.items():
        entry = stored.get(key)
        value = None if entry is None else entry.value or ""
        index = entry.modify_index if entry else 0
        if value == change.before:
            planned.unchanged += 1
        elif entry and entry.session:
            planned.locked.append(key)
        elif not force and (None if value is None else _digest(value)) != change.after:
            edited.append(key)
        elif change.before is None:
            planned.deletes.append(Delete(key, index))
        else:
            planned.writes.append(
                Write(key, change.before, change.flags, index, change.ttl)
            )
    if edited:
        more = f" and {len(edited) - 1} more" if edited[1:] else ""
        raise UndoError(
            f'key "{min(edited)}"{more} changed after the last run; '
            "add -force to undo the run anyway"
        )
    return planned


def read(path: Path) -> Record:
    """Read an undo file; raise UndoError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Record)
    except FileNotFoundError:
        raise UndoError(
            f"no run is recorded in {path}; use the same -http-addr, -datacenter and "
            "-undo-file as the run to undo"
        ) from None
    except OSError as error:
        raise UndoError(f"{path}: {reason_of(error)}") from error
    except msgspec.MsgspecError as error:
        raise UndoError(f"{path} is not an undo file: {error}") from error


def load(path: Path, prefix: str) -> Record:
    """Read the record of the last run for ``prefix``; raise UndoError."""
    record = read(path)
    if record.prefix != prefix:
        raise UndoError(f'{path} records a run for "{record.prefix}", not "{prefix}"')
    return record


def save(path: Path, record: Record) -> None:
    """Write a record durably, readable only by its owner; raise UndoError."""
    try:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        replace_file(path, msgspec.json.encode(record), lasting=True)
    except OSError as error:
        raise UndoError(
            f"cannot write {path}: {reason_of(error)}; choose another file with "
            "-undo-file, or set -undo-file= to run without one"
        ) from error


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()
