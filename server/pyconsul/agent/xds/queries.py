"""The RPC queries that fetch the data from which Envoy configurations are built."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.mesh.chain_records import DiscoveryChain, DiscoveryChainRequest
from pyconsul.mesh.envoy.clusters import roots_of
from pyconsul.mesh.envoy.inputs import InputKey, Trust
from pyconsul.types.catalog_keys import Scope, ScopedName
from pyconsul.types.config_entries import ConfigEntryQuery
from pyconsul.types.intentions import (
    NAMESPACE,
    IntentionMatchEntry,
    IntentionQueryMatch,
    IntentionQueryRequest,
)
from pyconsul.types.internal import ServiceDump
from pyconsul.types.mesh import CARoots, PeeredName, ServiceName
from pyconsul.types.messages import (
    DCSpecificRequest,
    EmptyRequest,
    QueryOptions,
    ServiceSpecificRequest,
    record_of,
)
from pyconsul.types.peering.calls import ALL_PEERS, PeeringQuery, TrustBundlesQuery
from pyconsul.types.peering.records import Peering, TrustBundle
from pyconsul.types.prepared_queries import PreparedQueryExecuteRequest, QueryResult
from pyconsul.types.proxy_config import MeshGatewayConfig

_DATACENTER_GRACE_S = 72 * 3600.0
"""Seconds that a mesh gateway keeps routing to a datacenter that is not listed."""


class InputQuery(NamedTuple):
    """An RPC that fetches an input, and how to convert its result."""

    method: str
    args: QueryOptions
    read: Callable[[Any], Any] = lambda value: value
    """A function that converts the RPC result to the value that configurations use.

    It returns ``None`` if the data is not ready yet, for example while the CA is
    initializing.
    """
    blocks: bool = True
    """Whether the method supports blocking queries; otherwise it is polled."""


def input_query(key: InputKey, datacenter: str, own_service: str = "") -> InputQuery:
    """Return the RPC that fetches the input ``key``, such as the CA roots.

    ``own_service`` is a service that the key's token can write. Consul's servers
    require one in a query for the trust bundles of all peers.
    """
    query, datacenter = _query_for(key, own_service), key.datacenter or datacenter
    args = replace(query.args, token=key.token)
    if isinstance(args, DiscoveryChainRequest):  # The local servers compile it.
        return query._replace(args=replace(args, evaluate_in_datacenter=datacenter))
    return query._replace(args=replace(args, datacenter=datacenter))


def _query_for(key: InputKey, own_service: str) -> InputQuery:
    """Return an input's RPC, without its token and datacenter."""
    service = ServiceSpecificRequest(service_name=key.name, peer_name=key.scope.peer)
    match key.what:
        case "trust":
            return InputQuery("ConnectCA.Roots", DCSpecificRequest(), _trust)
        case "chain":
            protocol, timeout, gateway = key.detail
            args = DiscoveryChainRequest(
                name=key.name,
                evaluate_in_namespace=NAMESPACE,
                override_protocol=protocol,
                override_connect_timeout=timeout,
                override_mesh_gateway=MeshGatewayConfig(mode=gateway),
            )
            return InputQuery("DiscoveryChain.Get", args, _chain)
        case "instances":
            expression, connect = key.detail
            args = replace(service, connect=connect, filter=expression)
            return InputQuery("Health.ServiceNodes", args, _records)
        case "query":
            args = PreparedQueryExecuteRequest(query_id_or_name=key.name, connect=True)
            return InputQuery("PreparedQuery.Execute", args, _sorted, blocks=False)
        case "intentions":
            entry = IntentionMatchEntry(
                partition=NAMESPACE, namespace=NAMESPACE, name=key.name
            )
            match = IntentionQueryMatch(
                type="destination", entries=[entry], enforces_extensions=True
            )
            args = IntentionQueryRequest(match=match)
            return InputQuery("Intention.Match", args, itemgetter(0))
        case "reachable":
            return InputQuery("Internal.IntentionUpstreams", service)
        case "destinations":
            return InputQuery("Internal.IntentionUpstreamsDestination", service)
        case "peers":
            name, kind = (key.name, "") if key.name else (own_service, ALL_PEERS)
            args = TrustBundlesQuery(service_name=name, kind=kind)
            return InputQuery("Peering.TrustBundles", args, _peers)
        case "imported":
            return InputQuery(
                "Internal.PeeredUpstreams", DCSpecificRequest(), _imported
            )
        case "exported":
            method = "Internal.ExportedPeeredServices"
            return InputQuery(method, DCSpecificRequest(), _exported)
        case "dialed":
            return InputQuery("Peering.List", PeeringQuery(), _dialed)
        case "entry":
            args = ConfigEntryQuery(kind=key.detail[0].KIND, name=key.name)
            return InputQuery("ConfigEntry.Get", args, partial(_entry, key.detail[0]))
        case "entries":
            args = ConfigEntryQuery(kind=key.name)
            read = partial(_entries, key.detail[0])
            return InputQuery("ConfigEntry.List", args, read)
        case "direct":
            args = ConfigEntryQuery(
                kind=ServiceDefaults.KIND, only_dialed_directly=True
            )
            return InputQuery("ConfigEntry.List", args, _dialed_directly)
        case "served":
            return InputQuery("Catalog.GatewayServices", service)
        case "services":
            return InputQuery("Catalog.ServiceList", DCSpecificRequest(), sorted)
        case "gateways":
            args = DCSpecificRequest(filter='Service.Kind == "mesh-gateway"')
            return InputQuery("Internal.ServiceDump", args, _gateways)
        case "federation":
            return InputQuery("FederationState.ListMeshGateways", DCSpecificRequest())
        case "datacenters":
            read = partial(_datacenters, {})
            return InputQuery("Catalog.ListDatacenters", EmptyRequest(), read, False)
        case _:
            raise KeyError(key.what)


