"""The checks of the agents' recurring operations and of their HTTP server errors."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Finding, Thresholds, duration, name_list, on_nodes
from pyconsul.serf.diagnostics import FailingOperation

_SUBJECTS_SHOWN = 4
_FIX = (
    "Fix the cause of the error; the agent's log has the details. The finding clears "
    "when the operation next succeeds."
)


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report each operation that keeps failing, with the agents on which it fails."""
    found: dict[str, dict[str, dict[str, FailingOperation]]] = {}
    for node, report in sorted(cluster.reports.items()):
        seen = Counter[tuple[str, str]]()
        for each in report.operations:
            # One agent can have several operations with the same subject.
            seen[each.name, each.subject] += 1
            count = seen[each.name, each.subject]
            subject = each.subject + (
                f" #{count}" if count > 1 and each.subject else ""
            )
            found.setdefault(each.name, {}).setdefault(subject, {})[node] = each
    for name, subjects in sorted(found.items()):
        ordered = sorted(subjects)
        for subject in ordered[:_SUBJECTS_SHOWN]:
            yield _finding(subjects[subject])
        others = ordered[_SUBJECTS_SHOWN:]
        yield from on_nodes(
            "warning",
            {node for subject in others for node in subjects[subject]},
            f"The operation {name} also fails for {name_list(others)} on",
            _FIX,
        )
    yield from on_nodes(
        "warning",
        [node for node, report in cluster.reports.items() if report.more_operations],
        "More operations fail than fit in the report of",
        "Run 'pyconsul doctor' on that node, or read its log.",
    )


def server_errors(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report the HTTP routes that keep returning status 500."""
    routes: dict[str, dict[str, FailingOperation]] = {}
    for node, report in sorted(cluster.reports.items()):
        for each in report.server_errors:
            routes.setdefault(each.name, {})[node] = each
    for route, nodes in sorted(routes.items()):
        rows = nodes.values()
        worst = max(rows, key=lambda each: (bool(each.error), each.failures))
        error = f": {worst.error.rstrip('.')}" if worst.error else ""
        yield Finding(
            "warning",
            f"{route} returned status 500 for {sum(each.failures for each in rows)} "
            f"requests in the last {duration(max(each.age for each in rows))} on "
            f"{name_list(nodes)}{error}.",
            _permission_hint(worst)
            or "Fix the cause of the error, which can also be an invalid request. "
            "'pyconsul monitor -log-level=debug' shows each request and its client.",
            tuple(nodes),
        )


def _permission_hint(row: FailingOperation) -> str:
    if not row.is_redacted:
        return ""
    needs = ", ".join(f"{resource}:read" for resource in row.reveals.split())
    return f"To see the error, use a token with unrestricted {needs}."


def _finding(nodes: dict[str, FailingOperation]) -> Finding:
    """Describe one operation by the agent on which it has failed for longest."""
    node = max(nodes, key=lambda name: (bool(nodes[name].error), nodes[name].age))
    worst = nodes[node]
    subject = f" ({worst.subject})" if worst.subject else ""
    error = f": {worst.error.rstrip('.')}" if worst.error else ""
    history = f"{worst.failures} since {duration(worst.age)} ago"
    if worst.last_success_age is not None:
        history += f"; last success: {duration(worst.last_success_age)} ago"
    return Finding(
        "warning",
        f"The operation {worst.name}{subject} fails on {name_list(nodes)}{error}. "
        f"Consecutive failures{f' on {node}' if len(nodes) > 1 else ''}: {history}.",
        _permission_hint(worst) or _FIX,
        tuple(nodes),
    )
