"""Encoding and decoding of xDS protobuf messages.

This module is not imported until the first Envoy connects.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import pkgutil
import re
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from pyconsul.lib import protobuf
from pyconsul.lib.private_keys import hide_private_keys
from pyconsul.mesh.envoy.clusters import CLUSTER
from pyconsul.mesh.envoy.delta import Request, Response
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.tls import SECRET
from pyconsul_support.bounded import BoundedDict

with warnings.catch_warnings():  # the generated code is older than the library
    warnings.simplefilter("ignore")
    # These classes are created at run time and have no static types.
    _messages: Any = importlib.import_module("envoy.service.discovery.v3.discovery_pb2")
    _json: Any = importlib.import_module("google.protobuf.json_format")
    _factory: Any = importlib.import_module("google.protobuf.message_factory")
    _pool: Any = importlib.import_module("google.protobuf.descriptor_pool").Default()

_TYPE_NAME = re.compile(r"((?:envoy|xds|udpa)(?:\.[a-z][a-z0-9_]*)+)\.[A-Z].*")
_parts = BoundedDict[bytes, bytes]()
_NODE_TAG = b"\x0a"
_NAME_LENGTH_MAX = 4096


class _MessageTypes:
    """A descriptor pool that imports the types of ``Any`` fields on first use.

    Users can name any of Envoy's extensions, and importing all of them takes seconds.
    """

    def FindMessageTypeByName(self, name: str) -> Any:
        """Return the descriptor of a message type; raises ``KeyError``."""
        try:
            return _pool.FindMessageTypeByName(name)
        except KeyError:
            if match := _TYPE_NAME.fullmatch(name):
                _import_package(match[1])
        return _pool.FindMessageTypeByName(name)


MESSAGE_TYPES = _MessageTypes()


def _import_package(name: str) -> None:
    """Import the generated modules of a protobuf package, if it exists."""
    with warnings.catch_warnings(), contextlib.suppress(ImportError):
        warnings.simplefilter("ignore")
        paths: list[str] = getattr(importlib.import_module(name), "__path__", [])
        for module in pkgutil.iter_modules(paths):
            if module.name.endswith("_pb2"):
                importlib.import_module(f"{name}.{module.name}")


class Node(NamedTuple):
    """The proxy ID and version of a connected Envoy."""

    id: str
    version: tuple[int, int, int]
    name: str
    """The catalog node on which the proxy is registered, if Envoy names one."""


_CONTENT = re.compile(r"goo\.gle/debug.*?(?=\n *: |\Z)", re.DOTALL)
"""Matches the copy of a rejected resource that Envoy includes in its error message.

The match ends before the reason for the rejection.
"""


class Received(NamedTuple):
    """A decoded delta discovery request from Envoy."""

    request: Request
    refusal: str
    """Envoy's reason for rejecting the previous response, or ``""``."""


def _decode(data: bytes) -> Any:
    try:
        return _messages.DeltaDiscoveryRequest.FromString(data)
    except Exception as error:  # protobuf's exceptions have no common base class
        raise ValueError(f"invalid DeltaDiscoveryRequest: {error}") from None


def read_node(start: bytes) -> Node | None:
    """Decode the node at the start of a first request; raises ``ValueError``."""
    if start.startswith(_NODE_TAG):  # Encoders write the fields in order.
        start = protobuf.message(*next(protobuf.each_field(start)))
    message = _decode(start)
    if not message.HasField("node"):
        return None
    build = message.node.user_agent_build_version.version
    version = (build.major_number, build.minor_number, build.patch)
    field = message.node.metadata.fields.get("node_name")
    node = Node(message.node.id, version, field.string_value if field else "")
    if max(len(node.id), len(node.name)) > _NAME_LENGTH_MAX:
        text = f"node.id and node_name can have at most {_NAME_LENGTH_MAX} characters"
        raise ValueError(text)
    return node


def read(data: bytes) -> Received:
    """Decode a ``DeltaDiscoveryRequest``; raises ``ValueError``."""
    message = _decode(data)
    request = Request(
        message.type_url,
        tuple(message.resource_names_subscribe),
        tuple(message.resource_names_unsubscribe),
        dict(message.initial_resource_versions),
        message.response_nonce,
        message.HasField("error_detail"),
    )
    return Received(request, _reason(message.error_detail.message))


