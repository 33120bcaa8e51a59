"""The checks of the Raft quorum and of lost servers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from pyconsul.doctor.cluster import Cluster, ServerHealth, UnavailableError
from pyconsul.doctor.findings import Finding, Thresholds, duration, name_list, on_nodes
from pyconsul.doctor.self_tests import explanation
from pyconsul.serf.diagnostics import ELECTIONS_WINDOW_S, Failure
from pyconsul.serf.member import Status

_RESTARTS_MIN = 3
_MANY_AGENTS = 1000
"""With OpenSSL 3.0, the handshakes of this many agents take seconds of CPU time."""


def quorum(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Check the leader, the health of each server and the failure tolerance."""
    if not cluster.leader:
        yield _no_leader(cluster)
        yield from _bootstrap_risk(cluster, set())
        return
    servers = cluster.health.servers or []
    if not servers:
        raise UnavailableError("autopilot has not assessed the servers yet")
    newest = max(server.last_index for server in servers)
    for server in servers:
        if not server.healthy:
            cause, fix = _why_unhealthy(cluster, server, newest)
            message = f"The server {server.name} is unhealthy: {cause}."
            yield Finding("warning", message, fix, (server.name,))
    outside = _kept_out(cluster, servers)
    yield from on_nodes(
        "warning",
        outside,
        "Servers are alive but are not Raft peers",
        "The operations check and the leader's log give the reason.",
    )
    yield from _bootstrap_risk(cluster, {server.name for server in servers})
    if cluster.health.failure_tolerance < 1:
        voters = [server for server in servers if server.voter]
        healthy = sum(server.healthy for server in voters)
        is_degraded = healthy < len(voters)
        fix = "Run 3 or 5 servers."
        if is_degraded:
            fix = "Restore the unhealthy servers."
        elif outside:
            fix = f"Fix what keeps these servers out of Raft: {name_list(outside)}."
        elif missing := _missing_servers(cluster, len(servers)):
            fix = f"Restart or replace the missing servers: {name_list(missing)}."
        yield Finding(
            "critical" if is_degraded else "warning",
            f"The failure tolerance is 0 (healthy voters: {healthy} of {len(voters)}). "
            "One more server failure causes an outage.",
            fix,
        )


