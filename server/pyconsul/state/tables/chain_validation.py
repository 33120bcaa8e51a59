"""The leader's check that a config entry write keeps the discovery chains valid.

Only what the write can affect is checked: the chain of the entry's service, the chains
that route to that service directly or indirectly, and the config entries that require
those chains to use a certain protocol.

This check runs before the write enters the Raft log, so it can change between releases.
A separate check in ``state/rules/`` runs when the log entry is applied, and that check
must never change.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from pyconsul.mesh.chain import ChainError, CompileRequest, compile_chain
from pyconsul.mesh.entries import HTTP_FAMILY, failover_targets
from pyconsul.mesh.protocols import Protocols
from pyconsul.state.memdb.schema import Table
from pyconsul.state.rules.chains_v2 import affected_names, find_services_routing_to
from pyconsul.types.config_entries import ConfigEntry, entry_key
from pyconsul.types.errors import CommandError

Plain = dict[str, Any]
_INGRESS = "ingress-gateway"
_INTENTIONS = "service-intentions"
_PROXIES = "proxy-defaults"
_ROUTING = frozenset(("service-resolver", "service-router", "service-splitter"))
_VALIDATED_KINDS = _ROUTING | {_INGRESS, _INTENTIONS, _PROXIES, "service-defaults"}
_WILDCARD = "*"
FAILS_OVER_TO_INDEX = "failover targets"
"""The name of the index that finds resolvers by the services in their ``Targets``.

The index of routed services omits those services, because the rules for applying Raft
commands were fixed before ``Targets`` existed.
"""


def failover_services(entry: ConfigEntry) -> set[str]:
    """Return the lowercase names of the services in a resolver's failover targets."""
    is_resolver = entry.kind == "service-resolver"
    failovers: Plain = (is_resolver and entry.fields["Failover"]) or {}
    return {
        target["Service"].lower()
        for failover in failovers.values()
        if failover.get("Targets")
        for target in failover_targets(failover)
        if target["Service"]
    }


def with_failover_callers(table: Table[ConfigEntry], names: Iterable[str]) -> list[str]:
    """Return the service ``names`` plus all services that can fail over to them.

    This includes services that reach them indirectly, through other routes or
    failovers.
    """
    found = {name.lower(): name for name in names}
    todo = [*found]
    while todo:
        for resolver in table.where(FAILS_OVER_TO_INDEX, todo.pop()):
            if resolver.name.lower() in found:
                continue
            for name in find_services_routing_to(table, resolver.name):
                if name.lower() not in found:
                    found[name.lower()] = name
                    todo.append(name.lower())
    return [*found.values()]


def check_change(
    table: Table[ConfigEntry], entry: ConfigEntry, datacenter: str, *, gone: bool
) -> None:
    """Raise ``CommandError`` if writing ``entry`` would make a config entry invalid.

    Discovery chains, ingress gateway listeners and L7 intentions are checked. If
    ``gone`` is true, this function checks the deletion of ``entry`` instead.
    """
    if entry.kind not in _VALIDATED_KINDS:
        return
    protocols = _ChainProtocols(table, datacenter, entry, gone=gone)
    old = table.find((entry.kind, entry.name))
    names = affected_names(table, entry, old, None if gone else entry)
    if entry.kind in ("service-defaults", "service-resolver"):
        names = with_failover_callers(table, names)
    for name in names:
        protocols.validate(name)
        _check_listeners(protocols, name)
        _check_permissions(protocols, name)


class _ChainProtocols:
    """Computes the protocols of discovery chains after a proposed config entry
    write.
    """

    def __init__(
        self,
        table: Table[ConfigEntry],
        datacenter: str,
        proposed: ConfigEntry,
        *,
        gone: bool,
    ) -> None:
        self._table = table
        self._datacenter = datacenter
        self._known: dict[str, str] = {}
        self._proposed_key = entry_key(proposed.kind, proposed.name)
        self._proposed = None if gone else proposed.fields
        self._quick = Protocols(self.fields)

    def validate(self, name: str) -> None:
        """Raise ``CommandError`` if the service's chain is invalid."""
        if not self._quick.of(name) and any(
            self.fields(kind, name) is not None for kind in _ROUTING
        ):
            self.of(name)

    def of(self, service: str) -> str:
        """Return the protocol of a service's discovery chain.

        Raises ``CommandError`` if the chain is invalid.
        """
        if service not in self._known and (quick := self._quick.of(service)):
            self._known[service] = quick
        if service not in self._known:
            request = CompileRequest(service=service, datacenter=self._datacenter)
            try:
                chain = compile_chain(self.fields, request).compiled
            except ChainError as error:
                raise CommandError(str(error)) from None
            self._known[service] = chain.protocol
        return self._known[service]

    def fields(self, kind: str, name: str) -> Plain | None:
        """Return a config entry's fields, taking the proposed change into account."""
        key = entry_key(kind, name)
        if key == self._proposed_key:
            return self._proposed
        rows = self._table.rows
        row = rows.get((kind, name)) or rows.get(key)
        return None if row is None else row.record.fields


def _check_listeners(protocols: _ChainProtocols, gateway: str) -> None:
    for listener, service in _exposed(protocols.fields(_INGRESS, gateway)):
        name, wanted = service["Name"], listener["Protocol"]
        if name != _WILDCARD and (found := protocols.of(name)) != wanted:
            raise CommandError(
                f'service "{name}" has protocol "{found}", which does not match'
                f' defined listener protocol "{wanted}"'
            )


def _exposed(gateway: Plain | None) -> Iterator[tuple[Plain, Plain]]:
    for listener in (gateway or {}).get("Listeners") or ():
        for service in listener["Services"] or ():
            yield listener, service


def _check_permissions(protocols: _ChainProtocols, name: str) -> None:
    """Raise ``CommandError`` if a non-HTTP service has L7 intention permissions."""
    intentions = protocols.fields(_INTENTIONS, name)
    if intentions is None or name == _WILDCARD:
        return
    sources: list[Plain] = intentions.get("Sources") or []
    if any(source.get("Permissions") for source in sources):
        found = protocols.of(name)
        if found not in HTTP_FAMILY:
            raise CommandError(
                f'service "{name}" has protocol "{found}", which is'
                " incompatible with L7 intentions permissions"
            )
