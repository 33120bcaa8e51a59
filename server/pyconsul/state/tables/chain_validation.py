"""Validate that discovery chains remain consistent after a config entry changes.

Only affected entries are checked: the service's own chain, the chains that route to it
directly or indirectly, and the entries that require those chains to use a protocol.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from pyconsul.mesh.chain import (
    ChainError,
    CompileRequest,
    StrictChainError,
    compile_chain,
)
from pyconsul.mesh.entries import HTTP_FAMILY, TCP
from pyconsul.mesh.protocols import Protocols
from pyconsul.state.memdb.schema import Table
from pyconsul.types.config_entries import ConfigEntry, entry_key
from pyconsul.types.errors import CommandError

Plain = dict[str, Any]
ROUTES_TO_INDEX = "mentions"
"""The secondary index of config entries by the services that they route to."""
_INGRESS = "ingress-gateway"
_INTENTIONS = "service-intentions"
_PROXIES = "proxy-defaults"
_ROUTING = frozenset(("service-resolver", "service-router", "service-splitter"))
_VALIDATED_KINDS = _ROUTING | {_INGRESS, _INTENTIONS, _PROXIES, "service-defaults"}
_WILDCARD = "*"


def routed_services(entry: ConfigEntry) -> Iterable[str]:
    """Return the lowercase names of the services that a config entry routes to."""
    fields: Plain = entry.fields
    found: set[str] = set()
    if entry.kind == _INGRESS:
        found = {service["Name"] for _, service in _exposed(fields)}
    elif entry.kind == "service-router":
        routes: list[Plain] = fields["Routes"] or []
        found = {
            route["Destination"]["Service"] for route in routes if route["Destination"]
        }
    elif entry.kind == "service-splitter":
        found = {split["Service"] for split in fields["Splits"] or ()}
    elif entry.kind == "service-resolver":
        onward: list[Plain] = [*(fields["Failover"] or {}).values()]
        onward.append(fields["Redirect"] or {"Service": ""})
        found = {one["Service"] for one in onward}
    return sorted({name.lower() for name in found if name})


def check_chains(
    table: Table[ConfigEntry],
    entry: ConfigEntry,
    old: ConfigEntry | None,
    datacenter: str,
) -> None:
    """Raise ``CommandError`` if a write being applied has broken a discovery chain.

    ``old`` is the replaced or deleted entry. This check must always accept everything
    that earlier versions accepted, because their Raft logs are replayed.
    """
    if entry.kind not in _VALIDATED_KINDS:
        return
    protocols = _ChainProtocols(table, datacenter)
    if entry.kind == _INTENTIONS:
        _check_permissions(protocols, entry.name)
        return
    new = table.find((entry.kind, entry.name))
    for name in _affected_names(table, entry, old, new):
        protocols.validate(name)


def check_change(
    table: Table[ConfigEntry], entry: ConfigEntry, datacenter: str, *, gone: bool
) -> None:
    """Raise ``CommandError`` if a write would break a chain, listener or intention.

    The leader runs this stricter check before it proposes the write.
    """
    if entry.kind not in _VALIDATED_KINDS:
        return
    protocols = _ChainProtocols(table, datacenter, entry, gone=gone)
    old = table.find((entry.kind, entry.name))
    for name in _affected_names(table, entry, old, None if gone else entry):
        protocols.validate(name)
        _check_listeners(protocols, name)
        _check_permissions(protocols, name)


def _affected_names(
    table: Table[ConfigEntry],
    entry: ConfigEntry,
    old: ConfigEntry | None,
    new: ConfigEntry | None,
) -> Iterable[str]:
    """Return the names whose config entries the change may have invalidated.

    Thousands of services can route to one service, so they are included only if the
    change can affect them.
    """
    kind, name = entry.kind, entry.name
    if kind in (_INGRESS, _INTENTIONS):
        return (name,)
    if kind == _PROXIES:
        if _shared_protocol(old) == _shared_protocol(new):
            return ()
        return sorted({one.name for one in table.all()})
    if kind == "service-defaults":
        shared = table.find((_PROXIES, "global"))
        if _chain_settings(old, shared) == _chain_settings(new, shared):
            return ()
    # A router affects only requests that start at its service.
    elif kind == "service-router":
        found = table.where(ROUTES_TO_INDEX, name.lower())
        return (name, *(one.name for one in found if one.kind == _INGRESS))
    elif kind == "service-resolver" and _same_routing(old, new):
        return (name,)
    return find_services_routing_to(table, name)


def _shared_protocol(proxies: ConfigEntry | None) -> Any:
    config: Plain = (proxies and proxies.fields.get("Config")) or {}
    return config.get("protocol") or TCP


def _chain_settings(defaults: ConfigEntry | None, shared: ConfigEntry | None) -> Any:
    """Return the protocol and external SNI that chains use from a service's
    defaults.
    """
    fields: Plain = defaults.fields if defaults else {}
    protocol = fields.get("Protocol") or _shared_protocol(shared)
    return protocol, fields.get("ExternalSNI") or ""


def _same_routing(old: ConfigEntry | None, new: ConfigEntry | None) -> bool:
    """Return whether a resolver keeps its redirect, failover and existing subsets."""
    before: Plain = old.fields if old else {}
    after: Plain = new.fields if new else {}
    return (
        all(
            (before.get(name) or None) == (after.get(name) or None)
            for name in ("Redirect", "Failover")
        )
        and (before.get("Subsets") or {}).keys() <= (after.get("Subsets") or {}).keys()
    )


def find_services_routing_to(table: Table[ConfigEntry], name: str) -> Iterable[str]:
    """Return a service, followed by all services that route to it transitively."""
    found = {name.lower(): name}
    todo = [*found]
    while todo:
        for entry in table.where(ROUTES_TO_INDEX, todo.pop()):
            key = entry.name.lower()
            if key not in found:
                found[key] = entry.name
                if entry.kind != _INGRESS:
                    todo.append(key)
    return found.values()


class _ChainProtocols:
    """Finds the protocol of each service's chain, compiling it once if necessary.

    With a ``proposed`` entry, the chains are evaluated as if it were written, and they
    must be fully valid.
    """

    def __init__(
        self,
        table: Table[ConfigEntry],
        datacenter: str,
        proposed: ConfigEntry | None = None,
        *,
        gone: bool = False,
    ) -> None:
        self._table = table
        self._datacenter = datacenter
        self._known: dict[str, str] = {}
        self._proposed: dict[tuple[str, str], Plain | None] = {}
        if proposed is not None:
            key = entry_key(proposed.kind, proposed.name)
            self._proposed[key] = None if gone else proposed.fields
        self._quick = Protocols(self.fields if self._proposed else self._stored)

    def validate(self, name: str) -> None:
        """Raise ``CommandError`` if the service's config entries form an invalid
        chain.
        """
        if not self._quick.of(name) and any(
            self.fields(kind, name) is not None for kind in _ROUTING
        ):
            self.of(name)

    def of(self, service: str) -> str:
        """Return a chain's protocol, or ``""`` if only the strict checks reject it.

        Raises ``CommandError`` if the chain cannot be compiled.
        """
        if service not in self._known and (quick := self._quick.of(service)):
            self._known[service] = quick
        if service not in self._known:
            request = CompileRequest(service=service, datacenter=self._datacenter)
            try:
                chain = compile_chain(self.fields, request).compiled
                self._known[service] = chain.protocol
            except ChainError as error:
                if self._proposed or not isinstance(error, StrictChainError):
                    raise CommandError(str(error)) from None
                self._known[service] = ""
        return self._known[service]

    def _stored(self, kind: str, name: str) -> Plain | None:
        row = self._table.rows.get(entry_key(kind, name))
        return None if row is None else row.record.fields

    def fields(self, kind: str, name: str) -> Plain | None:
        """Return a config entry's fields, taking the proposed change into account."""
        key = entry_key(kind, name)
        if key in self._proposed:
            return self._proposed[key]
        return self._stored(kind, name)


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
        if found and found not in HTTP_FAMILY:
            raise CommandError(
                f'service "{name}" has protocol "{found}", which is'
                " incompatible with L7 intentions permissions"
            )
