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
from pyconsul.net.raft.recovery import read_peers_file, write_peers_info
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


async def open_store(
    store: LogStore, startup: StartupState, durably: Durably
) -> RecoveredState:
    """Open the log store and return the Raft state recovered from it.

    If ``peers.json`` exists, its membership is appended to the log. Otherwise an empty
    log is bootstrapped if ``startup.bootstrap`` is set. Raises ``CorruptLogError`` or
    ``StartError``.
    """
    peers_file = startup.peers_file
    try:
        if peers_file is not None:
            await asyncio.to_thread(write_peers_info, peers_file.parent)
        recovered = await open_in_thread(store.open, lambda _: store.close())
        recovery: Configuration | None = None
        if peers_file is not None:
            me = Peer(id=startup.node_id, address=startup.address)
            known = _members(recovered).with_server(me)
            recovery = await asyncio.to_thread(read_peers_file, peers_file, known)
            if recovery is None:
                _reject_changed_id(_members(recovered), me)
        empty = recovered.last_index == 0 and recovered.snapshot is None
        if recovery is not None and peers_file is not None:
            if empty:
                raise StartError(
                    "recovery failed: refused to recover cluster with no initial "
                    "state, this is probably an operator error"
                )
            await _write_configuration(store, durably, recovered, recovery)
            await asyncio.to_thread(peers_file.unlink)
            _log.warning(
                "raft: recovered from peers.json: index=%d", recovered.last_index
            )
        elif startup.bootstrap and empty:
            me = Peer(id=startup.node_id, address=startup.address)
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
    return Raft(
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
    """Append a Raft membership entry to the stored log, in a new term.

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
