"""Store the IDs of handled user events, so that a restart does not repeat them.

The state file is JSON that maps each watch to the IDs of its latest events. It also
holds the unhandled events, because an agent loses its events when it restarts. It is
replaced atomically, and is locked by the process that uses it.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec

from pyconsul_client.errors import SettingsError
from pyconsul_support.platform import existing_files, files
from pyconsul_support.system.atomic_files import replacing
from pyconsul_toolkit.watches.change_filter import IDS_MAX
from pyconsul_toolkit.watches.plans import WatchPlan

MAX_FILE = 64 * 1024 * 1024
"""Maximum file size in bytes; the file for a thousand watches has 20 MB."""
VERSION = 1


class _State(msgspec.Struct, kw_only=True):
    version: int
    events: dict[str, list[str]] = {}
    pending: dict[str, dict[str, dict[str, Any]]] = {}
    """Each watch's unhandled events by ID, oldest first."""
    handlers: dict[str, str] = {}
    """The hash of each watch's handler, which tells watches of one event apart."""
    configured: list[str] = []
    """The hashes of the handlers in the last configuration."""


def handler_hash(plan: WatchPlan) -> str:
    """Identify a watch's handler without storing its arguments, which can be secret."""
    parts = plan.given, plan.argv, plan.http and plan.http.path
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()


class Slot:
    """The IDs of the user events that one watch has handled, as kept in the state file.

    ``ids`` is ``None`` if the watch has never run before.
    """

    def __init__(self, file: SeenFile, name: str, ids: list[str] | None) -> None:
        self.ids = ids
        self.name = name
        self._file = file
        self.needs_migration = False
        """Whether a release that did not request ``?missed`` wrote this entry."""

    def add(self, ids: list[str]) -> None:
        """Record more event IDs; raise OSError if the file cannot be written."""
        known = dict.fromkeys([*(self.ids or ()), *ids])
        self.ids = list(known)[-IDS_MAX:]
        self._file.save(self.name, self.ids)

    def pending(self) -> list[Any]:
        """Return the received events that are not handled yet, oldest first."""
        return [*self._file.pending(self.name).values()]

    def receive(self, events: list[Any]) -> None:
        """Keep events until ``add`` gets their IDs; raise OSError on failure."""
        pending = self._file.pending(self.name)
        if self.needs_migration and events:
            self.needs_migration = False
            self._skip_superseded([event["ID"] for event in events], pending)
        known = {*(self.ids or ()), *pending}
        if new := {event["ID"]: event for event in events if event["ID"] not in known}:
            pending.update(new)
            for key in [*pending][:-IDS_MAX]:
                del pending[key]
            self._file.write()

    def _skip_superseded(self, ids: list[str], pending: Collection[str]) -> None:
        """Skip the unseen events that are older than a handled or pending one."""
        known = {*(self.ids or ()), *pending}
        last = max((at for at, key in enumerate(ids) if key in known), default=0)
        if older := [key for key in ids[:last] if key not in pending]:
            self.add(older)

    def release(self) -> None:
        """Mark this state file entry as no longer in use by its watch.

        The entry's event IDs stay in the state file, so a later watch with the same
        parameters does not handle those events again.
        """
        self._file.release(self)


class SeenFile:
    """The state file of handled events, which stays locked until :meth:`close`."""

    def __init__(self, path: str) -> None:
        """Open and lock the file, creating it if necessary; raises SettingsError."""
        self._path = path
        self._claimed: dict[str, Slot] = {}
        self._previous: list[str] = []
        try:
            self._descriptor = _locked(path)
        except OSError as error:
            raise SettingsError(f"{path}: {(error.strerror or '').lower()}") from error
        try:
            self._state = _read(self._descriptor, path)
        except SettingsError:
            self.close()
            raise

    def configure(self, plans: Iterable[WatchPlan]) -> None:
        """Announce all watches, so that a new one cannot take another one's entry."""
        self._previous = self._state.configured
        self._state.configured = [handler_hash(p) for p in plans if p.type == "event"]

    def slot(self, given: Mapping[str, Any], handler: str = "") -> Slot:
        """Reserve the entry of the watch with the parameters ``given``.

        Watches with equal parameters have numbered entries. A watch without an entry
        for its ``handler_hash`` continues that of a removed watch, as after an edit.
        """
        start = json.dumps(given, sort_keys=True, separators=(",", ":"))
        owners, others = self._state.handlers, {*self._state.configured} - {handler}
        names = [start]
        while names[-1] in owners:
            names.append(f"{start} #{len(names) + 1}")
        free = {n: owners.get(n) for n in names if n not in self._claimed}
        name = min(
            (each for each in free if free[each] not in others),
            key=lambda each: (free[each] != handler, free[each] not in self._previous),
        )
        ids = self._state.events.get(name)
        slot = self._claimed[name] = Slot(self, name, ids and [*ids])
        slot.needs_migration = name not in owners
        owners[name] = handler
        return slot

    def release(self, slot: Slot) -> None:
        """Mark the entry ``slot`` as unused, so that another watch can reserve it.

        The entry's event IDs stay in the state file.
        """
        if self._claimed.get(slot.name) is slot:
            del self._claimed[slot.name]

    def pending(self, name: str) -> dict[str, dict[str, Any]]:
        """Return one watch's unhandled events by ID; ``write`` saves any changes."""
        return self._state.pending.setdefault(name, {})

    def save(self, name: str, ids: list[str]) -> None:
        """Store one watch's event IDs and rewrite the file; raises OSError."""
        self._state.events[name] = ids
        pending = self.pending(name)
        for key in ids:
            pending.pop(key, None)
        self.write()

    def write(self) -> None:
        """Rewrite the file; raises OSError."""
        descriptor = -1
        try:
            with replacing(self._path) as file:
                # Lock the new file before the rename, so no other process can lock it
                # first.
                files.lock(file.fileno())
                file.write(msgspec.json.encode(self._state))
                descriptor = os.dup(file.fileno())
                if existing_files.BLOCKS_REPLACEMENT:
                    self.close()
        except OSError:
            if descriptor >= 0:
                os.close(descriptor)
            raise
        self.close()
        self._descriptor = descriptor

    def close(self) -> None:
        """Unlock and close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _locked(path: str) -> int:
    while True:
        descriptor = files.open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            files.lock(descriptor)
            if os.path.samestat(os.fstat(descriptor), os.stat(path)):
                return descriptor
        except BlockingIOError as error:
            os.close(descriptor)
            raise OSError(error.errno, "in use by another process") from error
        except FileNotFoundError:
            pass
        except OSError:
            os.close(descriptor)
            raise
        # The file was replaced while it was being opened; try again.
        os.close(descriptor)


def _read(descriptor: int, path: str) -> _State:
    with open(descriptor, "rb", closefd=False) as file:
        data = file.read(MAX_FILE + 1)
    if not data:
        return _State(version=VERSION)
    try:
        if len(data) > MAX_FILE:
            raise ValueError(f"larger than {MAX_FILE} bytes")
        state = msgspec.json.decode(data, type=_State)
        if state.version != VERSION:
            raise ValueError(f"version {state.version}")
    except ValueError as error:
        raise SettingsError(f"{path}: not a valid state file: {error}") from error
    return state
