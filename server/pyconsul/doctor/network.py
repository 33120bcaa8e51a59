"""The checks of gossip membership, the gossip network and the agents' clocks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from statistics import median_low

from pyconsul.doctor.cluster import Cluster, UnavailableError
from pyconsul.doctor.findings import (
    Finding,
    Thresholds,
    duration,
    name_list,
    on_nodes,
)
from pyconsul.doctor.self_tests import explain
from pyconsul.serf.member import Status

CLOCK_SKEW_S = 5
"""The tolerated clock difference. Token and certificate expiry depend on the clock."""
CLOCK_JUMP_AGE_S = 3600
"""How long a step of a server's clock is reported."""


def members(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the members that have failed or sent no report."""
    failed = {one.name for one in cluster.members if one.status == Status.FAILED}
    yield from on_nodes(
        "warning",
        failed & _misadvertised(cluster),
        "Members run, but are marked as failed",
        "Correct their advertised addresses, which the connections check shows.",
    )
    yield from on_nodes(
        "warning",
        failed - _misadvertised(cluster),
        "Members have failed",
        "Restart them, or remove them with 'pyconsul force-leave NODE'.",
    )
    if cluster.hides_members:
        yield Finding("unknown", "Not checked: members for which node:read is denied.")
    yield from on_nodes(
        "unknown",
        {member.name for member in cluster.alive} - cluster.reports.keys(),
        "Not checked, because these agents sent no report",
        "A report requires agent:read, a current pyconsul on that node and, if ACLs "
        "are enabled, gossip encryption.",
    )
    yield from on_nodes(
        "unknown",
        (node for node, report in cluster.reports.items() if not report.time),
        "Tokens, DNS, RPC and clocks are not checked on agents that run pyconsul 0.2",
        "Upgrade them.",
    )


def _misadvertised(cluster: Cluster) -> set[str]:
    with contextlib.suppress(UnavailableError):
        paths = (path for report in cluster.reports.values() for path in report.paths)
        return {path.node for path in paths if path.kind == "advertised"}
    return set()


def suspicion(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the pairs of members whose probes of each other failed."""
    reports = cluster.reports
    pairs = [
        (node, other)
        for node, report in reports.items()
        for other in report.suspected
        if node < other and other in reports and node in reports[other].suspected
    ]
    if pairs:
        yield Finding(
            "warning",
            "Members suspected each other of failure in the last 10 minutes: "
            f"{name_list(f'{first} and {other}' for first, other in pairs)}.",
            "Allow UDP and TCP on the gossip port (8301) in both directions, and check "
            "runtime.loop_lag on these nodes for a lack of CPU time.",
            tuple(sorted({node for pair in pairs for node in pair})),
        )


def gossip(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find rejected joins, and members that are reachable only over TCP."""
    yield from explain(cluster, "gossip")
    reports = cluster.reports
    tcp_only = {name for report in reports.values() for name in report.tcp_only}
    # Reports travel over UDP, so a member that sent one is not blocked.
    blocked = tcp_only & {member.name for member in cluster.alive} - reports.keys()
    probers = (node for node, report in reports.items() if blocked & {*report.tcp_only})
    yield from on_nodes(
        "warning",
        blocked,
        f"UDP is blocked between {name_list(probers)} and members that respond only "
        "over TCP",
        "Allow UDP on the gossip port (8301) in both directions.",
    )


def _clock_jumps(cluster: Cluster) -> Iterator[Finding]:
    jumps = {
        node: report.clock_jump
        for node, report in cluster.reports.items()
        if report.clock_jump and report.clock_jump[1] <= CLOCK_JUMP_AGE_S
    }
    if jumps:
        descriptions = (
            f"{node} {'forward' if size > 0 else 'back'} by {duration(abs(size))} "
            f"({duration(age)} ago)"
            for node, (size, age) in jumps.items()
        )
        yield Finding(
            "warning",
            f"The clocks of servers jumped: {name_list(descriptions)}.",
            "Start the servers after NTP has set the clock, and let NTP slew it. If KV "
            "history rejects a time as ambiguous, use a Raft index.",
            tuple(sorted(jumps)),
        )


def clocks(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find the clocks that have jumped, or differ from the servers' median."""
    yield from _clock_jumps(cluster)
    reports = {node: report for node, report in cluster.reports.items() if report.time}
    if not reports:
        return
    servers = [report for report in reports.values() if report.applied_index]
    reference = median_low(
        report.clock_offset for report in servers or reports.values()
    )
    offsets = {
        node: report.clock_offset - reference for node, report in reports.items()
    }
    skewed = [node for node, offset in offsets.items() if abs(offset) > CLOCK_SKEW_S]
    if skewed:
        descriptions = (
            f"{node} is {duration(abs(offsets[node]))} "
            + ("ahead" if offsets[node] > 0 else "behind")
            for node in skewed
        )
        yield Finding(
            "warning",
            f"Clocks differ from the servers' time: {name_list(descriptions)}.",
            "Synchronize the clocks with NTP. Tokens and certificates expire by them.",
            tuple(sorted(skewed)),
        )
