"""Count the nodes, instances and checks in the result of ``Internal.NodeDump``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.internal import NodeInfo
from pyconsul.types.operator import Usage, is_server, usage_summary
from pyconsul.types.records import HealthCheck

_COLUMNS = ("Passing", "Warning", "Critical")
_SEVERITY = {"passing": 0, "warning": 1}
_Totals = dict[str, list[int]]


def usage_counts(dump: list[NodeInfo] | Usage) -> SlicedWork[Usage]:
    """Count the nodes, services and instances, unless a server has done so."""
    if isinstance(dump, dict):
        return dump
    native = servers = 0
    names: set[str] = set()
    kinds = Counter[str]()
    for node in dump:
        for service in node.services:
            yield
            names.add(service.service)
            kinds[service.kind] += 1
            native += bool((service.connect or {}).get("Native"))
            servers += is_server(service)
    return usage_summary(
        nodes=len(dump),
        services=len(names),
        kinds=kinds,
        native=native,
        servers=servers,
    )


def health_totals(dump: list[NodeInfo]) -> SlicedWork[dict[str, Any]]:
    """Return the totals for all nodes, per service name and per check name.

    A node has the worst status of its node checks. An instance has the worst status
    among its service checks and its node's checks.
    """
    nodes: _Totals = {}
    services: _Totals = {}
    checks: _Totals = {}
    for node in dump:
        by_service: dict[str, list[HealthCheck]] = {}
        for check in node.checks:
            yield
            by_service.setdefault(check.service_id.lower(), []).append(check)
            _count(checks, check.name, _worst([check]))
        of_node = _worst(by_service.get("", ()))
        _count(nodes, "", of_node)
        for service in node.services:
            yield
            own = _worst(by_service.get(service.id.lower(), ()))
            _count(services, service.service, max(own, of_node))
    return {"Nodes": _rows(nodes), "Services": _rows(services), "Checks": _rows(checks)}


def _worst(checks: Iterable[HealthCheck]) -> int:
    return max((_SEVERITY.get(check.status, 2) for check in checks), default=0)


def _count(totals: _Totals, name: str, severity: int) -> None:
    totals.setdefault(name, [0, 0, 0])[severity] += 1


def _rows(totals: _Totals) -> list[dict[str, Any]]:
    return [
        {"Name": name, "Total": sum(counts), **dict(zip(_COLUMNS, counts, strict=True))}
        for name, counts in sorted(totals.items())
    ]
