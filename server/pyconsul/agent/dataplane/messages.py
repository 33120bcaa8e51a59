"""The protobuf messages of the public gRPC services."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Annotated, NamedTuple

from msgspec import Struct

from pyconsul.lib.protobuf import message, number, text, texts
from pyconsul.mesh.envoy.access_logs import access_log
from pyconsul.net.rpc.streaming.proxy_message import struct_field
from pyconsul.types.acl import ACLToken
from pyconsul.types.intentions import NAMESPACE
from pyconsul.types.mesh import CARoot, CARoots
from pyconsul.types.records import NodeService
from pyconsul_support.redaction import SecretStr, hide_secrets

DNS_TCP, DNS_UDP = 1, 2
_FEATURES = {1: True, 2: True, 3: True, 4: False}
"""Server discovery, certificate management, Envoy bootstrap and FIPS."""
_ZERO_TIME_S = -62_135_596_800
"""Go's zero time, as a Unix time."""


class Empty(Struct, frozen=True):
    """A request without fields."""


class WatchServersRequest(Struct, frozen=True):
    """Request for ``WatchServers``."""

    wan: Annotated[int, 1] = 0


class BootstrapRequest(Struct, frozen=True):
    """Request for ``GetEnvoyBootstrapParams``; older clients send ``service_id``."""

    node_id: Annotated[str, 1] = ""
    node_name: Annotated[str, 2] = ""
    service_id: Annotated[str, 3] = ""
    partition: Annotated[str, 4] = ""
    namespace: Annotated[str, 5] = ""
    proxy_id: Annotated[str, 6] = ""


@hide_secrets
class LoginRequest(Struct, frozen=True):
    """Request for ``Login``."""

    auth_method: Annotated[str, 1] = ""
    bearer_token: Annotated[SecretStr, 2] = ""
    meta: Annotated[dict[str, str] | None, 3] = None
    namespace: Annotated[str, 4] = ""
    partition: Annotated[str, 5] = ""
    datacenter: Annotated[str, 6] = ""


@hide_secrets
class LogoutRequest(Struct, frozen=True):
    """Request for ``Logout``."""

    token: Annotated[SecretStr, 1] = ""
    datacenter: Annotated[str, 2] = ""


class DnsRequest(Struct, frozen=True):
    """Request for ``Query``; the DNS message has no length prefix."""

    message: Annotated[bytes, 1] = b""
    protocol: Annotated[int, 2] = 0


class SignRequest(Struct, frozen=True):
    """Request for ``Sign``."""

    csr: Annotated[str, 1] = ""


class ListedServer(NamedTuple):
    """A server in the response of ``WatchServers``; the address has no port."""

    id: str
    address: str
    version: str


def servers_response(servers: Iterable[ListedServer]) -> bytes:
    """Encode a response of ``WatchServers``."""
    return b"".join(
        message(1, text(1, id_) + text(2, address) + text(3, version))
        for id_, address, version in servers
    )


def features_response() -> bytes:
    """Encode the response of ``GetSupportedDataplaneFeatures``."""
    return b"".join(
        message(1, number(1, feature) + number(2, is_supported))
        for feature, is_supported in _FEATURES.items()
    )


def bootstrap_response(proxy: NodeService, node: str, datacenter: str) -> bytes:
    """Encode the response of ``GetEnvoyBootstrapParams``."""
    settings = proxy.proxy_config
    identity = settings.destination_service_name or proxy.service
    logs = settings.access_logs
    is_logged = logs.enabled and not logs.problem()
    return b"".join(
        (
            text(2, identity),
            text(3, NAMESPACE),
            text(4, NAMESPACE),
            text(5, datacenter),
            struct_field(6, dict(sorted((settings.config or {}).items()))),
            text(8, node),
            text(9, json.dumps(access_log(logs)) if is_logged else ""),
            text(10, identity),
        )
    )


def login_response(token: ACLToken) -> bytes:
    """Encode the response of ``Login``."""
    return message(1, text(1, token.accessor_id) + text(2, token.secret_id))


def roots_response(roots: CARoots) -> bytes:
    """Encode a response of ``WatchRoots``."""
    listed = b"".join(message(3, _root(root)) for root in roots.roots or ())
    return text(1, roots.active_root_id) + text(2, roots.trust_domain) + listed


def _root(root: CARoot) -> bytes:
    seconds, nanoseconds = divmod(root.rotated_out_at, 1_000_000_000)
    return b"".join(
        (
            text(1, root.id),
            text(2, root.name),
            number(3, root.serial_number),
            text(4, root.signing_key_id),
            text(5, root.root_cert),
            texts(6, root.intermediate_certs),
            number(7, root.active),
            message(8, number(1, seconds or _ZERO_TIME_S) + number(2, nanoseconds)),
        )
    )
