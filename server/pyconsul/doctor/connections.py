"""The check that explains the failures of new connections between agents."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import (
    NAMES_SHOWN,
    Finding,
    Thresholds,
    name_list,
    on_nodes,
)
from pyconsul.doctor.self_tests import CLIENT_CERTIFICATE_FIX, Explanation
from pyconsul_support.formats.host_port import join_host_port

_ADDRESS_FIX = (
    "Set advertise_addr to an address that all members can reach, and allow UDP and "
    "TCP to its gossip port."
)
_MTU_FIX = (
    "The network probably drops large packets. Lower the MTU to that of the path, or "
    "allow the ICMP messages of path MTU discovery."
)
_OVERLOAD_FIX = (
    "These agents recently stalled or sent no report, and might lack CPU time: {}. "
    "Check the load of their hosts and runtime.loop_lag. If the finding remains "
    "without load, check the MTU of the path."
)
_EXPLANATIONS = {
    "advertised": Explanation(
        "critical",
        "{targets} runs and sends gossip from {detail}, but its advertised address "
        "{addresses} is unreachable from {sources}.",
        _ADDRESS_FIX,
    ),
    "own-address": Explanation(
        "critical",
        "{targets} cannot reach its own advertised address {addresses} ({detail}), and "
        "no member has responded to it.",
        _ADDRESS_FIX,
    ),
    "gossip": Explanation(
        "warning",
        "TCP gossip from {sources} to {targets} at {addresses} fails ({detail}).",
        "Allow TCP on the gossip port (8301) in both directions, because joins and "
        "state syncs need it. Check that the agent runs at its advertised address.",
    ),
    "rpc": Explanation(
        "warning",
        "New RPC connections from {sources} to {targets} fail ({detail}).",
        "Allow TCP to port 8300, and check that the server runs and is below "
        "limits.rpc_max_conns_per_client.",
    ),
    "server-certificate": Explanation(
        "critical",
        "The server certificate of {targets} is rejected by {sources} ({detail}).",
        "Give the server a valid certificate for server.DATACENTER.DOMAIN from a CA in "
        "the agents' ca_file. Only connections that are already open still work.",
    ),
    "client-certificate": Explanation(
        "critical",
        "The client certificate of {sources} is rejected by {targets}.",
        CLIENT_CERTIFICATE_FIX,
    ),
    "large-reply": Explanation(
        "critical",
        "Large RPC replies from {targets} do not reach {sources}, although small ones "
        "do.",
        _MTU_FIX,
    ),
    "handshake": Explanation(
        "warning",
        "TLS handshakes from {sources} to {targets} time out, although the RPC port is "
        "open and small packets arrive.",
        f"{_MTU_FIX} A server that lacks CPU time has the same symptom.",
    ),
}
_UNKNOWN = Explanation(
    "warning",
    "A connection test from {sources} to {targets} fails ({detail}).",
    "Run the pyconsul doctor of the agents' version.",
)


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report the broken paths, with one finding for the members that fail alike."""
    sources: dict[tuple[str, str, str], set[str]] = {}
    for node, report in cluster.reports.items():
        for path in report.paths:
            sources.setdefault((path.kind, path.detail, path.node), set()).add(node)
    misadvertised = {node for kind, _, node in sources if kind == "advertised"}
    targets: dict[tuple[str, str, tuple[str, ...]], list[str]] = {}
    for (kind, detail, node), nodes in sorted(sources.items()):
        if kind == "advertised" or node not in misadvertised:
            targets.setdefault((kind, detail, tuple(sorted(nodes))), []).append(node)
    findings = [_finding(cluster, *key, nodes) for key, nodes in targets.items()]
    findings.sort(key=lambda finding: finding.severity != "critical")
    yield from findings[:NAMES_SHOWN]
    yield from on_nodes(
        "warning",
        {node for finding in findings[NAMES_SHOWN:] for node in finding.nodes},
        "Additional connections fail between",
        "Fix the other findings, and run the checks again.",
    )


def _finding(
    cluster: Cluster,
    kind: str,
    detail: str,
    sources: tuple[str, ...],
    targets: list[str],
) -> Finding:
    severity, message, fix = _EXPLANATIONS.get(kind, _UNKNOWN)
    members = filter(None, map(cluster.members_by_name.get, targets))
    message = message.format(
        sources=name_list(sources),
        targets=name_list(targets),
        addresses=name_list(join_host_port(one.addr, one.port) for one in members),
        detail=detail,
    )
    nodes, reports = tuple(sorted({*sources, *targets})), cluster.reports
    # A report fits in one small packet, so the MTU does not explain a missing one.
    stalled = [one for one in nodes if one not in reports or reports[one].has_stalled]
    if stalled and kind in ("handshake", "large-reply"):
        fix = _OVERLOAD_FIX.format(name_list(stalled))
    return Finding(severity, message, fix, nodes)
