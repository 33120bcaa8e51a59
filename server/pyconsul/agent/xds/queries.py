"""Which call tells each fact that proxies are made of."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from pyconsul.mesh.envoy.clusters import roots_of
from pyconsul.mesh.envoy.inputs import InputKey, InputUnavailableError, Trust
from pyconsul.types.config_entries import ConfigEntryQuery
from pyconsul.types.discovery_chain import DiscoveryChain, DiscoveryChainRequest
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    IntentionMatchEntry,
    IntentionQueryMatch,
    IntentionQueryRequest,
)
from pyconsul.types.internal import ServiceDump
from pyconsul.types.mesh import CARoots, MeshGatewayConfig
from pyconsul.types.messages import (
    DCSpecificRequest,
    EmptyRequest,
    QueryOptions,
    Row,
    ServiceSpecificRequest,
)
from pyconsul.types.prepared_queries import PreparedQueryExecuteRequest


class InputQuery(NamedTuple):
    """A call, and how its answer becomes the fact."""

    method: str
    args: QueryOptions
    read: Callable[[Any], Any]
    """Returns the fact, ``None`` while there is none to be had."""
    blocks: bool = True
    """Whether an answer can be waited for; others are asked for now and then."""
    otherwise: Callable[[str], Any] | None = None
    """Makes the fact of an error, where a proxy can do without it."""


def question(ask: InputKey, datacenter: str) -> InputQuery:
    """Return what to ask for a fact."""
    return _QUESTIONS[ask.what](ask, ask.datacenter or datacenter)


def _trust(ask: InputKey, datacenter: str) -> InputQuery:
    def read(roots: CARoots) -> Trust | None:
        return Trust(roots.trust_domain, roots_of(roots)) if roots.roots else None

    return InputQuery("ConnectCA.Roots", DCSpecificRequest(datacenter=datacenter), read)


def _chain(ask: InputKey, datacenter: str) -> InputQuery:
    protocol, timeout, gateway = ask.detail
    args = DiscoveryChainRequest(
        name=ask.name,
        evaluate_in_datacenter=datacenter,
        evaluate_in_namespace=NAMESPACE,
        override_protocol=protocol,
        override_connect_timeout=timeout,
        override_mesh_gateway=MeshGatewayConfig(mode=gateway),
        token=ask.token,
    )

    def read(found: DiscoveryChain) -> Any:
        chain = found.chain
        # Without a trust domain the authority is only being founded.
        targets = list((chain.targets or {}).values()) if chain else []
        return None if any(one.name.endswith(".") for one in targets) else chain

    return InputQuery("DiscoveryChain.Get", args, read, otherwise=InputUnavailableError)


def _instances(ask: InputKey, datacenter: str) -> InputQuery:
    expression, connect = ask.detail
    args = ServiceSpecificRequest(
        datacenter=datacenter,
        service_name=ask.name,
        connect=connect,
        filter=expression,
        token=ask.token,
    )
    return InputQuery("Health.ServiceNodes", args, _records, otherwise=_none)


def _query(ask: InputKey, datacenter: str) -> InputQuery:
    args = PreparedQueryExecuteRequest(
        datacenter=datacenter, query_id_or_name=ask.name, connect=True, token=ask.token
    )
    read = _as_it_is
    return InputQuery(
        "PreparedQuery.Execute", args, read, blocks=False, otherwise=_none
    )


def _intentions(ask: InputKey, datacenter: str) -> InputQuery:
    entry = IntentionMatchEntry(namespace=NAMESPACE, name=ask.name)
    match = IntentionQueryMatch(type="destination", entries=[entry])
    args = IntentionQueryRequest(datacenter=datacenter, token=ask.token, match=match)

    def read(matches: list[list[Intention]]) -> list[Intention]:
        return matches[0]

    return InputQuery("Intention.Match", args, read)


def _reachable(ask: InputKey, datacenter: str) -> InputQuery:
    args = ServiceSpecificRequest(
        datacenter=datacenter, service_name=ask.name, token=ask.token
    )
    return InputQuery("Internal.IntentionUpstreams", args, _as_it_is)


def _entry(ask: InputKey, datacenter: str) -> InputQuery:
    args = ConfigEntryQuery(
        datacenter=datacenter, kind=ask.detail[0], name=ask.name, token=ask.token
    )

    def read(found: Any) -> Any:
        return {} if found is None else _record(found).fields

    return InputQuery("ConfigEntry.Get", args, read)


def _served(ask: InputKey, datacenter: str) -> InputQuery:
    args = ServiceSpecificRequest(
        datacenter=datacenter, service_name=ask.name, token=ask.token
    )
    return InputQuery("Catalog.GatewayServices", args, _as_it_is)


def _services(ask: InputKey, datacenter: str) -> InputQuery:
    args = DCSpecificRequest(datacenter=datacenter, token=ask.token)
    return InputQuery("Catalog.ListServices", args, sorted)


def _gateways(ask: InputKey, datacenter: str) -> InputQuery:
    expression = 'Service.Kind == "mesh-gateway"'
    args = DCSpecificRequest(datacenter=datacenter, token=ask.token, filter=expression)

    def read(dump: ServiceDump) -> Any:
        return _records(dump.rows)

    return InputQuery("Internal.ServiceDump", args, read, otherwise=_none)


def _datacenters(ask: InputKey, datacenter: str) -> InputQuery:
    args = EmptyRequest(datacenter=datacenter, token=ask.token)
    return InputQuery("Catalog.ListDatacenters", args, _as_it_is, blocks=False)


def _as_it_is(value: Any) -> Any:
    return value


def _none(_: str) -> list[Any]:
    return []


def _record(row: Any) -> Any:
    return row.record if isinstance(row, Row) else row


def _records(rows: Iterable[Any]) -> list[Any]:
    return [_record(row) for row in rows]


_QUESTIONS: dict[str, Callable[[InputKey, str], InputQuery]] = {
    "trust": _trust,
    "chain": _chain,
    "instances": _instances,
    "query": _query,
    "intentions": _intentions,
    "reachable": _reachable,
    "entry": _entry,
    "served": _served,
    "services": _services,
    "gateways": _gateways,
    "datacenters": _datacenters,
}
