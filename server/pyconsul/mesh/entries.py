"""Config entry lookups that record which entries a result depends on."""

from __future__ import annotations

from typing import cast

from pyconsul.entry_kinds.base import Entry, Find
from pyconsul.entry_kinds.proxies import EnvoyExtension, Prioritization
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.mesh.chain_records import LAMBDA
from pyconsul.types.catalog_keys import ScopedName

TCP = "tcp"
Seen = dict[tuple[type[Entry], str], Entry | None]
"""The result of each config entry lookup, by kind and name."""


class Entries:
    """Looks up config entries and records each lookup in the ``seen`` attribute.

    Lookups that find no entry are also recorded.
    """

    __slots__ = ("_find", "_inherits", "seen")

    def __init__(self, find: Find) -> None:
        self._find = find
        self._inherits = True
        self.seen: Seen = {}

    def find[E: Entry](self, kind: type[E], name: str) -> E | None:
        """Return a config entry, or ``None``, and record the lookup."""
        key = (kind, name)
        if key in self.seen:
            return cast("E | None", self.seen[key])
        entry = self.seen[key] = self._find(kind, name)
        return entry

    def of[E: Entry](self, kind: type[E], service: ScopedName) -> E | None:
        """Return a service's config entry. Entries configure only local services."""
        return None if service.scope.peer else self.find(kind, service.name)

    def protocol(self, service: ScopedName) -> str:
        """Return a service's protocol.

        It comes from the service's ``service-defaults`` entry or, if it is not set
        there, from ``proxy-defaults``. The default is ``tcp``.
        """
        own = self.of(ServiceDefaults, service)
        if own and own.protocol:
            return own.protocol
        shared = self.find(ProxyDefaults, ProxyDefaults.FIXED_NAME)
        return (shared and self._inherits and shared.default_protocol) or TCP

    def ignore_unvalidated_protocol(self) -> bool:
        """Inherit TCP if the log rules do not see the default; return whether so."""
        shared = self.find(ProxyDefaults, ProxyDefaults.FIXED_NAME)
        if shared and shared.default_protocol:
            self._inherits = "protocol" in (shared.config or {})
        return not self._inherits

    def prioritization(self, own: Prioritization | None) -> Prioritization | None:
        """Return a resolver's ``PrioritizeByLocality`` or the default, if it is on."""
        if not (own and own.mode):
            shared = self.find(ProxyDefaults, ProxyDefaults.FIXED_NAME)
            own = shared and shared.prioritize_by_locality
        return own if own and own.mode == "failover" else None

    def envoy_extensions(self, service: str) -> list[EnvoyExtension]:
        """Return the extensions of ``proxy-defaults``, followed by a service's own."""
        own = self.find(ServiceDefaults, service)
        shared = self.find(ProxyDefaults, ProxyDefaults.FIXED_NAME)
        inherited = (shared and shared.envoy_extensions) or ()
        # A restored entry must not send every service's requests to one function.
        extensions = [item for item in inherited if item.name != LAMBDA]
        return extensions + ((own and own.envoy_extensions) or [])

    def is_dialed_directly(self, service: ScopedName) -> bool:
        """Return whether a config entry sets ``DialedDirectly`` for a service."""
        own = self.of(ServiceDefaults, service)
        shared = self.find(ProxyDefaults, ProxyDefaults.FIXED_NAME)
        return any(e and e.transparent_proxy.dialed_directly for e in (own, shared))

    def gateway_mode(self, service: ScopedName) -> str:
        """Return the mesh gateway mode for a service, or ``""`` if it is not set."""
        own = self.of(ServiceDefaults, service)
        if own and own.mesh_gateway.mode:
            return own.mesh_gateway.mode
        shared = self.find(ProxyDefaults, ProxyDefaults.FIXED_NAME)
        return shared.mesh_gateway.mode if shared else ""
