"""Autopilot's decisions as pure functions: server health, addition and removal.

``autopilot_plan.py`` decides which servers vote. Durations are in nanoseconds.

A follower's ``last_contact_threshold`` is extended by the heartbeat interval, because
an idle leader contacts its followers only that often.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from pyconsul.endpoints.leader.autopilot_plan import ServerFacts
from pyconsul.endpoints.leader.gossip_pools import ServerMember
from pyconsul.endpoints.leader.server_versions import parse_version
from pyconsul.raft.messages import NONVOTER, VOTER, Configuration, Peer
from pyconsul.serf.member import Status
from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul.types.operator import AutopilotConfig, RaftStats, ServerHealth

MIN_UNHEALTHY_NS = 5 * SECOND
"""The shortest time for which a live voter is unhealthy before it can be replaced.

It spans several polls, so that one failed poll never changes the voters.
"""
NODE_META_WAIT_NS = 30 * SECOND
"""How long a promotion waits for a new server's zone and version.

They are node metadata, which reaches the catalog after the server has joined. An agent
whose token lacks ``node:write`` never registers its metadata.
"""


def contact_ns(text: str) -> int:
    """Parse a ``LastContact`` duration string into nanoseconds.

    Returns -1 for ``never`` and for an invalid string.
    """
    try:
        return parse_duration(text or "0")
    except DurationError:
        return -1


def is_healthy(
    config: AutopilotConfig,
    status: Status,
    stats: RaftStats | None,
    leader: RaftStats,
    *,
    heartbeat_ns: int = 0,
) -> bool:
    """Return whether a server is alive and keeps up with the leader's Raft log.

    ``status`` is the server's gossip status. ``stats`` and ``leader`` are the Raft
    statistics of the server and of the leader. The server's last contact with the
    leader must be within autopilot's ``last_contact_threshold`` plus ``heartbeat_ns``,
    because an idle leader contacts its followers only at that interval.
    """
    silence_ns = config.last_contact_threshold + heartbeat_ns
    if status != Status.ALIVE or stats is None:
        return False
    return (
        0 <= contact_ns(stats.last_contact) <= silence_ns
        and stats.last_term == leader.last_term
        and stats.last_index + config.max_trailing_logs >= leader.last_index
    )


def failure_tolerance(servers: Iterable[ServerHealth]) -> int:
    """Return how many more voters may fail before the quorum is lost."""
    voters = [server for server in servers if server.voter]
    quorum = len(voters) // 2 + 1
    return max(0, sum(server.healthy for server in voters) - quorum)


def observe(
    health: ServerHealth,
    member: ServerMember | None,
    meta: Mapping[str, str],
    config: AutopilotConfig,
    now_ns: int,
    *,
    is_new_leader: bool,
) -> ServerFacts:
    """Collect the facts that autopilot needs to decide whether a server should vote.

    ``member`` is the server's gossip member, and ``meta`` is its node metadata.

    A server normally counts as stable after it has been healthy for the stabilization
    time. That wait is skipped if ``is_new_leader`` is true, because a new leader does
    not know how long a server has been healthy. A forming cluster therefore gets its
    voters quickly.
    """
    zone_tag, version_tag = config.redundancy_zone_tag, config.upgrade_version_tag
    unchanged_ns = now_ns - health.stable_since
    wait_ns = 0 if is_new_leader else config.server_stabilization_time
    if (zone_tag or version_tag) and not meta:
        wait_ns = max(wait_ns, NODE_META_WAIT_NS)
    has_failed = member is None or member.status != Status.ALIVE
    is_stuck = unchanged_ns >= max(config.server_stabilization_time, MIN_UNHEALTHY_NS)
    version = meta.get(version_tag, "") if version_tag else health.pyconsul
    return ServerFacts(
        id=health.id,
        name=health.name,
        voter=health.voter,
        leader=health.leader,
        healthy=health.healthy,
        stable=health.healthy and unchanged_ns >= wait_ns,
        dead=not (health.leader or health.healthy) and (has_failed or is_stuck),
        read_replica=member is not None and member.read_replica,
        zone=meta.get(zone_tag, "") if zone_tag else "",
        version=parse_version(version),
        bootstrap_expect=0 if member is None else member.expect,
    )


class Removals(msgspec.Struct, frozen=True, kw_only=True):
    """The dead servers that autopilot removes in one cleanup pass.

    ``stale`` lists the IDs of the peers to remove from Raft. ``failed`` lists the
    gossip members to force into the "left" state. ``skipped`` has an ``(id, reason)``
    pair for each dead server that must stay.
    """

    stale: list[str]
    failed: list[str]
    skipped: list[tuple[str, str]]


def removals(
    configuration: Configuration,
    members: Mapping[str, ServerMember],
    own_id: str,
    min_quorum: int,
) -> Removals:
    """Return the dead servers that can safely be removed in one pass.

    ``members`` is keyed by ID. Non-voters can always be removed. Fewer than half of the
    voters are removed, and at least ``min_quorum`` voters remain.
    """
    result = Removals(stale=[], failed=[], skipped=[])
    dead = [p for p in configuration.servers if _is_dead(p, members, own_id)]
    voters = len(configuration.voters())
    allowed = (voters - 1) // 2
    # Peers without a gossip member come first, because nothing else removes them.
    for peer in sorted(dead, key=lambda peer: peer.id in members):
        if peer.suffrage == VOTER:
            if voters - 1 < min_quorum:
                reason = "would leave less voters than the minimum number allowed"
                result.skipped.append((peer.id, reason))
                continue
            if allowed < 1:
                reason = "removal of a majority of servers is not safe"
                result.skipped.append((peer.id, reason))
                continue
            voters -= 1
            allowed -= 1
        member = members.get(peer.id)
        if member is None:
            result.stale.append(peer.id)
        else:
            result.failed.append(member.name)
    return result


def _is_dead(peer: Peer, members: Mapping[str, ServerMember], own_id: str) -> bool:
    if peer.id == own_id:
        return False
    member = members.get(peer.id)
    return member is None or member.status == Status.FAILED


def duplicate_of(configuration: Configuration, server: ServerMember) -> Peer | None:
    """Return the Raft peer with this server's address but a different ID, if any."""
    for peer in configuration.servers:
        if peer.address == server.address and peer.id != server.id:
            return peer
    return None


