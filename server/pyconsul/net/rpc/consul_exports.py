"""Read the exported services from a Consul server without its gRPC method.

That method names no datacenter, and a Consul follower forwards it without its token
(observed).
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable
from typing import Any

from msgspec.structs import fields, replace

from pyconsul.entry_kinds.exported_services import WILDCARD, ExportedServices
from pyconsul.lib.futures import then
from pyconsul.types.config_entries import ConfigEntryQuery
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import DCSpecificRequest, QueryOptions, Reply
from pyconsul.types.peering.calls import Consumers, PeeringQuery, ResolvedExport

EXPORTED_SERVICES = "Peering.ExportedServices"


def read_consul_exports(
    send: Callable[[str, Any], Future[Reply]], args: PeeringQuery
) -> Future[Reply]:
    """Return the reply to ``EXPORTED_SERVICES``, using methods that Consul has."""
    options = {field.name: getattr(args, field.name) for field in fields(QueryOptions)}
    if peer := args.name.lower():
        of_peer = DCSpecificRequest(peer_name=peer, **options)
        return then(
            send("Internal.ExportedServicesForPeer", of_peer),
            lambda reply: _resolved(reply, {one.name: {peer} for one in reply.value}),
        )
    query = ConfigEntryQuery(
        kind=ExportedServices.KIND, name=ExportedServices.NAME, **options
    )
    return then(
        send("ConfigEntry.Get", query),
        lambda reply: _resolved(reply, _configured(reply, args.datacenter)),
    )


def _configured(reply: Reply, datacenter: str) -> dict[str, set[str]]:
    """Return the peers of each service in an entry that needs no other data."""
    services = reply.value and ExportedServices.of(reply.value.record).services
    peers: dict[str, set[str]] = {}
    for service in services or ():
        for consumer in service.consumers or ():
            if service.name == WILDCARD or not consumer.peer:
                raise ConsulError(
                    "a Consul server cannot list another datacenter's exports of a "
                    "wildcard or to a sameness group: use an agent in datacenter "
                    f'"{datacenter}"'
                )
            peers.setdefault(service.name, set()).add(consumer.peer.lower())
    return peers


def _resolved(reply: Reply, peers: dict[str, set[str]]) -> Reply:
    exports = [
        ResolvedExport(service=name, consumers=Consumers(peers=sorted(peers[name])))
        for name in sorted(peers)
        if name.lower() != "consul"  # The servers' service is never exported.
    ]
    return replace(reply, value=exports)
