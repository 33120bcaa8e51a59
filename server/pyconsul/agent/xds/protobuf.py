"""Messages of xDS to bytes and back; imported once the first Envoy is there."""

from __future__ import annotations

import importlib
import re
import warnings
from typing import Any, NamedTuple

from pyconsul.mesh.envoy.delta import Request, Response
from pyconsul.mesh.envoy.inputs import Plain

with warnings.catch_warnings():  # generated code a little older than the library
    warnings.simplefilter("ignore")
    # Their classes are made at run time, so that no type is known of them.
    _messages: Any = importlib.import_module("envoy.service.discovery.v3.discovery_pb2")
    _json: Any = importlib.import_module("google.protobuf.json_format")
    _MESSAGES = (
        "config.cluster.v3.cluster",
        "config.endpoint.v3.endpoint",
        "config.listener.v3.listener",
        "config.route.v3.route",
        "extensions.filters.http.grpc_http1_bridge.v3.config",
        "extensions.filters.http.grpc_stats.v3.config",
        "extensions.filters.http.rbac.v3.rbac",
        "extensions.filters.http.router.v3.router",
        "extensions.filters.listener.original_dst.v3.original_dst",
        "extensions.filters.listener.tls_inspector.v3.tls_inspector",
        "extensions.filters.network.http_connection_manager.v3.http_connection_manager",
        "extensions.filters.network.rbac.v3.rbac",
        "extensions.filters.network.sni_cluster.v3.sni_cluster",
        "extensions.filters.network.tcp_proxy.v3.tcp_proxy",
        "extensions.transport_sockets.tls.v3.tls",
        "extensions.upstreams.http.v3.http_protocol_options",
    )
    for _message in _MESSAGES:  # what stands inside of others is found by its name
        importlib.import_module(f"envoy.{_message}_pb2")


class Node(NamedTuple):
    """Who asks."""

    id: str
    version: tuple[int, int, int]


_CONTENT = re.compile(r"goo\.gle/debug.*?(?=\n *: |\Z)", re.DOTALL)
"""What was refused, as text; a reason may follow."""
_KEY = re.compile(r"-+BEGIN [A-Z ]*PRIVATE KEY.*?(-+END [A-Z ]*KEY-+|\Z)", re.DOTALL)


class Received(NamedTuple):
    """A message of Envoy."""

    request: Request
    node: Node | None
    refusal: str
    """Why it did not take what it was told last."""


def read(data: bytes) -> Received:
    """Return a request; raises ``ValueError``."""
    try:
        message = _messages.DeltaDiscoveryRequest.FromString(data)
    except Exception as error:  # the library's own, of no common kind
        raise ValueError(f"no DeltaDiscoveryRequest: {error}") from None
    request = Request(
        message.type_url,
        tuple(message.resource_names_subscribe),
        tuple(message.resource_names_unsubscribe),
        dict(message.initial_resource_versions),
        message.response_nonce,
        message.HasField("error_detail"),
    )
    node = None
    if message.HasField("node"):
        build = message.node.user_agent_build_version.version
        version = (build.major_number, build.minor_number, build.patch)
        node = Node(message.node.id, version)
    return Received(request, node, _reason(message.error_detail.message))


def _reason(refusal: str) -> str:
    """Return why Envoy refuses something, in one line and without the thing itself.

    That can have private keys, which may not get into logs.
    """
    reason = " ".join(_CONTENT.sub("", refusal).split()).strip(" :")
    return _KEY.sub("<hidden>", reason)


def resource(name: str, version: str, content: Plain) -> bytes:
    """Return a resource as a part of a response; raises ``ValueError``."""
    try:
        item: Plain = {"name": name, "version": version, "resource": content}
        message = _messages.DeltaDiscoveryResponse()
        _json.ParseDict({"resources": [item]}, message)
    except (_json.ParseError, TypeError) as error:
        raise ValueError(f"{name}: {error}") from None
    return message.SerializeToString()


def response(told: Response) -> bytes:
    """Return a response. Parts of a message make the whole by standing together."""
    frame = _messages.DeltaDiscoveryResponse(
        type_url=told.kind, removed_resources=told.removed, nonce=told.nonce
    )
    return b"".join([frame.SerializeToString(), *(one.data for one in told.resources)])
