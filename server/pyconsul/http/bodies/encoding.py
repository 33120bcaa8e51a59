"""JSON encoding of state store records for HTTP API responses.

Functions named ``*_dict`` convert a record to a dict in Consul's field order, for
responses that combine several records. Functions named ``*_json`` encode one record as
JSON bytes. If such a function is passed to a state store row, as in
``row.json(check_json)``, the row caches the bytes.

``json_response`` builds a response from any value, and ``join_rows`` builds a JSON
array from rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from pyconsul.http.bodies.decoding import map_strings
from pyconsul.http.routing import JSON, Request, Response
from pyconsul.types.durations import format_duration
from pyconsul.types.field_table import Trait, fields_of, newer_fields
from pyconsul.types.gomsgpack import replace_invalid_utf8
from pyconsul.types.gotime import time_text
from pyconsul.types.messages import Row
from pyconsul.types.proxy_config import ProxyConfig, Upstream
from pyconsul.types.records import (
    CheckServiceNode,
    DirEntry,
    HealthCheck,
    HealthCheckDefinition,
    Node,
    NodeService,
    ServiceAddress,
    ServiceInstance,
    TxnResult,
    Weights,
)

_encode = msgspec.json.Encoder().encode

TRUE = b"true"
FALSE = b"false"

# Searching bytes for an integer is seven times as fast as for a one-byte string.
_LESS, _GREATER, _AMPERSAND, _SEPARATOR_START = b"<>&\xe2"

_PROXY_ORDER = tuple(field.name for field in fields_of(ProxyConfig, Trait.NO_BODY))
_UPSTREAM_ORDER = tuple(field.name for field in fields_of(Upstream, Trait.NO_BODY))
_DEFINITION_DURATIONS = {
    "interval": "Interval",
    "timeout": "Timeout",
    "deregister_critical_service_after": "DeregisterCriticalServiceAfter",
}


def encode(value: Any) -> bytes:
    """Encode to compact JSON, escaping ``<``, ``>`` and ``&`` as Go does."""
    try:
        return escape(_encode(value))
    except UnicodeEncodeError:
        plain = msgspec.to_builtins(value, str_keys=True)
        return escape(_encode(map_strings(replace_invalid_utf8, plain)))


def escape(data: bytes) -> bytes:
    """Escape HTML-sensitive characters in encoded JSON, as Go's encoder does.

    Plain byte replacement is safe, because these characters can only occur inside JSON
    strings.
    """
    if _LESS in data:
        data = data.replace(b"<", b"\\u003c")
    if _GREATER in data:
        data = data.replace(b">", b"\\u003e")
    if _AMPERSAND in data:
        data = data.replace(b"&", b"\\u0026")
    if _SEPARATOR_START in data:
        data = data.replace(b"\xe2\x80\xa8", b"\\u2028")
        data = data.replace(b"\xe2\x80\xa9", b"\\u2029")
    return data


def pretty(data: bytes) -> bytes:
    """Indent encoded JSON by four spaces and append a newline."""
    return indented(data) + b"\n"


def indented(data: bytes) -> bytes:
    """Indent encoded JSON by four spaces."""
    return msgspec.json.format(data, indent=4)


def wants_pretty(request: Request) -> bool:
    """Return whether to indent the JSON response.

    It is indented if the request has ``?pretty`` or the agent runs in dev mode.
    """
    return request.app.options.pretty or "pretty" in request.query


def body_response(
    request: Request, body: bytes, headers: bytes = b"", status: int = 200
) -> Response:
    """Return a response with an already encoded JSON body."""
    if wants_pretty(request):
        body = pretty(body)
    return Response(status, body, JSON, headers)


def json_response(
    request: Request, value: Any, headers: bytes = b"", status: int = 200
) -> Response:
    """Return a response with ``value`` encoded as JSON."""
    return body_response(request, encode(value), headers, status)


def join_rows(rows: Iterable[Row], encoder: Callable[[Any], bytes]) -> bytes:
    """Return state store rows as a JSON array, reusing each row's cached encoding."""
    return b"[" + b",".join([row.json(encoder) for row in rows]) + b"]"


class _EntryFields(msgspec.Struct, rename="pascal", gc=False):
    lock_index: int
    key: str
    flags: int
    value: bytes | None
    session: str | msgspec.UnsetType
    create_index: int
    modify_index: int
    ttl: str | msgspec.UnsetType = msgspec.field(name="TTL", default=msgspec.UNSET)
    expires_at: str | msgspec.UnsetType = msgspec.UNSET


def entry_fields(entry: DirEntry) -> _EntryFields:
    """Return a KV entry's API representation."""
    fields = _EntryFields(
        entry.lock_index,
        entry.key,
        entry.flags,
        entry.value or None,
        entry.session or msgspec.UNSET,
        entry.create_index,
        entry.modify_index,
    )
    if entry.ttl:
        fields.ttl = format_duration(entry.ttl)
        fields.expires_at = time_text(entry.expires_at)
    return fields


