"""The config entry changes that Consul rejects while it applies them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property, partial

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.state.memdb.schema import Table
from pyconsul.state.rules.consul.chains import (
    DEFAULTS,
    HTTP_FAMILY,
    PROXIES,
    RESOLVER,
    ROUTER,
    SPLITTER,
    Chain,
    onward_services,
)
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import Plain

REFERS_TO_INDEX = "references"
"""The name of the index of ``referenced_services``."""
_EXPORTS, _INGRESS = "exported-services", "ingress-gateway"
_INTENTIONS, _JWT = "service-intentions", "jwt-provider"
_ROUTING = (ROUTER, SPLITTER, RESOLVER)
_CHECKED_LIKE_DEFAULTS = (
    *("terminating-gateway", "api-gateway", "bound-api-gateway", "http-route"),
    *("tcp-route", _JWT, "inline-certificate", "file-system-certificate"),
)
"""No chain reads these kinds, but Consul checks their names as services (observed)."""


def referenced_services(entry: ConfigEntry) -> set[str]:
    """Return the case-sensitive names whose changes revalidate an entry."""
    if entry.kind == _INGRESS:
        return {name for name, _ in _listened(entry.fields)}
    if entry.kind in _ROUTING:
        return onward_services(entry.kind, entry.fields)
    return set()


class Entries:
    """The config entries of a table as Consul sees them while one of them changes.

    ``is_strict`` adds the checks that 0.4 lacks, which its logs must not get.
    """

    def __init__(
        self, table: Table[ConfigEntry], datacenter: str, *, is_strict: bool = False
    ) -> None:
        self._table, self._is_strict = table, is_strict
        self._compile = partial(Chain, datacenter=datacenter, is_strict=is_strict)
        self._changed: dict[tuple[str, str], Plain] = {}
        self._chains: dict[str, Chain] = {}

    def find(self, kind: str, name: str) -> Plain:
        """Return the fields of an entry, or an empty dict."""
        # Under another spelling, Consul finds the old version of a changed entry.
        if (changed := self._changed.get((kind, name))) is not None:
            return changed
        return self._find_stored(kind, name)

    def _find_stored(self, kind: str, name: str) -> Plain:
        entry = self._table.find((kind, name))
        return entry.fields if entry else {}

    def check_change(self, entry: ConfigEntry, *, gone: bool) -> None:
        """Raise ``CommandError`` if Consul rejects a write or deletion.

        The table must not have the change yet. Call this once for each ``Entries``.
        """
        kind, name = entry.kind, entry.name
        old = self._table.find((kind, name))
        if gone and old is None:
            return
        self._changed = {(kind, name): {} if gone else entry.fields}
        if kind == _JWT and gone:
            self._check_unused_provider(name)
        if kind in (DEFAULTS, PROXIES) and not gone:
            self._check_permissive(entry.fields, old.fields if old else {})
        if kind == _INTENTIONS and not gone:
            self._check_providers(entry.fields)
        if kind == PROXIES:
            for other in self._table.all():
                self.check(other)
        elif kind in (DEFAULTS, *_ROUTING) or (
            self._is_strict and kind in _CHECKED_LIKE_DEFAULTS
        ):
            self._check_chain(name)
            for other in self._table.all():
                if other.kind == _INTENTIONS:  # Also those of unrelated services.
                    self.check(other)
            for other in self._table.where(REFERS_TO_INDEX, name):
                self.check(other)
        elif not gone:
            self.check(entry, is_written=True)

    def check(self, entry: ConfigEntry, *, is_written: bool = False) -> None:
        """Raise ``CommandError`` if the chains that an entry uses do not suit it.

        A stored ``tcp`` listener accepts any service that has no router or splitter.
        """
        fields = entry.fields
        if entry.kind in _ROUTING:
            self._check_chain(entry.name)
        elif entry.kind == _EXPORTS:
            for service in maps_in(fields.get("Services")):
                names = [str(service.get("Name"))]
                if names == ["*"]:
                    names = [e.name for e in self._table.all() if e.kind in _ROUTING]
                for name in names:
                    self._check_chain(name)
        elif entry.kind == _INGRESS:
            for service, protocol in _listened(fields):
                chain = self._check_chain(service)
                is_exempt = protocol == "tcp" and not (is_written or chain.is_routed)
                if chain.protocol != protocol and not is_exempt:
                    raise CommandError(
                        f'service "{service}" has protocol "{chain.protocol}", which '
                        f'does not match defined listener protocol "{protocol}"'
                        + chain.hint
                    )
        elif entry.kind == _INTENTIONS and any(_permissions(fields)):
            chain = self._check_chain(entry.name)
            if chain.protocol not in HTTP_FAMILY:
                raise CommandError(
                    f'service "{entry.name}" has protocol "{chain.protocol}", which '
                    "is incompatible with L7 intentions permissions" + chain.hint
                )
        elif entry.kind == _INTENTIONS and self._has_routing(entry.name):
            self._check_chain(entry.name)

    def _has_routing(self, service: str) -> bool:
        """Return whether a service has any entry that can make its chain invalid."""
        return any(self.find(kind, service) for kind in _ROUTING)

    def _check_chain(self, service: str) -> Chain:
        if service not in self._chains:
            chain = self._chains[service] = self._compile(self.find, service)
            if not self._exported.isdisjoint((service, "*")):
                for resolver in chain.resolvers.values():
                    _check_export(service, resolver)
                self._check_new_targets(service, chain)
        return self._chains[service]

    def _check_new_targets(self, service: str, chain: Chain) -> None:
        """Keep an exported TCP service's destinations, whose names peers verify."""
        if chain.protocol in HTTP_FAMILY:
            return
        stored = self._compile(self._find_stored, service)
        if new := chain.services - stored.services:
            raise CommandError(
                f'peer exported service "{service}" uses protocol "{chain.protocol}" '
                f'and cannot introduce new discovery chain targets like "{min(new)}"'
                + chain.hint
            )

    @cached_property
    def _exported(self) -> set[str]:
        """The services that are exported to a peer, rather than to a partition."""
        services = maps_in(self.find(_EXPORTS, "default").get("Services"))
        return {
            str(service.get("Name"))
            for service in services
            for consumer in maps_in(service.get("Consumers"))
            if consumer.get("Peer") or consumer.get("SamenessGroup")
        }

    def _check_permissive(self, new: Plain, old: Plain) -> None:
        is_enabled = (
            new.get("MutualTLSMode") == "permissive" != old.get("MutualTLSMode")
        )
        mesh = self.find("mesh", "mesh")
        if is_enabled and not mesh.get("AllowEnablingPermissiveMutualTLS"):
            raise CommandError("the mesh entry does not allow permissive mutual TLS")

    def _check_providers(self, intentions: Plain) -> None:
        for name in _providers(intentions):
            if self.find(_JWT, name).get("Name") != name:
                raise CommandError(f'jwt-provider "{name}" does not exist')

    def _check_unused_provider(self, name: str) -> None:
        for other in self._table.all():
            if other.kind == _INTENTIONS and name in _providers(other.fields):
                raise CommandError(f'an intention uses jwt-provider "{name}"')


