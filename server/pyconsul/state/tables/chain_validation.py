"""The leader's check that a config entry write keeps the discovery chains valid.

Only what the write can affect is checked: the chain of the entry's service, the chains
that route to that service directly or indirectly, and the config entries that require
those chains to use a certain protocol.

This check runs before the write enters the Raft log, so it can change between releases.
A separate check in ``state/rules/`` runs when the log entry is applied, and that check
must never change.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul.entry_kinds.base import Entry, Role
from pyconsul.entry_kinds.exported_services import ExportedServices
from pyconsul.entry_kinds.registry import KINDS, kinds_with
from pyconsul.entry_kinds.sameness_group import SamenessGroup, referenced_groups
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_resolver import (
    ServiceResolver,
)
from pyconsul.mesh.chain import ChainError, CompileRequest, compile_chain
from pyconsul.mesh.chain_records import CompiledDiscoveryChain
from pyconsul.mesh.protocols import Protocols
from pyconsul.state.memdb.schema import Table
from pyconsul.state.rules.chains_v2 import affected_names, find_services_routing_to
from pyconsul.types.catalog_keys import ServiceKey, service_key
from pyconsul.types.config_entries import ConfigEntry, entry_key
from pyconsul.types.errors import CommandError

_ROUTING = [KINDS[kind] for kind in kinds_with(Role.ROUTING)]
_CHECKING_PROTOCOLS = [KINDS[kind] for kind in kinds_with(Role.CHECKS_PROTOCOLS)]
_VALIDATED_KINDS = kinds_with(Role.CHAIN_INPUT | Role.CHECKS_PROTOCOLS)
FAILS_OVER_TO_INDEX = "failover targets"
"""The name of the index that finds resolvers by the services in their ``Targets``.

The index of routed services omits those services, because the rules for applying Raft
commands were fixed before ``Targets`` existed.
"""


def failover_services(entry: ConfigEntry) -> set[ServiceKey]:
    """Return the keys of the services in a resolver's failover targets."""
    if entry.kind != ServiceResolver.KIND:
        return set()
    return {
        service_key(target.service)
        for failover in (ServiceResolver.of(entry).failover or {}).values()
        if failover.targets
        for target in failover.supported_targets()
        if target.service and not target.peer
    }


def with_failover_callers(table: Table[ConfigEntry], names: Iterable[str]) -> list[str]:
    """Return the service ``names`` plus all services that can fail over to them.

    This includes services that reach them indirectly, through other routes or
    failovers.
    """
    services = {service_key(name): name for name in names}
    todo = [*services]
    while todo:
        for resolver in table.where(FAILS_OVER_TO_INDEX, todo.pop()):
            if service_key(resolver.name) in services:
                continue
            for name in find_services_routing_to(table, resolver.name):
                if service_key(name) not in services:
                    services[service_key(name)] = name
                    todo.append(service_key(name))
    return [*services.values()]


def check_change(
    table: Table[ConfigEntry], entry: ConfigEntry, datacenter: str, *, gone: bool
) -> None:
    """Raise ``CommandError`` if writing ``entry`` would make a config entry invalid.

    Discovery chains, ingress gateway listeners and L7 intentions are checked. If
    ``gone`` is true, this function checks the deletion of ``entry`` instead.
    """
    if entry.kind not in (*_VALIDATED_KINDS, ExportedServices.KIND, SamenessGroup.KIND):
        return
    old = table.find((entry.kind, entry.name))
    if not gone:
        _check_new_references(table, entry, old)
    protocols = _ChainProtocols(table, datacenter, entry, gone=gone)
    exports = protocols.find(ExportedServices, ExportedServices.NAME)
    exported = {service_key(item.name) for item in (exports and exports.services) or ()}
    if entry.kind == ExportedServices.KIND:
        for name in sorted(exported):
            protocols.check_exported(name)
        return
    if entry.kind == SamenessGroup.KIND:
        names = _check_group(table, entry, gone=gone)
    else:
        names = affected_names(table, entry, old, None if gone else entry)
    if entry.kind in (ServiceDefaults.KIND, ServiceResolver.KIND, SamenessGroup.KIND):
        names = with_failover_callers(table, names)
    for name in names:
        protocols.validate(name)
        if service_key(name) in exported:
            protocols.check_exported(name)
        for kind in _CHECKING_PROTOCOLS:
            if dependent := protocols.find(kind, name):
                dependent.check_protocols(protocols.of)