def may_replace(configuration: Configuration, peer: Peer) -> bool:
    """Return whether ``peer`` can be removed from Raft so that it can be replaced.

    This is needed when a new server has the same address as ``peer``. A non-voter can
    always be removed. A voter can be removed only if the cluster has at least three
    voters, so that the quorum is not endangered.
    """
    return peer.suffrage != VOTER or (len(configuration.voters()) - 1) // 2 >= 1


def is_in_other_cluster(
    configuration: Configuration, server: ServerMember, led_by: str
) -> bool:
    """Return whether a joining server already belongs to another Raft cluster.

    ``led_by`` is the leader address that the server reports, or ``""`` if it has no
    leader. The result is true if that leader is the joining server itself or is not in
    this cluster's ``configuration``.
    """
    ours = {peer.address for peer in configuration.servers} - {server.address}
    return led_by != "" and led_by not in ours


def with_newcomer(configuration: Configuration, server: ServerMember) -> Configuration:
    """Return the Raft configuration with this server added or its address updated.

    An existing server keeps its voting status, and a new server is a non-voter.
    """
    known = configuration.get(server.id)
    if known is None:
        newcomer = Peer(id=server.id, address=server.address, suffrage=NONVOTER)
        return configuration.with_server(newcomer)
    if known.address == server.address:
        return configuration
    moved = Peer(id=known.id, address=server.address, suffrage=known.suffrage)
    return configuration.with_server(moved)


def with_suffrage(
    configuration: Configuration, server_id: str, suffrage: int
) -> Configuration:
    """Return the Raft configuration with this server promoted or demoted."""
    known = configuration.get(server_id)
    if known is None:
        return configuration
    return configuration.with_server(msgspec.structs.replace(known, suffrage=suffrage))


def by_id(servers: Sequence[ServerMember]) -> dict[str, ServerMember]:
    """Return a map from server ID to server.

    If several gossip members have the same ID, a live member is preferred.
    """
    members_by_id: dict[str, ServerMember] = {}
    for server in servers:
        if server.id and (
            server.id not in members_by_id
            or members_by_id[server.id].status != Status.ALIVE
        ):
            members_by_id[server.id] = server
    return members_by_id
