"""The protobuf messages of the ``subscribe.StateChangeSubscription`` gRPC service.

pyconsul's agents read the proxy configuration and the newer fields from an extension
field instead of Consul's fields (see ``record_fields.py``).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any

import msgspec

from pyconsul.lib.protobuf import (
    DecodeError,
    decode,
    mapping,
    message,
    number,
    text,
    texts,
)
from pyconsul.lib.protobuf_structs import encode_struct
from pyconsul.net.rpc.streaming.proxy_message import encode_proxy
from pyconsul.net.rpc.streaming.record_fields import extension
from pyconsul.types.catalog_keys import LOCAL, Scope, ServiceKey
from pyconsul.types.gomsgpack import MsgpackError, from_plain
from pyconsul.types.peering.records import PeerMeta
from pyconsul.types.proxy_config import ProxyConfig
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    HealthCheckDefinition,
    Locality,
    Node,
    NodeService,
    ServicePort,
)
from pyconsul_support.redaction import SecretStr, hide_secrets

SERVICE_HEALTH, SERVICE_HEALTH_CONNECT = 1, 2
RESUME_INDEX, RESUME_DIGEST = 1000, 1001
"""pyconsul's own request fields, which describe the instances that the client has.

A server that ignores them sees a request without an index, and sends a snapshot.
"""
RESUMED = 1000
"""pyconsul's own event field, which confirms that the client's instances are valid."""
DIGEST_MASK = (1 << 63) - 1
_NAMED_SUBJECT = 10
_SUBJECT_FIELDS = {1: "key", 2: "namespace", 3: "partition", 4: "peer_name"}
_REQUEST_FIELDS = {
    1: "topic",
    2: "key",
    3: "token",
    4: "index",
    5: "datacenter",
    6: "namespace",
    7: "partition",
    8: "peer_name",
    RESUME_INDEX: "resume_index",
    RESUME_DIGEST: "resume_digest",
}


@hide_secrets
class Subscription(msgspec.Struct, frozen=True, kw_only=True):
    """A client's request to subscribe to the events of one topic and key."""

    topic: int = 0
    key: str = ""
    token: SecretStr = ""
    index: int = 0
    datacenter: str = ""
    namespace: str = ""
    partition: str = ""
    peer_name: str = ""
    has_unknown_scope: bool = False
    resume_index: int = 0
    resume_digest: int = 0

    @property
    def scope(self) -> Scope:
        """The scope that the request selects."""
        return Scope(self.peer_name) if self.peer_name else LOCAL

    @property
    def service_key(self) -> ServiceKey:
        """The key of the service that ``key`` names."""
        return self.scope.service_key(self.key)

    def unsupported(self) -> tuple[str, str] | None:
        """Return the part of the request that cannot be served, and an error text."""
        if self.topic not in (SERVICE_HEALTH, SERVICE_HEALTH_CONNECT):
            return "topic", f"topic {self.topic} is not served"
        if not self.key:
            return "subject", "the subject must be the name of one service"
        if {self.namespace, self.partition} - {"", "default"}:
            return "tenancy", "only the default namespace and partition exist"
        if self.has_unknown_scope:
            return "scope", "the subject has a field that this server does not know"
        return None


def read_subscription(data: bytes) -> Subscription:
    """Decode a ``SubscribeRequest``; raise ``DecodeError`` if it is invalid."""
    fields = decode(data)
    known = _named_values(fields, _REQUEST_FIELDS)
    # Since 1.13, Consul sends the service's name in a nested message.
    nested = fields.get(_NAMED_SUBJECT, b"")
    if not isinstance(nested, bytes):
        raise DecodeError("the subject is not a message")
    subject = decode(nested)
    known |= _named_values(subject, _SUBJECT_FIELDS)
    known["has_unknown_scope"] = not subject.keys() <= _SUBJECT_FIELDS.keys()
    try:
        return msgspec.convert(known, Subscription)
    except msgspec.ValidationError as error:
        raise DecodeError(str(error)) from error


def _named_values(
    fields: dict[int, int | bytes], names: dict[int, str]
) -> dict[str, int | str]:
    values: dict[str, int | str] = {}
    for field, name in names.items():
        value = fields.get(field)
        if isinstance(value, bytes):
            try:
                values[name] = value.decode()
            except UnicodeDecodeError as error:
                raise DecodeError(f"{name} is not valid UTF-8") from error
        elif value is not None:
            values[name] = value
    return values


def instance_event(index: int, instance: CheckServiceNode) -> bytes:
    """Encode the event for a registered or changed service instance."""
    return number(1, index) + message(10, message(2, _instance(instance)))


def instance_digest(event: bytes) -> int:
    """Return the hash of an ``instance_event`` that was encoded with index 0.

    The digest of a service is the sum of its instances' hashes, cut to ``DIGEST_MASK``.
    """
    return int.from_bytes(blake2b(event, digest_size=8).digest(), "big")


def deregister_event(index: int, instance: CheckServiceNode) -> bytes:
    """Encode the event for a deregistered service instance."""
    service = instance.service
    peer = service.peer_name
    node = Node(node=instance.node.node, id=instance.node.id, peer_name=peer)
    left = NodeService(
        id=service.id, service=service.service, kind=service.kind, peer_name=peer
    )
    body = message(1, _node(node)) + message(2, _service(left))
    return number(1, index) + message(10, number(1, 1) + message(2, body))


