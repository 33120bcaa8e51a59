"""The check that compares each agent's services and checks with the catalog."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from pyconsul.doctor.cluster import Cluster, Node
from pyconsul.doctor.findings import Finding, Thresholds, name_list, on_nodes
from pyconsul.doctor.self_tests import explain
from pyconsul.serf.diagnostics import (
    AgentReport,
    Entry,
    digest,
    fingerprint,
    split_fingerprints,
    synced_entries,
)

_EXTRA_FIX = (
    "Register them with that agent ('pyconsul services register'), or in the catalog "
    "under a node that has no agent."
)
_MISSING_FIX = (
    "If they were deregistered through the catalog API, the agent restores them within "
    "two minutes; deregister them with the agent instead. Otherwise, search the "
    "agent's log for 'anti_entropy' and 'blocked by ACLs'."
)


def compare(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Find denied registrations, and entries that only one side has."""
    yield from explain(cluster, "registration")
    before = _entries_by_node(cluster.nodes)
    unchecked: list[str] = []
    differing: dict[str, AgentReport] = {}
    for node, report in sorted(cluster.reports.items()):
        entries = before.get(node.lower(), set())
        if report.entries is None and report.digest is None:
            unchecked.append(node)
        elif any(differences(node, report, entries, entries)):
            differing[node] = report
    if differing:
        after = _entries_by_node(cluster.later_nodes)
        for node, report in differing.items():
            key = node.lower()
            yield from differences(
                node, report, before.get(key, set()), after.get(key, set())
            )
    yield from on_nodes(
        "unknown",
        unchecked,
        "Not checked",
        "This check needs node:read and service:read on all services. For pyconsul "
        "0.2, it supports about 250 services and checks per agent.",
    )


def _entries_by_node(nodes: Sequence[Node]) -> dict[str, set[Entry]]:
    return {
        node.node.lower(): synced_entries(
            (service.id for service in node.services or ()),
            (check.check_id for check in node.registered_checks),
        )
        for node in nodes
    }


def differences(
    node: str, report: AgentReport, before: set[Entry], after: set[Entry]
) -> Iterator[Finding]:
    """Compare an agent's report with the catalog's entries before and after it.

    A difference from only one of the two is a registration that was in progress.
    """
    extra: list[Entry] = []
    missing: set[bytes] = set()
    if report.entries is not None:
        local = split_fingerprints(report.entries)
        extra = [entry for entry in before & after if fingerprint(*entry) not in local]
        missing = local - {fingerprint(*entry) for entry in before | after}
    if extra:
        yield Finding(
            "warning",
            f"The agent on {node} will remove catalog entries that are not registered "
            f"with it: {name_list(map(' '.join, extra))}.",
            _EXTRA_FIX,
            (node,),
        )
    if missing:
        yield Finding(
            "warning",
            f"The catalog lacks {len(missing)} of the services and checks that are "
            f"registered with the agent on {node}.",
            _MISSING_FIX,
            (node,),
        )
    is_steady = before == after and not (extra or missing)
    if is_steady and report.digest is not None and report.digest != digest(after):
        count = report.digest[0]
        yield Finding(
            "warning",
            f"The agent on {node} and the catalog have different services and checks "
            f"({count} on the agent, {len(after)} in the catalog).",
            _EXTRA_FIX if count < len(after) else _MISSING_FIX,
            (node,),
        )
