"""Raft startup: load the store, bootstrap an empty log, or recover from peers.json."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from pyconsul.lib.futures import open_in_thread
from pyconsul.net.disk.store import LogStore, RecoveredState
from pyconsul.net.raft.recovery import (
    Recovery,
    begin_recovery,
    end_recovery,
    read_peers_file,
    read_recovery,
    write_peers_info,
)
from pyconsul.raft.codec import decode_configuration, encode_configuration
from pyconsul.raft.core import Raft
from pyconsul.raft.log import RaftLog
from pyconsul.raft.messages import (
    BARRIER,
    CONFIGURATION,
    NOOP,
    Configuration,
    Entry,
    HardState,
    Peer,
    Settings,
    SnapshotMeta,
)
from pyconsul.types.errors import StartError, format_os_error

_log = logging.getLogger(__name__)

Start = Callable[[Callable[[OSError | None], None]], None]
"""Starts a disk operation, which reports its result to the given callback."""


Durably = Callable[[Start], Awaitable[None]]
"""Runs a disk operation to completion; raises ``OSError`` if it fails."""


class StartupState(msgspec.Struct, kw_only=True):
    """The parameters with which a server starts Raft."""

    node_id: str
    address: str
    bootstrap: bool
    peers_file: Path | None
    settings: Settings
    rng: random.Random
    recovery: Recovery | None = None
    """The unfinished outage recovery, which ``open_store`` sets."""


async def open_store(
    store: LogStore, startup: StartupState, durably: Durably
) -> RecoveredState:
    """Open the log store and return the Raft state recovered from it.

    If ``peers.json`` exists, a recovery begins. An empty log is bootstrapped if
    ``startup.bootstrap`` is set. Raises ``CorruptLogError`` or ``StartError``.
    """
    peers_file = startup.peers_file
    try:
        if peers_file is not None:
            await asyncio.to_thread(write_peers_info, peers_file.parent)
        recovered = await open_in_thread(store.open, lambda _: store.close())
        me = Peer(id=startup.node_id, address=startup.address)
        if peers_file is not None:
            startup.recovery = await asyncio.to_thread(
                _recovery, peers_file, recovered, me
            )
        recovery = startup.recovery
        if recovery is not None and recovered.hard_state.term < recovery.skipped_term:
            recovered.hard_state = HardState(term=recovery.skipped_term)
            await durably(partial(store.submit, recovered.hard_state, ()))
        if startup.bootstrap and _is_empty(recovered):
            await _write_configuration(
                store, durably, recovered, Configuration(servers=(me,))
            )
    except OSError as error:
        text = f"raft: cannot open the log: {format_os_error(error)}"
        raise StartError(text) from error
    return recovered


def make_core(
    store: LogStore, found: RecoveredState, startup: StartupState, now: float
) -> Raft:
    """Create the ``Raft`` object from ``found``, the state loaded from disk."""
    meta = found.snapshot
    configurations = [
        (index, decode_configuration(data)) for index, data in found.configurations
    ]
    if meta is not None:
        configurations = [
            (meta.configuration_index, meta.configuration),
            *(c for c in configurations if c[0] > meta.index),
        ]
    log = RaftLog(
        store,
        first_index=found.first_index,
        last_index=found.last_index,
        terms=found.terms,
        snapshot_index=meta.index if meta else 0,
        snapshot_term=meta.term if meta else 0,
    )
    core = Raft(
        startup.node_id,
        log,
        hard_state=found.hard_state,
        configurations=configurations,
        snapshot=meta,
        # Like Consul's leaders, start each term with a no-op and a barrier.
        settings=replace(startup.settings, first_entries=(NOOP, BARRIER)),
        rng=startup.rng,
        now=now,
    )
    if startup.recovery is not None:
        core.recover(startup.recovery)
    return core


def _is_empty(found: RecoveredState) -> bool:
    return found.last_index == 0 and found.snapshot is None


def _recovery(peers_file: Path, found: RecoveredState, me: Peer) -> Recovery | None:
    """Return the recovery that ``peers.json`` begins, or else an unfinished one."""
    members = read_peers_file(peers_file, _members(found).with_server(me))
    if members is None:
        if _is_empty(found):
            end_recovery(peers_file.parent)
        if (unfinished := read_recovery(peers_file.parent)) is None:
            _reject_changed_id(_members(found), me)
        return unfinished
    if _is_empty(found):
        raise StartError(
            "recovery failed: refused to recover cluster with no initial "
            "state, this is probably an operator error"
        )
    base = found.snapshot or SnapshotMeta(index=0, term=0)
    term = found.terms[-1][1] if found.last_index > base.index else base.term
    recovery = Recovery(
        index=found.last_index,
        term=term,
        configuration=members,
        skipped_term=found.hard_state.term + 1,
    )
    begin_recovery(peers_file, recovery)
    _log.warning("raft: recovered from peers.json: index=%d", recovery.index)
    return recovery


def _members(loaded: RecoveredState) -> Configuration:
    """Return the latest Raft membership in ``loaded``, the state loaded from disk."""
    if loaded.configurations:
        return decode_configuration(loaded.configurations[-1][1])
    return loaded.snapshot.configuration if loaded.snapshot else Configuration()


def _reject_changed_id(members: Configuration, me: Peer) -> None:
    """Raise ``StartError`` if the only server of a cluster has changed its node ID.

    Such a server would wait for a leader indefinitely. In a larger cluster, the other
    servers add it again under its new ID.
    """
    match members.servers:
        case (one,) if one.id != me.id and one.address == me.address:
            raise StartError(
                f"the log in data_dir belongs to the server with the ID {one.id}, but "
                f"this server has the ID {me.id}: the file node-id was lost or "
                f"changed. Write {one.id} into it, or set it with -node-id"
            )
        case _:
            pass


async def _write_configuration(
    store: LogStore,
    durably: Durably,
    recovered: RecoveredState,
    configuration: Configuration,
) -> None:
    """Write the first membership entry of a new cluster.

    ``durably`` runs the write and waits until it is on disk. ``recovered`` is the Raft
    state that was loaded at startup, and is updated to include the new entry.
    """
    data = encode_configuration(configuration)
    state = HardState(term=recovered.hard_state.term + 1)
    index = recovered.last_index + 1
    entry = Entry(index, state.term, CONFIGURATION, data)
    await durably(partial(store.submit, state, [entry]))
    recovered.hard_state = state
    recovered.last_index = index
    recovered.terms.append((index, state.term))
    recovered.configurations.append((index, data))