def _trust(roots: CARoots) -> Trust | None:
    return Trust(roots.trust_domain, roots_of(roots)) if roots.roots else None


def _peers(bundles: list[TrustBundle]) -> dict[str, Trust]:
    return {
        bundle.peer_name.lower(): Trust(
            bundle.trust_domain, "".join(pem.strip() + "\n" for pem in bundle.root_pems)
        )
        for bundle in bundles
        if bundle.root_pems and bundle.trust_domain
    }


def _imported(names: list[PeeredName]) -> list[ScopedName]:
    return [ScopedName(name.service_name.name, Scope(name.peer)) for name in names]


def _exported(by_peer: dict[str, list[ServiceName]]) -> dict[str, tuple[str, ...]]:
    peers: dict[str, tuple[str, ...]] = {}
    for peer in sorted(by_peer):
        for service in by_peer[peer]:
            peers[service.name] = (*peers.get(service.name, ()), peer)
    return dict(sorted(peers.items()))


def _dialed(peerings: list[Peering]) -> dict[str, list[str]]:
    return {
        peering.peer_server_name: peering.dial_addresses
        for peering in peerings
        if peering.is_dialer and peering.is_active
    }


def _chain(reply: DiscoveryChain) -> Any:
    chain = reply.chain
    # An empty trust domain means that the CA is still initializing.
    targets = list((chain.targets or {}).values()) if chain else []
    return None if any(target.name.endswith(".") for target in targets) else chain


def _sorted(result: QueryResult | None) -> QueryResult | None:
    # The order is random, so each poll would otherwise look like a change.
    return result and replace(
        result,
        nodes=sorted(result.nodes, key=lambda row: (row.node.node, row.service.id)),
    )


def _entry(kind: type[Entry], row: Any) -> Entry:
    return kind() if row is None else kind.of(record_of(row))


def _entries(kind: type[Entry], rows: Iterable[Any]) -> dict[str, Entry]:
    return {entry.name.lower(): kind.of(entry) for entry in _records(rows)}


def _dialed_directly(rows: Iterable[Any]) -> frozenset[str]:
    # Consul and older servers return all entries.
    entries = (ServiceDefaults.of(entry) for entry in _records(rows))
    return frozenset(
        entry.name.lower()
        for entry in entries
        if entry.transparent_proxy.dialed_directly
    )


def _gateways(dump: ServiceDump) -> list[Any]:
    return _records(dump.rows)


def _datacenters(last_seen: dict[str, float], names: list[str]) -> list[str]:
    # A restarted server lists a datacenter only after it has rejoined the WAN pool.
    now = time.monotonic()
    last_seen.update(dict.fromkeys(names, now))
    for name, seen_at in list(last_seen.items()):
        if now - seen_at > _DATACENTER_GRACE_S:
            del last_seen[name]
    return sorted(last_seen)


def _records(rows: Iterable[Any]) -> list[Any]:
    return [record_of(row) for row in rows]