def entry_json(entry: DirEntry) -> bytes:
    """Encode a KV entry as JSON.

    An empty ``Value`` is encoded as null. ``Session`` is present only if the key is
    locked.
    """
    return encode(entry_fields(entry))


def newer_dict(record: msgspec.Struct, prefix: str = "") -> dict[str, Any]:
    """Return a dict of the record's non-empty fields that Consul 1.10 does not have.

    Each key is the field's API name, preceded by ``prefix``.
    """
    fields: dict[str, Any] = {}
    for field in newer_fields(type(record)):
        if value := getattr(record, field.attribute):
            fields[prefix + field.name] = msgspec.to_builtins(value)
    return fields


def node_dict(node: Node) -> dict[str, Any]:
    """Return a node's API representation."""
    return {
        "ID": node.id,
        "Node": node.node,
        "Address": node.address,
        "Datacenter": node.datacenter,
        "TaggedAddresses": sorted_map(node.tagged_addresses),
        "Meta": sorted_map(node.meta),
        **newer_dict(node),
        "CreateIndex": node.create_index,
        "ModifyIndex": node.modify_index,
    }


def node_json(node: Node) -> bytes:
    """Encode a node as JSON."""
    return encode(node_dict(node))


def sorted_map[V](value: Mapping[str, V] | None) -> dict[str, V] | None:
    """Return a copy of a map, sorted by key as in Go's JSON output.

    Return ``None`` if ``value`` is ``None``.
    """
    if value is None:
        return None
    keys = sorted(value)
    # Looking up 10,000 service names that are already in order takes milliseconds.
    return dict(value) if keys == list(value) else {key: value[key] for key in keys}


def addresses_dict(value: Mapping[str, ServiceAddress]) -> dict[str, Any]:
    """Return the API representation of a service's tagged addresses."""
    return {
        tag: {"Address": value[tag].address, "Port": value[tag].port}
        for tag in sorted(value)
    }


def weights_dict(weights: Weights | None) -> dict[str, int]:
    """Return the API representation of a service's DNS weights, which default to 1."""
    if weights is None:
        return {"Passing": 1, "Warning": 1}
    return {"Passing": weights.passing, "Warning": weights.warning}


