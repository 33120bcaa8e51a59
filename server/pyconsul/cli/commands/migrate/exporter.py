"""Write a stopped server's Raft data in Consul's format."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Collection, Iterator
from pathlib import Path

from pyconsul.agent.cluster.way_back import has_consul_backup
from pyconsul.agent.takeover.conversion import SNAPSHOTS, Conversion
from pyconsul.agent.takeover.survey import (
    UNKNOWN_CANDIDATE,
    find_consul_data,
    lock_consul,
)
from pyconsul.cli.commands.migrate.finding import one_line
from pyconsul.cli.commands.migrate.losses import find_losses, is_applied_as_by_consul
from pyconsul.cli.commands.migrate.stopped_server import StoppedServer
from pyconsul.cli.commands.migrate.virtual_ips import REPORT_PREFIX
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.net.consul_store.log import BOLT_FILE, Vote, write_log
from pyconsul.net.consul_store.snapshots import write_snapshot
from pyconsul.net.raft.recovery import PEERS_FILE, RECOVERY_FILE
from pyconsul.raft.messages import COMMAND, NOOP, Entry
from pyconsul.state import commands
from pyconsul.state.store import StateStore
from pyconsul.types.consul_versions import Version
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replacing

_TRAILING_ENTRIES = 1024
_TRAILING_TYPES = (
    *(commands.REGISTER, commands.DEREGISTER, commands.KVS, commands.SESSION),
    *(commands.TOMBSTONE, commands.COORDINATES, commands.TXN),
)
_ENTRY_OVERHEAD = 128


def export(directory: Path, version: Version, ignored: Collection[str] = ()) -> str:
    """Convert a ``raft`` directory, and return the message for the operator.

    The caller holds the ``data_dir`` lock. Raises ``ConsulError`` or ``OSError``.
    """
    conversion = Conversion(directory)
    if conversion.is_unfinished:
        conversion.finish()
    has_consul_data = find_consul_data(directory) is not None
    with contextlib.ExitStack() as closing:
        lock_consul(directory, closing)
        if has_consul_data:
            conversion.discard()
            return f"{directory} is in Consul's format. You can start Consul."
        if not conversion.has_own_log:
            raise StoreError(f"{directory} has no Raft log")
        if file_types.exists(directory / PEERS_FILE):
            raise StoreError(
                f"{directory / PEERS_FILE} exists, and Consul's recovery can fail on "
                "this log. Start pyconsul to finish the recovery, or delete the file"
            )
        if file_types.exists(directory / RECOVERY_FILE):
            raise StoreError(
                f"the recovery with {PEERS_FILE} has not finished. Start pyconsul, and "
                "wait until the servers have a leader"
            )
        server = StoppedServer(directory, closing)
        manual_ips = _stage(conversion, server, version, ignored)
    expects_consul = has_consul_backup(directory)
    backup = conversion.commit_hand_back()
    text = f"Converted {directory} for Consul. pyconsul's files are in {backup}."
    if len(server.members.servers) > 1 and not expects_consul:
        # Only a leader with Consul's backup writes by Consul's rules in the meantime.
        text += "\nStop and convert all servers before you start Consul on any of them."
    return text + "".join(f"\n{REPORT_PREFIX}{body}" for body in manual_ips)


def _stage(
    conversion: Conversion,
    server: StoppedServer,
    version: Version,
    ignored: Collection[str],
) -> list[str]:
    """Write Consul's files, and return the requests that set the manual virtual IPs."""
    with contextlib.ExitStack() as closing:
        state = StateStore()
        closing.callback(state.free)
        server.load_committed(state)
        committed = state.snapshot()
        if losses := find_losses(server, state, committed, version, ignored):
            lines = "".join(f"\n  {one_line(loss)}." for loss in losses)
            raise StoreError(
                f"it would lose or change data. Nothing was changed.{lines}"
            )
        entries = _exported_entries(server, state)
        # A page of BoltDB can be half empty.
        log_bytes = sum(2 * (len(entry.data) + _ENTRY_OVERHEAD) for entry in entries)
        conversion.check_possible(log_bytes + sum(map(len, committed.chunks())))
        with conversion.staging():
            if server.committed.index:
                snapshots = conversion.new / SNAPSHOTS
                write_snapshot(snapshots, server.committed, committed.chunks())
            with replacing(conversion.new / BOLT_FILE) as file:
                write_log(file, _vote(server), _exported_entries(server, state))
            conversion.stage_guard()
        rows = (row for row in state.virtual_ips.by_key.values() if row.manual)
        return [json.dumps({"Service": x.name, "ManualVIPs": x.manual}) for x in rows]


def _exported_entries(server: StoppedServer, state: StateStore) -> Iterator[Entry]:
    """Return the entries after the snapshot, and some that the snapshot covers.

    Consul accepts a leader's entries only if its log has the one before them. It can
    also send the covered entries to a slow follower, so these end at the first one that
    Consul might misread. That one becomes a no-op, which Consul cannot send without
    its predecessor.
    """
    last = server.committed.index
    first = max(server.first_index, last - _TRAILING_ENTRIES)
    anchor = Entry(last, server.committed.term, NOOP, b"")
    for entry in server.entries(first, last):
        if entry.index == first or not _can_trail(entry, state):
            anchor = Entry(entry.index, entry.term, NOOP, b"")
    if server.first_index == 1 and anchor.index <= 1:
        # Entry 1 has the first members. Consul can send it, so it must stay as it is.
        return server.entries(1, server.last_index)
    return itertools.chain(
        [anchor], server.entries(anchor.index + 1, server.last_index)
    )


def _can_trail(entry: Entry, state: StateStore) -> bool:
    if entry.type != COMMAND:
        return True
    kind = int.from_bytes(entry.data[:1]) & ~commands.IGNORE_UNKNOWN
    return (
        not entry.extensions
        and kind in _TRAILING_TYPES
        and is_applied_as_by_consul(state, entry.index, entry.data)
    )


def _vote(server: StoppedServer) -> Vote:
    term, vote = server.hard_state.term, server.hard_state.vote
    if not vote:
        return Vote(term)
    # An empty address would mean that the server has not voted.
    peer = server.members.get(vote)
    address = peer.address if peer else vote.removeprefix(UNKNOWN_CANDIDATE)
    return Vote(term, address or "unknown")
