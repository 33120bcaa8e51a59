"""Encode exported service instances, and decode and validate imported ones.

The structs here are the subset of Consul's ``CheckServiceNode`` that crosses a peering.
Every other field, such as a proxy's configuration or a check's output, is neither sent
nor read.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any

from pyconsul.lib import protobuf
from pyconsul.lib.protobuf import DecodeError
from pyconsul.lib.protobuf_structs import decode_untrusted, encode_struct
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.peering.sizes import (
    IMPORT_BYTES_MAX,
    SKIPPED_BYTES,
    check_total,
    instance_bytes,
    node_bytes,
)
from pyconsul.types.peering.records import PeerMeta, RemoteLocality
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Locality,
    Node,
    NodeService,
    Record,
    ServiceAddress,
    Weights,
)
from pyconsul.types.service_validation import weights_problem
from pyconsul.types.tagged_addresses import ASSIGNED_VIRTUAL
from pyconsul_support.limits import Limit

INSTANCE_BYTES_MAX = Limit(128 << 10, "peering_instance_bytes")
"""Size of one instance that a cluster peer exports; the instance is skipped."""
SERVICES_MAX = Limit(50_000, "peering_services")
"""Names in the list of services that a cluster peer exports; the list is rejected."""
SIDECAR_SUFFIX = "-sidecar-proxy"
PROXY = "connect-proxy"
MAINTENANCE = "maintenance"
_INSTANCE_FIELDS_MAX = 4096
_SEVERITY = {"passing": 0, "warning": 1, "critical": 2, MAINTENANCE: 3}
_MAINTENANCE_IDS = ("_node_maintenance", "_service_maintenance:")
_PROTOCOLS = ("", "tcp", "http", "http2", "grpc")
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f]")
"""A catalog accepts these, but a peer must not add lines to logs or rendered files."""
_NODE_ID = re.compile(r"(?:[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12})?")


class _Node(Record, frozen=True, kw_only=True):
    id: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    address: Annotated[str, 3] = ""
    datacenter: Annotated[str, 4] = ""
    tagged_addresses: Annotated[dict[str, str] | None, 5] = None
    meta: Annotated[dict[str, str] | None, 6] = None
    locality: Annotated[RemoteLocality | None, 10] = None


class _Address(Record, frozen=True, kw_only=True):
    address: Annotated[str, 1] = ""
    port: Annotated[int, 2] = 0


class _TaggedAddress(Record, frozen=True, kw_only=True):
    tag: Annotated[str, 1] = ""
    value: Annotated[_Address, 2] = _Address()


class _Weights(Record, frozen=True, kw_only=True):
    passing: Annotated[int, 1] = 0
    warning: Annotated[int, 2] = 0


class _Proxy(Record, frozen=True, kw_only=True):
    destination_name: Annotated[str, 1] = ""
    destination_id: Annotated[str, 2] = ""


class _Connect(Record, frozen=True, kw_only=True):
    peer_meta: Annotated[PeerMeta | None, 4] = None


class _Service(Record, frozen=True, kw_only=True):
    kind: Annotated[str, 1] = ""
    id: Annotated[str, 2] = ""
    name: Annotated[str, 3] = ""
    tags: Annotated[list[str] | None, 4] = None
    address: Annotated[str, 5] = ""
    meta: Annotated[dict[str, str] | None, 6] = None
    port: Annotated[int, 7] = 0
    weights: Annotated[_Weights | None, 8] = None
    enable_tag_override: Annotated[int, 9] = 0
    proxy: Annotated[_Proxy | None, 11] = None
    connect: Annotated[_Connect | None, 12] = None
    tagged_addresses: Annotated[list[_TaggedAddress] | None, 15] = None
    socket_path: Annotated[str, 17] = ""
    locality: Annotated[RemoteLocality | None, 19] = None


class _Check(Record, frozen=True, kw_only=True):
    node: Annotated[str, 1] = ""
    check_id: Annotated[str, 2] = ""
    name: Annotated[str, 3] = ""
    status: Annotated[str, 4] = ""
    service_id: Annotated[str, 7] = ""
    service_name: Annotated[str, 8] = ""


class _Instance(Record, frozen=True, kw_only=True):
    node: Annotated[_Node, 1] = _Node()
    service: Annotated[_Service, 2] = _Service()
    checks: Annotated[list[_Check] | None, 3] = None


def _overall_status(checks: Sequence[HealthCheck | _Check]) -> str:
    """Return the worst status, in which an unknown one counts as critical."""
    if any(check.check_id.startswith(_MAINTENANCE_IDS) for check in checks):
        return MAINTENANCE
    statuses = (c.status if c.status in _SEVERITY else "critical" for c in checks)
    return max(statuses, key=_SEVERITY.__getitem__)


# -- export


def encode_instance(
    instance: CheckServiceNode, peer_meta: PeerMeta | None = None
) -> bytes:
    """Encode one item of an ``ExportedService``; a stand-in needs ``peer_meta``."""
    node, service = instance.node, instance.service
    weights, proxy = service.weights or Weights(), service.proxy_config
    checks: list[_Check] = []
    if instance.checks:
        check = _Check(
            node=node.node,
            check_id=f"{service.id}:overall-check",
            name="overall-check",
            status=_overall_status(instance.checks),
            service_id=service.id,
            service_name=service.service,
        )
        checks.append(check)
    message = _Instance(
        node=_Node(
            id=node.id,
            name=node.node,
            address=node.address,
            datacenter=node.datacenter,
            tagged_addresses=node.tagged_addresses,
            meta=node.meta,
            locality=_sent_locality(node.locality),
        ),
        service=_Service(
            kind=service.kind,
            id=service.id,
            name=service.service,
            tags=service.tags,
            address=service.address,
            meta=service.meta,
            port=service.port,
            weights=_Weights(passing=weights.passing, warning=weights.warning),
            enable_tag_override=service.enable_tag_override,
            proxy=peer_meta
            and _Proxy(
                destination_name=proxy.destination_service_name,
                destination_id=proxy.destination_service_id,
            ),
            connect=peer_meta and _Connect(peer_meta=peer_meta),
            tagged_addresses=[
                _TaggedAddress(tag=tag, value=_Address(address=a.address, port=a.port))
                for tag, a in sorted((service.tagged_addresses or {}).items())
                if not tag.startswith(ASSIGNED_VIRTUAL)
            ],
            socket_path="" if peer_meta else service.socket_path,
            locality=_sent_locality(service.locality),
        ),
        checks=checks,
    )
    return protobuf.message(1, encode_struct(message))


def _sent_locality(place: Locality | None) -> RemoteLocality | None:
    return RemoteLocality(region=place.region, zone=place.zone) if place else None


# -- import


def decode_names(body: bytes) -> SlicedWork[list[str]]:
    """Decode an ``ExportedServiceList``; raises ``ValueError``."""
    names: list[str] = []
    for count, (field, value) in enumerate(protobuf.each_field(body)):
        if SERVICES_MAX.is_full(count):
            raise ValueError(f"the list has more than {SERVICES_MAX} services")
        if field == 1 and isinstance(value, bytes):
            name = value.decode(errors="surrogateescape")
            if _is_service_name(name):  # The service's own resource is rejected.
                names.append(name)
        yield
    return names


def decode_service(
    name: str,
    body: bytes,
    peer: str,
    skip: Callable[[ValueError], None],
    limit: int = IMPORT_BYTES_MAX,
) -> SlicedWork[list[CheckServiceNode]]:
    """Decode an ``ExportedService`` to records of a peer; raises ``ValueError``.

    ``skip`` gets the problem of each instance that is left out. Rejecting the whole
    update instead would freeze the health of the other instances.
    """
    if not _is_service_name(name):
        raise ValueError("the service name is invalid")
    instances: dict[tuple[str, str], CheckServiceNode] = {}
    size = 0  # One message can decode to several times the limit.
    for field, value in protobuf.each_field(body):
        if field == 1:
            try:
                message = _decode_instance(value, name)
                key = message.node.name.lower(), message.service.id.lower()
                if key in instances:
                    where = describe_instance(message.node.name, message.service.id)
                    raise ValueError(f"{where} is listed twice")
            except ValueError as error:
                skip(error)
                size += SKIPPED_BYTES
            else:
                new = instances[key] = _imported(message, peer)
                size += instance_bytes(new.service) + node_bytes(new.node)
            check_total(size, limit)
        yield
    return [*instances.values()]


def describe_instance(node: str, service_id: str) -> str:
    """Name an instance of a peer in a message."""
    return f"the instance {service_id[:64]!r} on the node {node[:64]!r}"


def _is_name(name: str) -> bool:
    return bool(name) and not _CONTROL.search(name)


def _is_service_name(name: str) -> bool:
    return name not in ("", "*") and name.isprintable()


def _decode_instance(data: bytes | int, name: str) -> _Instance:
    if not isinstance(data, bytes):
        raise DecodeError("an instance is not a message")
    if INSTANCE_BYTES_MAX.is_below(len(data)):
        raise ValueError(f"an instance exceeds {INSTANCE_BYTES_MAX} bytes")
    message = decode_untrusted(data, _Instance, _INSTANCE_FIELDS_MAX)
    node, service = message.node, message.service
    addresses = [node.address, service.address, *(node.tagged_addresses or {}).values()]
    addresses += (item.value.address for item in service.tagged_addresses or ())
    addresses.append(service.socket_path)
    for field, is_valid in (
        ("node name", _is_name(node.name)),
        ("node ID", _NODE_ID.fullmatch(node.id)),
        ("datacenter", not _CONTROL.search(node.datacenter)),
        ("service ID", _is_name(service.id)),
        ("service name", service.name.lower() == name.lower()),
        ("address", not _CONTROL.search("".join(addresses))),
        ("kind or proxy block", not service.kind or _is_stand_in(service)),
    ):
        if not is_valid:
            where = describe_instance(node.name, service.id)
            raise ValueError(f"{where} has an invalid {field}")
    return message


def _is_stand_in(service: _Service) -> bool:
    """Return whether a proxy accepts traffic only for the service of its name."""
    proxy, meta = service.proxy, service.connect and service.connect.peer_meta
    return (
        service.kind == PROXY
        and proxy is not None
        and meta is not None
        and _is_name(proxy.destination_name)
        # The name becomes a part of SNIs and SPIFFE IDs.
        and {"/", "*"}.isdisjoint(proxy.destination_name)
        and (proxy.destination_name + SIDECAR_SUFFIX).lower() == service.name.lower()
        and meta.protocol in _PROTOCOLS
        and _are_printable((*(meta.sni or ()), *(meta.spiffe_id or ())))
    )


def _are_printable(texts: Iterable[str]) -> bool:
    return all(0 < len(text) <= 1024 and text.isprintable() for text in texts)


def _imported(message: _Instance, peer: str) -> CheckServiceNode:
    node, service = message.node, message.service
    proxy: dict[str, Any] | None = None
    connect: dict[str, Any] | None = None
    meta = service.connect and service.connect.peer_meta
    if service.kind and service.proxy and meta:
        proxy = {
            "DestinationServiceName": service.proxy.destination_name,
            "DestinationServiceID": service.proxy.destination_id,
        }
        fields = {
            "SNI": meta.sni,
            "SpiffeID": meta.spiffe_id,
            "Protocol": meta.protocol,
        }
        connect = {"PeerMeta": {name: value for name, value in fields.items() if value}}
    checks: list[HealthCheck] = []
    if message.checks:
        # A check with the peer's own IDs could replace that of another instance.
        check = HealthCheck(
            node=node.name,
            check_id=f"{service.id}:overall-check",
            name="overall-check",
            status=_overall_status(message.checks),
            service_id=service.id,
            service_name=service.name,
            service_tags=service.tags,
            peer_name=peer,
        )
        checks.append(check)
    sent = service.weights or _Weights()
    weights = Weights(passing=sent.passing, warning=sent.warning)
    tagged = {
        item.tag: ServiceAddress(
            address=item.value.address, port=_signed(item.value.port)
        )
        for item in service.tagged_addresses or ()
        if not item.tag.startswith(ASSIGNED_VIRTUAL)
    }
    return CheckServiceNode(
        node=Node(
            id=node.id,
            node=node.name,
            address=node.address,
            datacenter=node.datacenter,
            tagged_addresses=node.tagged_addresses,
            meta=node.meta,
            locality=_locality(node.locality),
            peer_name=peer,
        ),
        service=NodeService(
            kind=service.kind,
            id=service.id,
            service=service.name,
            tags=service.tags,
            address=service.address,
            tagged_addresses=tagged or None,
            meta=service.meta,
            port=_signed(service.port),
            # A peer must not make local proxies dial a local socket.
            socket_path="" if service.kind else service.socket_path,
            weights=Weights() if weights_problem(weights) else weights,
            enable_tag_override=bool(service.enable_tag_override),
            proxy=proxy,
            connect=connect,
            locality=_locality(service.locality),
            peer_name=peer,
        ),
        checks=checks,
    )


def _signed(number: int) -> int:
    return number - (1 << 64) if number >> 63 else number


def _locality(place: RemoteLocality | None) -> Locality | None:
    return (place and Locality(region=place.region, zone=place.zone)) or None