def _reason(refusal: str) -> str:
    """Return Envoy's rejection reason on one line, without the rejected resource.

    The resource can contain private keys, which must not be logged.
    """
    reason = " ".join(_CONTENT.sub("", refusal).split()).strip(" :")
    return hide_private_keys(reason)


def resource(name: str, version: str, content: Plain) -> bytes:
    """Encode one xDS resource for inclusion in a ``DeltaDiscoveryResponse``.

    The function ``response`` builds the full message by concatenating such encoded
    resources. Raises ``ValueError`` if ``content`` is not a valid resource.
    """
    kind: str = content["@type"]
    try:
        # The proxies of a service have equal secrets, and equal listeners but for
        # their addresses.
        encode = _cached if kind == SECRET else _encoded
        packed = {"type_url": kind, "value": encode(content)}
    except (_json.ParseError, TypeError) as error:
        raise ValueError(f"{name}: {error}") from None
    item = {"name": name, "version": version, "resource": packed}
    return _messages.DeltaDiscoveryResponse(resources=[item]).SerializeToString()


def _parsed(content: Plain) -> Any:
    type_name: str = content["@type"].rpartition("/")[2]
    message = _factory.GetMessageClass(MESSAGE_TYPES.FindMessageTypeByName(type_name))()
    fields = {key: value for key, value in content.items() if key != "@type"}
    return _json.ParseDict(fields, message, descriptor_pool=MESSAGE_TYPES)


def _encoded(content: Plain) -> bytes:
    """Encode a message. Concatenation adds fields, and the items of a repeated one."""
    if content["@type"] == CLUSTER and "transport_socket" in content:
        # The callers of an upstream differ only in their certificates.
        shared = dict(content)
        own = {"@type": CLUSTER, "transport_socket": shared.pop("transport_socket")}
        return _cached(shared) + _parsed(own).SerializeToString()
    chains: Any = content.get("filter_chains")
    if not isinstance(chains, list):
        return _parsed(content).SerializeToString()
    head = _parsed(content | {"filter_chains": []}).SerializeToString()
    return head + b"".join(
        _cached({"@type": content["@type"], "filter_chains": [chain]}, _with_one_chain)
        for chain in cast("list[Any]", chains)
    )


def _with_one_chain(listener: Plain) -> bytes:
    """Encode a filter chain. Most HTTP filters are the same for all services."""
    chain: Plain = listener["filter_chains"][0]
    match chain:
        case {"filters": [*others, {"typed_config": {"@type": str()}} as last]} if (
            isinstance(last["typed_config"].get("http_filters"), list)
        ):
            filters: list[Any] = last["typed_config"]["http_filters"]
        case _:
            return _parsed(listener).SerializeToString()
    manager: Plain = last["typed_config"] | {"http_filters": []}
    chain = chain | {"filters": [*others, last | {"typed_config": manager}]}
    message = _parsed(listener | {"filter_chains": [chain]})
    message.filter_chains[0].filters[-1].typed_config.value += b"".join(
        _cached({"@type": manager["@type"], "http_filters": [item]}) for item in filters
    )
    return message.SerializeToString()


def _cached(content: Plain, encode: Callable[[Plain], bytes] = _encoded) -> bytes:
    """Encode a part that many resources have. Parsing is slower than hashing."""
    key = hashlib.sha256(json.dumps(content).encode()).digest()
    if (data := _parts.get(key)) is None:
        _parts.put(key, data := encode(content))
    return data


def response(delta: Response) -> bytes:
    """Encode ``delta`` as an xDS ``DeltaDiscoveryResponse`` protobuf message.

    The resources in ``delta`` are already encoded, and are appended to the other
    fields.
    """
    frame = _messages.DeltaDiscoveryResponse(
        type_url=delta.kind, removed_resources=delta.removed, nonce=delta.nonce
    )
    return b"".join(
        [frame.SerializeToString(), *(item.data for item in delta.resources)]
    )