def proxy_dict(proxy: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the API representation of a service's proxy configuration.

    The result is an object even if the service has no proxy configuration.
    """
    given: Mapping[str, Any] = proxy or {}
    fields: dict[str, Any] = {}
    for name in _PROXY_ORDER:
        if name == "Mode":
            fields[name] = given.get(name) or ""
        elif name in ("MeshGateway", "Expose"):
            fields[name] = given.get(name) or {}
        elif given.get(name):
            fields[name] = given[name]
    for name in sorted(given):
        if name not in _PROXY_ORDER:
            fields[name] = given[name]
    return fields


def catalog_proxy_dict(proxy: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a proxy configuration as the catalog and health endpoints represent it.

    Unlike in ``proxy_dict``, each upstream has ``DestinationType``, ``Datacenter`` and
    ``MeshGateway`` even if they are empty.
    """
    fields = proxy_dict(proxy)
    upstreams: list[Mapping[str, Any]] | None = fields.get("Upstreams")
    if upstreams:
        fields["Upstreams"] = [_upstream_dict(upstream) for upstream in upstreams]
    return fields


def _upstream_dict(upstream: Mapping[str, Any]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name in _UPSTREAM_ORDER:
        if name in ("DestinationType", "Datacenter"):
            fields[name] = upstream.get(name) or ""
        elif name == "MeshGateway":
            fields[name] = upstream.get(name) or {}
        elif upstream.get(name):
            fields[name] = upstream[name]
    return fields


def service_dict(service: NodeService) -> dict[str, Any]:
    """Return a service as the health and ``catalog/node`` endpoints represent it."""
    fields: dict[str, Any] = {}
    if service.kind:
        fields["Kind"] = service.kind
    fields["ID"] = service.id
    fields["Service"] = service.service
    fields["Tags"] = service.tags or []
    fields["Address"] = service.address
    if service.tagged_addresses:
        fields["TaggedAddresses"] = addresses_dict(service.tagged_addresses)
    fields["Meta"] = sorted_map(service.meta)
    if service.port:
        fields["Port"] = service.port
    if service.socket_path:
        fields["SocketPath"] = service.socket_path
    fields["Weights"] = weights_dict(service.weights)
    fields["EnableTagOverride"] = service.enable_tag_override
    fields["Proxy"] = catalog_proxy_dict(service.proxy)
    fields["Connect"] = service.connect or {}
    fields["PeerName"] = ""
    fields |= newer_dict(service)
    fields["CreateIndex"] = service.create_index
    fields["ModifyIndex"] = service.modify_index
    return fields


def stored_service_dict(service: NodeService) -> dict[str, Any]:
    """Return a service's API representation with unset ``Tags`` as null.

    Transactions, prepared queries and the UI's node endpoints use this form.
    """
    fields = service_dict(service)
    fields["Tags"] = service.tags
    return fields


_DEFINITION_FIELDS = [
    (info.name, info.encode_name)
    for info in msgspec.structs.fields(HealthCheckDefinition)
    if info.name not in _DEFINITION_DURATIONS
]
_NO_DEFINITION = HealthCheckDefinition()


def definition_dict(definition: HealthCheckDefinition) -> dict[str, Any]:
    """Return the non-empty fields of a check definition, with durations as strings."""
    fields: dict[str, Any] = {}
    if definition == _NO_DEFINITION:
        return fields
    for field, name in _DEFINITION_DURATIONS.items():
        duration: int = getattr(definition, field)
        if duration:
            fields[name] = format_duration(duration)
    for field, name in _DEFINITION_FIELDS:
        value = getattr(definition, field)
        if value:
            fields[name] = format_duration(value) if field == "ttl" else value
    return fields


def check_dict(check: HealthCheck) -> dict[str, Any]:
    """Return a check's API representation, in which ``ServiceTags`` is never null."""
    fields: dict[str, Any] = {
        "Node": check.node,
        "CheckID": check.check_id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": check.service_tags or [],
        "Type": check.type,
        "Interval": check.interval,
        "Timeout": check.timeout,
        "ExposedPort": check.exposed_port,
        "Definition": definition_dict(check.definition),
        "CreateIndex": check.create_index,
        "ModifyIndex": check.modify_index,
    }
    if check.peer_name:
        fields["PeerName"] = check.peer_name
    return fields


def stored_check_dict(check: HealthCheck) -> dict[str, Any]:
    """Return a check's API representation with unset ``ServiceTags`` as null."""
    fields = check_dict(check)
    fields["ServiceTags"] = check.service_tags
    return fields


def check_json(check: HealthCheck) -> bytes:
    """Encode a health check as JSON."""
    return encode(check_dict(check))


def instance_json(instance: ServiceInstance) -> bytes:
    """Encode a service instance as JSON for ``/v1/catalog/service``.

    The result is a flat ``ServiceNode`` object with both node and service fields.
    """
    node, service = instance.node, instance.service
    fields: dict[str, Any] = {
        "ID": node.id,
        "Node": node.node,
        "Address": node.address,
        "Datacenter": node.datacenter,
        "TaggedAddresses": sorted_map(node.tagged_addresses),
        "NodeMeta": sorted_map(node.meta),
        "ServiceKind": service.kind,
        "ServiceID": service.id,
        "ServiceName": service.service,
        "ServiceTags": service.tags or [],
        "ServiceAddress": service.address,
    }
    if service.tagged_addresses:
        fields["ServiceTaggedAddresses"] = addresses_dict(service.tagged_addresses)
    fields["ServiceWeights"] = weights_dict(service.weights)
    fields["ServiceMeta"] = sorted_map(service.meta) or {}
    fields["ServicePort"] = service.port
    fields["ServiceSocketPath"] = service.socket_path
    fields["ServiceEnableTagOverride"] = service.enable_tag_override
    fields["ServiceProxy"] = catalog_proxy_dict(service.proxy)
    fields["ServiceConnect"] = service.connect or {}
    fields["ServiceLocality"] = None
    fields |= newer_dict(service, "Service")
    if service.peer_name:
        fields["PeerName"] = fields.pop("ServicePeerName")
    fields["CreateIndex"] = service.create_index
    fields["ModifyIndex"] = service.modify_index
    return encode(fields)


def healthy_dict(instance: CheckServiceNode) -> dict[str, Any]:
    """Return an instance with its node and checks, for ``/v1/health/service``."""
    return {
        "Node": node_dict(instance.node),
        "Service": service_dict(instance.service),
        "Checks": [check_dict(check) for check in instance.checks],
    }


def healthy_json(instance: CheckServiceNode) -> bytes:
    """Encode an instance with its node and checks, for ``/v1/health/service``."""
    return encode(healthy_dict(instance))


def result_dict(result: TxnResult) -> dict[str, Any]:
    """Return the API representation of one transaction operation's result."""
    if result.kv is not None:
        return {"KV": entry_fields(result.kv)}
    if result.node is not None:
        return {"Node": node_dict(result.node)}
    if result.service is not None:
        return {"Service": stored_service_dict(result.service)}
    if result.check is not None:
        return {"Check": stored_check_dict(result.check)}
    return {}