def end_of_snapshot(index: int) -> bytes:
    """Encode the event that marks the end of the initial snapshot."""
    # Clients wait indefinitely if this event has index 0.
    return number(1, max(index, 1)) + number(2, 1)


def resumed(index: int) -> bytes:
    """Encode the event that replaces a snapshot if the client's digest matches."""
    return number(1, index) + number(RESUMED, 1)


def new_snapshot() -> bytes:
    """Encode the event that tells a client to discard its state for a new snapshot."""
    return number(3, 1)


def batch(index: int, events: Sequence[bytes]) -> bytes:
    """Encode a batch of events that the client applies atomically."""
    return number(1, index) + message(
        4, b"".join(message(1, event) for event in events)
    )


def _instance(instance: CheckServiceNode) -> bytes:
    return (
        message(1, _node(instance.node))
        + message(2, _service(instance.service))
        + b"".join(message(3, _check(check)) for check in instance.checks)
    )


def _node(node: Node) -> bytes:
    return (
        text(1, node.id)
        + text(2, node.node)
        + text(3, node.address)
        + text(4, node.datacenter)
        + mapping(5, node.tagged_addresses)
        + mapping(6, node.meta)
        + _indexes(7, node)
        + text(9, node.peer_name)
        + _locality(10, node.locality)
        + extension(node)
    )


def _service(service: NodeService) -> bytes:
    weights = service.weights
    tagged = {
        tag: text(1, address.address) + number(2, address.port)
        for tag, address in (service.tagged_addresses or {}).items()
    }
    return (
        text(1, service.kind)
        + text(2, service.id)
        + text(3, service.service)
        + texts(4, service.tags)
        + text(5, service.address)
        + mapping(6, service.meta)
        + number(7, service.port)
        + (
            message(8, number(1, weights.passing) + number(2, weights.warning))
            if weights is not None
            else b""
        )
        + number(9, service.enable_tag_override)
        + message(
            11, encode_proxy(service.proxy_config) if service.proxy else _NO_PROXY
        )
        + message(12, _connect(service.connect) if service.connect else b"")
        + number(13, service.locally_registered_as_sidecar)
        + _indexes(14, service)
        + mapping(15, tagged)
        + message(16, b"")
        + text(17, service.socket_path)
        + text(18, service.peer_name)
        + _locality(19, service.locality)
        + b"".join(map(_port, service.ports or ()))
        + extension(service)
    )


def _port(port: ServicePort) -> bytes:
    body = number(1, port.port) + text(2, port.name) + number(3, port.default)
    return message(20, body)


def _connect(connect: dict[str, Any]) -> bytes:
    encoded = number(1, bool(connect.get("Native")))
    if plain := connect.get("PeerMeta"):
        # The block is stored without a schema, so a malformed one is left out.
        with suppress(MsgpackError):
            encoded += message(4, encode_struct(from_plain(plain, PeerMeta)))
    return encoded


def _locality(field: int, locality: Locality | None) -> bytes:
    if locality is None:
        return b""
    return message(field, text(1, locality.region) + text(2, locality.zone))


def _check(check: HealthCheck) -> bytes:
    how = check.definition
    return (
        text(1, check.node)
        + text(2, check.check_id)
        + text(3, check.name)
        + text(4, check.status)
        + text(5, check.notes)
        + text(6, check.output)
        + text(7, check.service_id)
        + text(8, check.service_name)
        + texts(9, check.service_tags)
        + message(10, _EMPTY_ENCODED if how == _EMPTY else _definition(how))
        + _indexes(11, check)
        + text(12, check.type)
        + message(13, b"")
        + number(14, check.exposed_port)
        + text(15, check.interval)
        + text(16, check.timeout)
        + text(17, check.peer_name)
        + extension(check)
    )


def _definition(how: HealthCheckDefinition) -> bytes:
    headers = {name: texts(1, values) for name, values in (how.header or {}).items()}
    return (
        text(1, how.http)
        + number(2, how.tls_skip_verify)
        + mapping(3, headers)
        + text(4, how.method)
        + text(5, how.tcp)
        + _duration(6, how.interval)
        + _duration(7, how.timeout)
        + _duration(8, how.deregister_critical_service_after)
        + number(9, how.output_max_size)
        + texts(10, how.script_args)
        + text(11, how.docker_container_id)
        + text(12, how.shell)
        + text(13, how.grpc)
        + number(14, how.grpc_use_tls)
        + text(15, how.alias_node)
        + text(16, how.alias_service)
        + _duration(17, how.ttl)
        + text(18, how.body)
        + text(19, how.tls_server_name)
        + text(20, how.h2ping)
        + number(21, how.h2ping_use_tls)
        + number(22, how.disable_redirects)
        + text(23, how.udp)
        + text(24, how.os_service)
        + number(25, how.tcp_use_tls)
        + text(26, how.session_name)
        + extension(how)
    )


def _duration(field: int, nanoseconds: int) -> bytes:
    seconds, rest = divmod(nanoseconds, 1_000_000_000)
    return message(field, number(1, seconds) + number(2, rest))


def _indexes(field: int, record: Node | NodeService | HealthCheck) -> bytes:
    return message(
        field, number(1, record.create_index) + number(2, record.modify_index)
    )


# Agents register their checks without a definition.
_EMPTY = HealthCheckDefinition()
_EMPTY_ENCODED = _definition(_EMPTY)
_NO_PROXY = encode_proxy(ProxyConfig())
