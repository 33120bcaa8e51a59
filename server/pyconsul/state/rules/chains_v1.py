"""Version 1 of the discovery chain check that runs when a Raft command is applied.

This module is frozen, because replaying an old log must give the same state.

All services of a chain must use one protocol, which must be HTTP-based if the chain has
a router or splitter, and every referenced subset must exist.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from pyconsul.state.memdb.schema import Table
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import Plain
from pyconsul.types.messages import Row

_HTTP_FAMILY = frozenset(("http", "http2", "grpc"))
_ROUTING = frozenset(("service-resolver", "service-router", "service-splitter"))
_CHECKED_KINDS = _ROUTING | {"proxy-defaults", "service-defaults"}


def check_chains(
    table: Table[ConfigEntry],
    entry: ConfigEntry,
    old: ConfigEntry | None,
    datacenter: str,
) -> None:
    """Validate the discovery chains that include the service of a config entry.

    ``entry`` is the config entry that was just changed in ``table``. Raises
    ``CommandError`` if one of the chains is invalid. ``old`` and ``datacenter`` are
    unused; version 2 of this check needs them.
    """
    if entry.kind not in _CHECKED_KINDS:
        return
    for root in sorted({name for kind, name in table.rows if kind in _ROUTING}):
        chain = _Chain(table.rows, root)
        if entry.kind == "proxy-defaults" or entry.name in chain.services:
            chain.check()


class _Chain:
    """The discovery chain of one service, reduced to what validation needs.

    It collects the services and subsets that the service's config entries route to.
    """

    def __init__(self, rows: Mapping[tuple[str, str], Row], root: str) -> None:
        self.services: dict[str, None] = {}
        self._rows = rows
        self._root = root
        self._needs_http = ("service-router", root) in rows
        self._subsets: list[tuple[str, str]] = []
        self._queue: deque[tuple[str, str, bool]] = deque()
        self._seen: set[tuple[str, str, bool]] = set()
        for route in self._field("service-router", root, "Routes"):
            self._visit(route.get("Destination") or {}, root, may_split=True)
        self._visit({}, root, may_split=True)
        while self._queue:
            service, subset, may_split = self._queue.popleft()
            self.services[service] = None
            if may_split:
                self._split(service, subset)
            else:
                self._resolve(service, subset)

    def check(self) -> None:
        """Raise ``CommandError`` if the chain is invalid."""
        for service, subset in self._subsets:
            if subset not in self._field("service-resolver", service, "Subsets"):
                raise CommandError(
                    f'service "{service}" does not have a subset named "{subset}"'
                )
        wanted = self._protocol(self._root)
        for service in self.services:
            if (found := self._protocol(service)) != wanted:
                raise CommandError(
                    f'discovery chain "{self._root}" uses inconsistent protocols;'
                    f' service "{service}" has "{found}" which is not "{wanted}"'
                )
        if self._needs_http and wanted not in _HTTP_FAMILY:
            raise CommandError(
                f'discovery chain "{self._root}" uses a protocol "{wanted}" that'
                " does not permit advanced routing or splitting behavior"
            )

    def _field(self, kind: str, name: str, field: str) -> Any:
        row = self._rows.get((kind, name))
        return (row.record.fields.get(field) if row is not None else None) or ()

    def _protocol(self, service: str) -> str:
        if own := self._field("service-defaults", service, "Protocol"):
            return own
        shared = self._field("proxy-defaults", "global", "Config")
        protocol = shared.get("protocol") if shared else None
        return protocol if isinstance(protocol, str) and protocol else "tcp"

    def _visit(self, target: Plain, service: str, *, may_split: bool) -> None:
        name, subset = target.get("Service") or service, target.get("ServiceSubset")
        step = (name, subset or "", may_split)
        if step not in self._seen:
            self._seen.add(step)
            self._queue.append(step)

    def _split(self, service: str, subset: str) -> None:
        splits = () if subset else self._field("service-splitter", service, "Splits")
        for split in splits:
            self._needs_http = True
            is_other = (split.get("Service") or service) != service
            self._visit(split, service, may_split=is_other)
        if not splits:
            self._visit({"ServiceSubset": subset}, service, may_split=False)

    def _resolve(self, service: str, subset: str) -> None:
        kind = "service-resolver"
        if redirect := self._field(kind, service, "Redirect"):
            self._visit(redirect, service, may_split=False)
            return
        subset = subset or self._field(kind, service, "DefaultSubset") or ""
        if subset:
            self._subsets.append((service, subset))
        failover = self._field(kind, service, "Failover")
        if failover and (plan := failover.get(subset) or failover.get("*")):
            self._visit(plan, service, may_split=False)