def _check_new_references(
    table: Table[ConfigEntry], entry: ConfigEntry, old: ConfigEntry | None
) -> None:
    """Reject a missing sameness group, because a denial for it would have no effect."""
    known: set[str] = referenced_groups(old) if old else set()
    for name in sorted(referenced_groups(entry) - known):
        if table.find((SamenessGroup.KIND, name)) is None:
            raise CommandError(f'sameness group "{name}" does not exist')


def _check_group(
    table: Table[ConfigEntry], entry: ConfigEntry, *, gone: bool
) -> list[str]:
    """Check a change of a sameness group; return the services that route through it."""
    key, names = entry.name.lower(), list[str]()
    for row in table.rows.values():
        other: ConfigEntry = row.record
        if other.kind == SamenessGroup.KIND:
            if not gone and other.name.lower() != key:
                SamenessGroup.of(entry).check_alongside(SamenessGroup.of(other))
        elif key in referenced_groups(other):
            if gone and table.find((entry.kind, key)):
                raise CommandError(
                    f'sameness group "{entry.name}" is used by the {other.kind} entry '
                    f'"{other.name}"'
                )
            # A failover to peers cannot make a chain invalid.
            if not gone and other.fields.get("Redirect"):
                names += find_services_routing_to(table, other.name)
    return names


class _ChainProtocols:
    """Computes the protocols of discovery chains after a proposed write."""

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
        self._proposed = None if gone else proposed
        self._quick = Protocols(self.find)

    def validate(self, name: str) -> None:
        """Raise ``CommandError`` if the service's chain is invalid."""
        if not self._quick.of(name) and any(
            self.find(kind, name) is not None for kind in _ROUTING
        ):
            self.of(name)

    def of(self, service: str) -> str:
        """Return the protocol of a service's discovery chain.

        Raises ``CommandError`` if the chain is invalid.
        """
        if service not in self._known and (quick := self._quick.of(service)):
            self._known[service] = quick
        if service not in self._known:
            self._known[service] = self._compile(service).protocol
        return self._known[service]

    def check_exported(self, service: str) -> None:
        """Raise ``CommandError`` if a chain would send a peer to a third cluster."""
        if all(self.find(kind, service) is None for kind in _ROUTING):
            return
        chain = self._compile(service)
        targets, here = chain.targets or {}, self._datacenter
        for node in (chain.nodes or {}).values():
            if (resolver := node.resolver) is None:
                continue
            others = (resolver.failover and resolver.failover.targets) or ()
            if targets[resolver.target].peer:
                problem = "cross-peer resolver redirect"
            elif targets[resolver.target].datacenter != here:
                problem = "cross-datacenter resolver redirect"
            elif any(targets[other].datacenter not in ("", here) for other in others):
                problem = "cross-datacenter failover"
            else:
                continue
            raise CommandError(f'peer exported service "{service}" contains {problem}')

    def _compile(self, service: str) -> CompiledDiscoveryChain:
        request = CompileRequest(
            service=service, datacenter=self._datacenter, partition="default"
        )
        try:
            return compile_chain(self.find, request).compiled
        except ChainError as error:
            raise CommandError(str(error)) from None

    def find[E: Entry](self, kind: type[E], name: str) -> E | None:
        """Return a config entry, taking the proposed change into account."""
        key = entry_key(kind.KIND, name)
        if key == self._proposed_key:
            return self._proposed and kind.of(self._proposed)
        rows = self._table.rows
        row = rows.get((kind.KIND, name)) or rows.get(key)
        return None if row is None else kind.of(row.record)
