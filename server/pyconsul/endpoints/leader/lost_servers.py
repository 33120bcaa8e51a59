"""The leader's part of remembering lost servers (``doctor/lost_servers.py``)."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from pyconsul.doctor.lost_servers import (
    KEY,
    FailedServer,
    FailedServers,
    decode,
    replacement,
)
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.gossip_pools import ServerMember
from pyconsul.lib.futures import log_failure
from pyconsul.serf.member import Status
from pyconsul.state import commands
from pyconsul.types.operator import AutopilotHealth, ServerHealth, UpgradeStatus

_log = logging.getLogger("server.autopilot")


def lost_servers(
    server: Context, members: Mapping[str, ServerMember]
) -> list[FailedServer]:
    """Return the lost servers according to this server's state."""
    return decode(server.state.get_key(KEY)).lost(_peer_names(server, members))


def record_failures(
    server: Context,
    members: Mapping[str, ServerMember],
    health: AutopilotHealth,
    now: int,
) -> None:
    """Record the peers that have failed, and forget those that need no replacement.

    The record never has more servers than the cluster had. ``now`` is a Unix time.
    """
    row = server.state.get_key(KEY)
    stored, peers = decode(row), _peer_names(server, members)
    alive = {key for key, member in members.items() if member.status is Status.ALIVE}
    alive.add(server.options.node_id)
    lost = stored.lost(peers)
    servers = [
        failed
        for failed in stored.servers
        if failed in lost or (failed.id in peers and failed.id not in alive)
    ]
    recorded = {failed.id for failed in servers}
    size = stored.size if servers else 0
    assessed = {peer.id: peer for peer in health.servers}
    for peer in server.log.configuration.servers:
        member = members.get(peer.id)
        has_failed = member is None or member.status is Status.FAILED
        if not has_failed or peer.id in alive | recorded or peer.id not in assessed:
            continue
        if not servers and _is_surplus(assessed[peer.id], health, members, peers):
            continue
        size = max(size, len(peers.keys() - recorded))
        name = peers[peer.id]
        servers.append(
            FailedServer(id=peer.id, name=name, address=peer.address, failed_at=now)
        )
    if tuple(servers) == stored.servers:
        return
    record = FailedServers(size=size, servers=tuple(servers))
    request = replacement(row, record, datacenter=server.options.datacenter)
    proposal = server.log.propose(commands.encode_kvs(request))
    server.pending.internal_key_write = proposal
    log_failure(proposal, _log.warning, "failed to record the failed servers")


def _peer_names(server: Context, members: Mapping[str, ServerMember]) -> dict[str, str]:
    names: dict[str, str] = {}
    for peer in server.log.configuration.servers:
        if (member := members.get(peer.id)) is not None:
            names[peer.id] = member.name
        else:
            node = server.state.get_node_by_id(peer.id)
            names[peer.id] = peer.address if node is None else node.node
    return names


def _is_surplus(
    failed: ServerHealth,
    health: AutopilotHealth,
    members: Mapping[str, ServerMember],
    peers: Iterable[str],
) -> bool:
    """Return whether the server's replacement joined before its failure was detected.

    This is the case after an upgrade migration, and if the other ``peers`` are alive
    and have a size that the operator can have intended: ``bootstrap_expect``, or a
    larger odd number, which tolerates as many failures as before.
    """
    if health.upgrade.status == UpgradeStatus.AWAIT_SERVER_REMOVAL:
        return not failed.is_target_version
    if failed.read_replica or failed.redundancy_zone:
        return False
    # Autopilot might not have assessed a new peer yet.
    known = (members.get(peer) for peer in peers if peer != failed.id)
    others = [member for member in known if not (member and member.read_replica)]
    count = len(others)
    expected = max((member.expect for member in others if member), default=0)
    is_intended = count == expected or (count > max(expected, 1) and count % 2 == 1)
    return is_intended and all(
        member is not None and member.status is Status.ALIVE for member in others
    )
