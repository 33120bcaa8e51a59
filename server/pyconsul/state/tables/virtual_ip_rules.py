"""Consul's rules for assigning and freeing virtual IPs while the log is applied.

No Raft command of Consul contains an address, so servers of both kinds agree only if
they follow the same rules. See ``docs/design/log-rules.md``.

Unlike the leader's allocator, they also give an address to ``service-intentions``
entries, tag terminating gateways with ``consul-virtual:NAME``, reuse freed addresses,
and do not skip the addresses that users chose.
"""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.entry_kinds.service_intentions import ServiceIntentions
from pyconsul.entry_kinds.terminating_gateway import TerminatingGateway
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_rows import Instance
from pyconsul.state.tables.config_entries import ConfigEntryTable
from pyconsul.state.tables.virtual_ips import (
    ADDRESSED_KINDS,
    GATEWAYS_KEY,
    VirtualIPTable,
    mesh_name,
)
from pyconsul.types.catalog_keys import LOCAL, ServiceKey, name_of, service_key
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.records import NodeService, ServiceAddress
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL, LINKED_VIRTUAL

_GATEWAY = TerminatingGateway.KIND
_SERVICE_KINDS = {*ADDRESSED_KINDS, ServiceIntentions.KIND} - {_GATEWAY}


def _linked_names(gateway: ConfigEntry) -> list[str]:
    """Return a gateway's services. Consul also gives the name ``*`` an address."""
    return [link.name for link in TerminatingGateway.of(gateway).services or ()]


class VirtualIPRules:
    """Updates the virtual IPs when the catalog or a config entry changes."""

    def __init__(
        self,
        table: VirtualIPTable,
        catalog: Catalog,
        config: ConfigEntryTable,
    ) -> None:
        self._table = table
        self._catalog = catalog
        self._config = config

    def _covers_gateways(self) -> bool:
        return self._table.follows_consul and bool(self._table.setting(GATEWAYS_KEY))

    def on_register(
        self, index: int, catalog: Catalog, service: NodeService
    ) -> NodeService:
        """Assign the addresses that an instance needs, and return it with its tags."""
        if not self._table.follows_consul:
            return service
        tags: dict[str, ServiceAddress] = {}
        name = mesh_name(service)
        if name and (address := self._table.assign(index, name, catalog.scope)):
            tags[ASSIGNED_VIRTUAL] = ServiceAddress(address=address, port=service.port)
        is_gateway = service.kind == _GATEWAY and catalog is self._catalog
        if is_gateway and (catalog.journal.as_consul or not name):
            entry = self._config.find((_GATEWAY, service.service))
            if entry is not None and self._covers_gateways():
                tags |= self._gateway_tags(index, entry)
        if not tags:
            return service
        return replace(
            service, tagged_addresses=(service.tagged_addresses or {}) | tags
        )

    def on_last_instance_removed(
        self, index: int, catalog: Catalog, service: ServiceKey
    ) -> None:
        """Free the address of a service that was deregistered, if nothing uses it."""
        if self._table.follows_consul:
            self._free(index, catalog, service)

    def on_entry_written(
        self, index: int, entry: ConfigEntry, old: ConfigEntry | None
    ) -> None:
        """Assign addresses to the services of a config entry."""
        if entry.kind == _GATEWAY and self._covers_gateways():
            self._update_gateway(index, entry, old)
        elif self._has_address(entry):
            self._table.assign(index, entry.name, LOCAL)

    def on_entry_deleted(self, index: int, entry: ConfigEntry) -> None:
        """Free the address of a deleted entry's service, if nothing else uses it."""
        if self._has_address(entry):
            self._free(index, self._catalog, service_key(entry.name))

    def _has_address(self, entry: ConfigEntry) -> bool:
        if entry.kind == ServiceIntentions.KIND and "*" in entry.name:
            return False
        return entry.kind in _SERVICE_KINDS and self._table.follows_consul

    def _gateway_tags(
        self, index: int, entry: ConfigEntry
    ) -> dict[str, ServiceAddress]:
        return {
            LINKED_VIRTUAL + name: ServiceAddress(address=address)
            for name in _linked_names(entry)
            if (address := self._table.assign(index, name, LOCAL))
        }

    def _update_gateway(
        self, index: int, entry: ConfigEntry, old: ConfigEntry | None
    ) -> None:
        catalog, services = self._catalog, entry.fields["Services"]
        if catalog.journal.as_consul and old and old.fields["Services"] == services:
            return
        linked = self._gateway_tags(index, entry)
        instances = self._gateway_instances(entry.name)
        # The gateway's own instances count as Connect instances of its old services.
        for name in _linked_names(old) if old is not None and not instances else ():
            if service_key(name) not in catalog.connect:
                self._free(index, catalog, service_key(name))
        for instance in instances:
            service = instance.registered
            tags = service.tagged_addresses or {}
            kept = {
                tag: address
                for tag, address in tags.items()
                if not tag.startswith(LINKED_VIRTUAL)
            }
            # Consul also sees a change if it replaces nil with an empty map.
            if catalog.journal.as_consul or kept | linked != tags:
                tagged = replace(service, tagged_addresses=kept | linked)
                catalog.set_service(index, instance.node_entry.node.node, tagged)

    def _gateway_instances(self, name: str) -> list[Instance]:
        group = self._catalog.groups.get(service_key(name))
        instances = group.members.values() if group else ()
        any_kind = self._catalog.journal.as_consul
        return [one for one in instances if any_kind or one.svc.kind == _GATEWAY]

    def _free(self, index: int, catalog: Catalog, service: ServiceKey) -> None:
        if self._table.find(service) is None or service in catalog.groups:
            return
        # Local config entries also keep the address of a peer's service of that name.
        name = name_of(service)
        if any(self._config.row(kind, name) for kind in _SERVICE_KINDS):
            return
        if not (
            self._covers_gateways()
            and self._config.gateway_keeps_address(service_key(name))
        ):
            self._table.free(index, service)