def elections(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report more elections than a rolling restart of the servers can cause."""
    count = max(report.elections for report in cluster.reports.values())
    if count > _RESTARTS_MIN and count > len(_servers_with(cluster, Status.ALIVE)):
        yield Finding(
            "warning",
            f"The cluster had {count} unplanned leader elections in the last "
            f"{duration(ELECTIONS_WINDOW_S)}.",
            "Check the servers for crashes, slow disks, packet loss and a lack of CPU "
            "time (runtime.loop_lag). If they must tolerate longer stalls, raise "
            "performance.raft_multiplier.",
        )


def _bootstrap_risk(cluster: Cluster, peers: set[str]) -> Iterator[Finding]:
    """Name the servers in bootstrap mode, also while they are down for a repair."""
    try:
        risky = {one.name for one in cluster.members if "bootstrap" in one.tags}
    except UnavailableError:
        return
    servers = peers.union(
        _servers_with(cluster, Status.ALIVE), _servers_with(cluster, Status.FAILED)
    )
    if risky - servers and not cluster.rpc_error:
        with contextlib.suppress(UnavailableError):
            servers.update(server.name for server in cluster.lost_servers)
    yield from on_nodes(
        "warning",
        risky & servers if len(servers) > 1 else (),
        "Servers with bootstrap_expect = 1 or bootstrap = true start a second cluster "
        "if they lose their data",
        "Remove the setting, list the other servers in retry_join, and restart the "
        "server.",
    )


def _kept_out(cluster: Cluster, assessed: list[ServerHealth]) -> set[str]:
    """Return the live servers that the leader has not added to Raft."""
    with contextlib.suppress(UnavailableError):
        alive = set(_servers_with(cluster, Status.ALIVE))
        if outside := alive - {server.name for server in assessed}:
            return outside - cluster.raft_peers  # Autopilot's report lags behind.
    return set()


def _no_leader(cluster: Cluster) -> Finding:
    if error := cluster.rpc_error:
        cause = "no-servers" if "No known Consul servers" in error else "error"
        return Finding(
            "critical",
            f"This agent knows no leader, because it cannot reach any server: {error}.",
            explanation(Failure("rpc", cause, error)).fix,
        )
    failed: list[str] = []
    with contextlib.suppress(UnavailableError):
        failed = _servers_with(cluster, Status.FAILED)
    return Finding(
        "critical",
        "The cluster has no leader."
        + (f" These servers have failed: {name_list(failed)}." if failed else ""),
        "Start the stopped servers and check the network to port 8300. If a "
        'majority is permanently lost, see "Outage recovery" in the manual.',
    )


def _servers_with(cluster: Cluster, status: Status) -> list[str]:
    return [
        member.name
        for member in cluster.members
        if member.tags.get("role") == "consul" and member.status == status
    ]


def _why_unhealthy(
    cluster: Cluster, server: ServerHealth, newest: int
) -> tuple[str, str]:
    """Return the cause and the fix; ``newest`` is the leader's last log index."""
    if server.serf_status != "alive":
        return (
            "it has stopped or is unreachable",
            "Restart it. If it is permanently lost, start a replacement.",
        )
    applied = server.last_index
    with contextlib.suppress(UnavailableError):
        if (report := cluster.reports.get(server.name)) is not None:
            applied = report.applied_index or applied
    causes: list[str] = []
    if 0 < applied < newest:
        count = newest - applied
        causes.append(f"it lags {count} log entr{'y' if count == 1 else 'ies'} behind")
    if not server.last_index:
        causes.append("it does not respond to the leader's RPC calls")
    return (
        ", and ".join(causes) or "it has had no recent contact with the leader",
        "Check its disk space, disk speed and CPU time, and the network and TLS "
        "between it and the leader on port 8300.",
    )


def _missing_servers(cluster: Cluster, peers: int) -> list[str]:
    """Return the names of the servers that the cluster had and needs again."""
    with contextlib.suppress(UnavailableError):
        if lost := cluster.lost_servers:
            return [server.name for server in lost]
    # Consul and pyconsul 0.2 leaders record no lost servers. Gossip lists those, like
    # the servers that left on purpose, as "left".
    with contextlib.suppress(UnavailableError):
        sizes = (member.tags.get("expect", "") for member in cluster.alive)
        if any(size.isdecimal() and int(size) > peers for size in sizes):
            return _servers_with(cluster, Status.LEFT)
    return []


def lost_servers(cluster: Cluster, limits: Thresholds) -> Iterator[Finding]:
    """Name the servers that failed, were removed and have not been replaced."""
    if cluster.rpc_error:
        raise UnavailableError("this agent cannot reach any server")
    for server in cluster.lost_servers:
        age = duration(max(limits.now - server.failed_at.timestamp(), 0))
        yield Finding(
            "warning",
            f"The server {server.name} ({server.address}) failed {age} ago and was "
            "removed from the cluster.",
            "Restart it or start a replacement. If the cluster no longer needs it, run "
            f"'pyconsul operator autopilot dismiss {server.name}'.",
            (server.name,),
        )


def openssl(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Name the servers of a large cluster whose TLS library has slow handshakes."""
    if (agents := len(cluster.alive)) < _MANY_AGENTS:
        return
    slow = [
        node
        for node, report in cluster.reports.items()
        if report.openssl.startswith("OpenSSL 3.0.")
        and "verify_outgoing" not in report.tls_missing
    ]
    for finding in on_nodes(
        "warning",
        slow,
        f"After an outage, {agents:,} agents reconnect slowly to the servers that use "
        "OpenSSL 3.0",
        'Use a Python with a current OpenSSL. See "Choose a Python for the servers" in '
        "the manual.",
    ):
        yield replace(finding, is_advice=True)
