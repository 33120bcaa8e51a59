"""Observe the health of services and nodes.

One query lists the failing checks, which name the services that need attention. Each of
those is then judged only by its own query. That result is a consistent view of the
service, so a deregistration is never mistaken for a recovery.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import anyio
from msgspec.structs import replace

from pyconsul_client.advice import FILTERED, OmissionWarnings, read_permission
from pyconsul_client.client import Client
from pyconsul_client.errors import HiddenError
from pyconsul_client.queries import Query
from pyconsul_client.records import ServiceEntry
from pyconsul_client.view import Rules, View, Views

from .core import Alert, Condition
from .health_rules import (
    NO_INSTANCES,
    HealthRules,
    failing_checks,
    has_left,
    judge_nodes,
    judge_service,
)
from .source import TICK_S, Source

_FORGOTTEN_MAX = 1000
_ABSENT = {
    "service": "service {} still has no instances and is now ignored",
    "node": "node {} or its checks were deregistered, and it is now ignored",
}


class _Service:
    """A service that has its own query."""

    def __init__(self, view: View) -> None:
        self.view = view
        self.entries: list[ServiceEntry] | None = None
        self.condition = NO_INSTANCES
        self.is_down = False
        """Whether it had a critical alert when it was last judged."""
        self.is_in_maintenance = False
        """Whether all instances were in maintenance mode when it last had any."""
        self.absent_since = math.inf
        self.was_complete = False
        """Whether the token could once read all instances."""

    @property
    def is_hidden(self) -> bool:
        """Whether the token has lost access to instances that might be failing."""
        is_filtered = self.view.omission == FILTERED
        return self.was_complete and is_filtered and not self.condition.checks


def _describe_error(view: View) -> str:
    if isinstance(view.error, HiddenError):
        return f"{view.error}; grant {read_permission(view.query.path)}"
    return str(view.error or "")


class HealthSource(Source):
    """The source of ``service`` and ``node`` alerts."""

    kinds = ("service", "node")

    def __init__(
        self,
        client: Client,
        rules: HealthRules,
        duration: float,
        warn: Callable[[str], None],
    ) -> None:
        super().__init__(duration)
        self._client = client
        self._rules = rules
        self._omissions = OmissionWarnings(warn)
        query = client.queries.checks()
        params = (*query.params, ("filter", 'Status != "passing"'))
        self._checks_query = replace(query, params=params)
        self._checks: object = None
        self._down_nodes: set[str] = set()
        self._nodes: dict[str, tuple[Query, Condition]] = {}
        self._failing: set[str] = set()
        self._services: dict[str, _Service] = {}
        self._forgotten: dict[str, None] = {}
        """The IDs of the subjects that ended by disappearing."""

    async def run(self) -> None:
        """Follow the checks until cancelled."""
        async with Views(
            self._client,
            lambda _: None,
            on_omission=lambda query, kind: self._omissions.note(kind, query.path),
            rules=Rules(stale=self._client.options.stale, rate=2.0, backoff_cap=2.0),
        ) as views:
            while True:
                self.report(self.conditions(views, anyio.current_time()))
                await anyio.sleep(TICK_S)

    def recovery(self, id: str) -> Alert | None:
        """Return the recovery of a subject, which says if it has only disappeared."""
        alert = super().recovery(id)
        if alert and not self._selects(id):
            text = f"{alert.kind} {alert.name} is no longer monitored"
            return replace(alert, summary=text)
        if alert and id in self._forgotten:
            return replace(alert, summary=_ABSENT[alert.kind].format(alert.name))
        return alert

    def conditions(
        self, views: Views, now: float
    ) -> dict[str, Condition | None] | None:
        """Start and stop queries as needed, and return what ``report`` takes."""
        rules, checks = self._rules, views.get(self._checks_query)
        if checks.error or not checks.ready:
            self.error = _describe_error(checks)
            return None
        open_ids = self.tracker.open
        down_nodes = {
            id.removeprefix("node/")
            for id in open_ids
            if id.startswith("node/") and self.tracker.is_critical(id)
        }
        if checks.data is not self._checks or down_nodes != self._down_nodes:
            self._checks, self._down_nodes = checks.data, down_nodes
            failing = failing_checks(checks.data or (), rules.statuses, down_nodes)
            self._failing = {check.service_name for check in failing} - {""}
            self._nodes = {
                name: (self._client.queries.node(name), condition)
                for name, condition in judge_nodes(failing).items()
            }
        conditions: dict[str, Condition | None] = {}
        used: list[View] = [checks]
        names = self._failing | rules.named
        for name, (query, condition) in self._nodes.items():
            used.append(node := views.get(query))
            if node.data and node.data.services:
                names.update(s.service for s in node.data.services.values())
            if not rules.services:
                conditions[f"node/{name}"] = condition
        hidden: list[str] = []
        is_blind = False
        if checks.omission == FILTERED and not checks.data:
            # A token that can read no node would never report a failure.
            used.append(nodes := views.get(self._client.queries.nodes()))
            is_blind = nodes.omission == FILTERED and not nodes.data
        for id in open_ids:
            if id.startswith("node/") and id not in conditions and self._selects(id):
                # The list also omits a node that the token can no longer read.
                query = replace(self._client.queries.checks(), path=f"/v1/health/{id}")
                used.append(view := views.get(query))
                has_checks = any(
                    not check.service_id and not has_left(check)
                    for check in view.data or ()
                )
                if view.error or not view.ready:
                    conditions[id] = None
                elif has_checks:
                    self._forgotten.pop(id, None)
                elif view.omission == FILTERED:
                    hidden.append(id)
                else:
                    self._forget(id)
        if "" in rules.minimums and not rules.services:
            used.append(catalog := views.get(self._client.queries.services()))
            names.update(catalog.data or ())
            names.update(n for n, s in self._services.items() if self._is_kept(s, now))
        for id in open_ids:
            if id.startswith("service/"):
                names.add(id.removeprefix("service/"))
        self._services = {
            name: self._services.get(name)
            or _Service(views.get(self._client.queries.service(name)))
            for name in filter(rules.selects, names)
        }
        named = rules.named
        for name, service in self._services.items():
            used.append(service.view)
            if service.view.error or not service.view.ready:
                conditions[f"service/{name}"] = None
                continue
            self._judge(name, service, now)
            if service.is_hidden and f"service/{name}" in open_ids:
                hidden.append(f"service/{name}")
            elif name not in named and not self._is_kept(service, now):
                self._forget(f"service/{name}")
            elif service.condition.checks or service.condition.problem:
                conditions[f"service/{name}"] = service.condition
        views.keep({view.query for view in used})
        self.error = next((_describe_error(view) for view in used if view.error), "")
        if (hidden or is_blind) and not self.error:
            subject = "all results" if is_blind else hidden[0].replace("/", " ", 1)
            self.error = f"ACLs hide {subject}; grant node:read and service:read"
        return conditions | dict.fromkeys(hidden)

    def _selects(self, id: str) -> bool:
        kind, _, name = id.partition("/")
        rules = self._rules
        return rules.selects(name) if kind == "service" else not rules.services

    def _judge(self, name: str, service: _Service, now: float) -> None:
        entries: list[ServiceEntry] | None = service.view.data
        is_down = self.tracker.is_critical(f"service/{name}")
        if entries is not service.entries or is_down != service.is_down:
            service.entries, service.is_down = entries, is_down
            service.condition = judge_service(
                name, entries or (), self._rules, is_down=is_down
            )
            if entries:
                statuses = (entry.status for entry in entries)
                service.is_in_maintenance = all(s == "maintenance" for s in statuses)
                self._forgotten.pop(f"service/{name}", None)
        service.was_complete |= service.view.omission != FILTERED
        service.absent_since = math.inf if entries else min(service.absent_since, now)

    def _is_kept(self, service: _Service, now: float) -> bool:
        """Return whether a service exists or is still expected to return."""
        limit = self._rules.forget_after or math.inf
        is_retired = service.is_in_maintenance and not service.is_down
        return now - service.absent_since < (0 if is_retired else limit)

    def _forget(self, id: str) -> None:
        self._forgotten[id] = None
        if len(self._forgotten) > _FORGOTTEN_MAX:
            del self._forgotten[next(iter(self._forgotten))]