def _check_export(service: str, resolver: Plain) -> None:
    redirect = as_map(resolver.get("Redirect"))
    plans = [*map(as_map, as_map(resolver.get("Failover")).values())]
    targets = [target for plan in plans for target in maps_in(plan.get("Targets"))]
    if redirect.get("Peer"):
        problem = "cross-peer resolver redirect"
    elif redirect.get("Datacenter"):
        problem = "cross-datacenter resolver redirect"
    elif any(to.get("Datacenters") or to.get("Datacenter") for to in plans + targets):
        problem = "cross-datacenter failover"
    else:
        return
    raise CommandError(f'peer exported service "{service}" contains {problem}')


def _listened(gateway: Plain) -> Iterator[tuple[str, str]]:
    """Yield each named service of an ingress gateway with its listener's protocol."""
    for listener in maps_in(gateway.get("Listeners")):
        for service in maps_in(listener.get("Services")):
            if service["Name"] != "*":
                yield service["Name"], listener["Protocol"]


def _permissions(intentions: Plain) -> Iterator[Plain]:
    for source in maps_in(intentions.get("Sources")):
        yield from maps_in(source.get("Permissions"))


def _providers(intentions: Plain) -> list[str]:
    return [
        str(provider.get("Name"))
        for part in (intentions, *_permissions(intentions))
        for provider in maps_in(as_map(part.get("JWT")).get("Providers"))
    ]
