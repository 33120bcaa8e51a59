"""A client that talks to an agent as Envoy does, with a thousandth of its weight."""

from __future__ import annotations

import asyncio
import functools
import importlib
import json
import re
import warnings
from typing import Any

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived

from pyconsul.agent.xds.protobuf import MESSAGE_TYPES
from pyconsul.lib.grpc import framed, messages

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    discovery: Any = importlib.import_module("envoy.service.discovery.v3.discovery_pb2")
    clusters: Any = importlib.import_module("envoy.config.cluster.v3.cluster_pb2")
    Packed: Any = importlib.import_module("google.protobuf.any_pb2").Any
    json_format: Any = importlib.import_module("google.protobuf.json_format")

PREFIX = "type.googleapis.com/envoy.config."
TYPES = {
    "clusters": PREFIX + "cluster.v3.Cluster",
    "endpoints": PREFIX + "endpoint.v3.ClusterLoadAssignment",
    "listeners": PREFIX + "listener.v3.Listener",
    "routes": PREFIX + "route.v3.RouteConfiguration",
    "secrets": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
}
KINDS = {url: kind for kind, url in TYPES.items()}
PATH = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
_WINDOW = 1 << 24


class LightEnvoy(asyncio.Protocol):
    """Subscribes to all that its proxy has, and acknowledges it."""

    def __init__(
        self,
        proxy: str,
        token: str = "",
        *,
        version: int = 18,
        node: str = "",
        previous: LightEnvoy | None = None,
    ) -> None:
        self._node = node
        self.resources: dict[str, dict[str, Any]] = {kind: {} for kind in TYPES}
        """``Any`` messages by kind and name."""
        self.outcome: tuple[int, str] | None = None
        self.times: dict[str, float] = {}
        """When something of a kind came last."""
        self.responses: list[tuple[str, list[str], list[str]]] = []
        self._proxy, self._token, self._version = proxy, token, version
        self._subscribed: dict[str, set[str]] = {
            kind: set() for kind in ("endpoints", "routes", "secrets")
        }
        self._http = H2Connection(H2Configuration(client_side=True))
        self._data = bytearray()
        self.transport: Any = None
        self.versions: dict[str, dict[str, str]] = {kind: {} for kind in TYPES}
        if previous is not None:  # Envoy has reconnected.
            self.resources, self.versions = previous.resources, previous.versions
            self._subscribed = previous._subscribed

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        http = self._http
        http.initiate_connection()
        http.increment_flow_control_window(_WINDOW)
        headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", PATH),
            (":authority", "agent"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ]
        if self._token:
            headers.append(("x-consul-token", self._token))
        http.send_headers(1, headers)
        http.increment_flow_control_window(_WINDOW, 1)
        self._start()

    def _start(self) -> None:
        node = {
            "id": self._proxy,
            "cluster": self._proxy,
            "user_agent_build_version": {
                "version": {"major_number": 1, "minor_number": self._version}
            },
        }
        if self._node:
            node["metadata"] = {"node_name": self._node}
        for kind in TYPES:
            names = sorted(self._subscribed.get(kind, ()))
            if names or kind not in self._subscribed:
                self._ask(
                    kind,
                    node=node if kind == "clusters" else None,
                    resource_names_subscribe=names,
                    initial_resource_versions=self.versions[kind],
                )

    def data_received(self, data: bytes) -> None:
        for event in self._http.receive_data(data):
            if isinstance(event, DataReceived):
                size = event.flow_controlled_length
                self._http.acknowledge_received_data(size, 1)
                self._data += event.data
            elif isinstance(event, TrailersReceived | ResponseReceived):
                said = dict(event.headers or ())
                if b"grpc-status" in said:
                    text = said.get(b"grpc-message", b"").decode()
                    self.outcome = (int(said[b"grpc-status"]), text)
        for message in messages(self._data):
            self._take(discovery.DeltaDiscoveryResponse.FromString(message))
        self._flush()

    @property
    def has_all_subscribed(self) -> bool:
        """Whether each resource that a cluster or listener names has arrived."""
        subscribed = self._subscribed.items()
        return all(names <= self.resources[kind].keys() for kind, names in subscribed)

    def close(self) -> None:
        self.transport.abort()

    def _take(self, answer: Any) -> None:
        kind = KINDS[answer.type_url]
        self.times[kind] = asyncio.get_running_loop().time()
        have = self.resources[kind]
        for one in answer.resources:
            have[one.name] = one.resource
            self.versions[kind][one.name] = one.version
        for name in answer.removed_resources:
            have.pop(name, None)
            self.versions[kind].pop(name, None)
        names = [one.name for one in answer.resources]
        self.responses.append((kind, names, list(answer.removed_resources)))
        self._ask(kind, response_nonce=answer.nonce)
        if kind == "clusters":
            self._subscribe("endpoints", {n for n, one in have.items() if _by_eds(one)})
        elif kind == "listeners":
            text = b"".join(one.value for one in have.values())
            if b"HttpConnectionManager" in text or b"DownstreamTlsContext" in text:
                named = "".join(_as_json(one.value) for one in have.values())
                wanted = re.findall(r'"route_config_name": "([^"]*)"', named)
                self._subscribe("routes", set(wanted))
                wanted = re.findall(r'"name": "([^"]*)", "sds_config": {"ads"', named)
                self._subscribe("secrets", set(wanted))

    def _subscribe(self, kind: str, wanted: set[str]) -> None:
        have, self._subscribed[kind] = self._subscribed[kind], wanted
        if wanted != have:
            self._ask(
                kind,
                resource_names_subscribe=sorted(wanted - have),
                resource_names_unsubscribe=sorted(have - wanted),
            )

    def _ask(self, kind: str, **fields: Any) -> None:
        request = discovery.DeltaDiscoveryRequest(type_url=TYPES[kind], **fields)
        self._send(framed(request.SerializeToString()))
        self._flush()

    def _send(self, data: bytes) -> None:
        self._http.send_data(1, data)

    def _flush(self) -> None:
        if data := self._http.data_to_send():
            self.transport.write(data)


@functools.lru_cache(maxsize=256)
def _as_json(listener: bytes) -> str:
    return json.dumps(plain(Packed(type_url=TYPES["listeners"], value=listener)))


def _by_eds(resource: Any) -> bool:
    return clusters.Cluster.FromString(resource.value).type == clusters.Cluster.EDS


def plain(resource: Any) -> dict[str, Any]:
    """Return a resource as JSON has it."""
    return json_format.MessageToDict(
        resource, preserving_proto_field_name=True, descriptor_pool=MESSAGE_TYPES
    )
