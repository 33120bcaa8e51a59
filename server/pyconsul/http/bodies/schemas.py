"""Schemas of the catalog request bodies that describe nodes, services and checks.

The agent endpoints, which accept more spellings, reuse these schemas.
"""

from __future__ import annotations

from typing import Any

from pyconsul.http.bodies.decoding import (
    ANY,
    BOOL,
    BYTES,
    DURATION,
    INT,
    STRING,
    UINT,
    Named,
    Shape,
    list_of,
    map_of,
)

CHECK_ID = Named(STRING, "types.CheckID")
STRINGS = map_of(STRING)
STRING_LISTS = map_of(list_of(STRING), [])

ADDRESS = Shape({"Address": STRING, "Port": INT}, go_type="structs.ServiceAddress")
_WEIGHTS = Shape({"Passing": INT, "Warning": INT}, go_type="structs.Weights")


def WEIGHTS(value: Any, where: str) -> dict[str, Any]:
    """Validate a service's DNS weights, which are given as ``Passing`` and ``Warning``.

    A weight that the JSON object omits becomes 0, not the default weight of 1.
    ``where`` names the field in error messages.
    """
    return {"Passing": 0, "Warning": 0, **_WEIGHTS(value, where)}


MESH_GATEWAY = Shape({"Mode": STRING}, go_type="structs.MeshGatewayConfig")
UPSTREAM = Shape(
    {
        "DestinationType": STRING,
        "DestinationNamespace": STRING,
        "DestinationPartition": STRING,
        "DestinationPeer": STRING,
        "DestinationName": STRING,
        "Datacenter": STRING,
        "LocalBindAddress": STRING,
        "LocalBindPort": INT,
        "LocalBindSocketPath": STRING,
        "LocalBindSocketMode": STRING,
        "Config": map_of(ANY, None),
        "MeshGateway": MESH_GATEWAY,
        "CentrallyConfigured": BOOL,
    },
    aliases={
        "destination_type": "DestinationType",
        "destination_namespace": "DestinationNamespace",
        "destination_partition": "DestinationPartition",
        "destination_peer": "DestinationPeer",
        "destination_name": "DestinationName",
        "local_bind_address": "LocalBindAddress",
        "local_bind_port": "LocalBindPort",
        "local_bind_socket_path": "LocalBindSocketPath",
        "local_bind_socket_mode": "LocalBindSocketMode",
        "mesh_gateway": "MeshGateway",
    },
    opaque=True,
)
EXPOSE_PATH = Shape(
    {
        "ListenerPort": INT,
        "Path": STRING,
        "LocalPathPort": INT,
        "Protocol": STRING,
        "ParsedFromCheck": BOOL,
    },
    aliases={"listener_port": "ListenerPort", "local_path_port": "LocalPathPort"},
)
PROXY = Shape(
    {
        "DestinationServiceName": STRING,
        "DestinationServiceID": STRING,
        "LocalServiceAddress": STRING,
        "LocalServicePort": INT,
        "LocalServiceSocketPath": STRING,
        "Mode": STRING,
        "Config": map_of(ANY, None),
        "Upstreams": Named(list_of(UPSTREAM), "structs.Upstreams"),
        "MeshGateway": MESH_GATEWAY,
        "Expose": Shape(
            {"Checks": BOOL, "Paths": list_of(EXPOSE_PATH)},
            go_type="structs.ExposeConfig",
        ),
        "TransparentProxy": Shape(
            {"OutboundListenerPort": INT, "DialedDirectly": BOOL},
            aliases={
                "outbound_listener_port": "OutboundListenerPort",
                "dialed_directly": "DialedDirectly",
            },
        ),
    },
    aliases={
        "destination_service_name": "DestinationServiceName",
        "destination_service_id": "DestinationServiceID",
        "local_service_address": "LocalServiceAddress",
        "local_service_port": "LocalServicePort",
        "local_service_socket_path": "LocalServiceSocketPath",
        "mesh_gateway": "MeshGateway",
        "transparent_proxy": "TransparentProxy",
    },
    opaque=True,
)

NODE_SERVICE = Shape(
    {
        "Kind": Named(STRING, "structs.ServiceKind"),
        "ID": STRING,
        "Service": STRING,
        "Tags": list_of(STRING),
        "Address": STRING,
        "TaggedAddresses": map_of(ADDRESS, {}),
        "Meta": STRINGS,
        "Port": INT,
        "SocketPath": STRING,
        "Weights": WEIGHTS,
        "EnableTagOverride": BOOL,
        "Proxy": PROXY,
        "Connect": Shape({"Native": BOOL, "SidecarService": ANY}, opaque=True),
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    },
    go_type="structs.NodeService",
)

DEFINITION = Shape(
    {
        "HTTP": STRING,
        "TLSServerName": STRING,
        "TLSSkipVerify": BOOL,
        "Header": STRING_LISTS,
        "Method": STRING,
        "Body": STRING,
        "DisableRedirects": BOOL,
        "TCP": STRING,
        "H2PING": STRING,
        "Interval": DURATION,
        "OutputMaxSize": UINT,
        "Timeout": DURATION,
        "DeregisterCriticalServiceAfter": DURATION,
        "ScriptArgs": list_of(STRING),
        "DockerContainerID": STRING,
        "Shell": STRING,
        "GRPC": STRING,
        "GRPCUseTLS": BOOL,
        "AliasNode": STRING,
        "AliasService": STRING,
        "TTL": DURATION,
    },
    aliases={
        "IntervalDuration": "Interval",
        "TimeoutDuration": "Timeout",
        "DeregisterCriticalServiceAfterDuration": "DeregisterCriticalServiceAfter",
    },
    ignore_unknown=True,
    opaque=True,
)

HEALTH_CHECK = Shape(
    {
        "Node": STRING,
        "CheckID": CHECK_ID,
        "Name": STRING,
        "Status": STRING,
        "Notes": STRING,
        "Output": STRING,
        "ServiceID": STRING,
        "ServiceName": STRING,
        "ServiceTags": list_of(STRING),
        "Type": STRING,
        "Interval": STRING,
        "Timeout": STRING,
        "ExposedPort": INT,
        "Definition": DEFINITION,
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    },
    go_type="structs.HealthCheck",
)

NODE = Shape(
    {
        "ID": STRING,
        "Node": STRING,
        "Address": STRING,
        "Datacenter": STRING,
        "TaggedAddresses": STRINGS,
        "Meta": STRINGS,
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    },
    go_type="api.Node",
)

REGISTER = Shape(
    {
        "Datacenter": STRING,
        "ID": Named(STRING, "types.NodeID"),
        "Node": STRING,
        "Address": STRING,
        "TaggedAddresses": STRINGS,
        "NodeMeta": STRINGS,
        "Service": NODE_SERVICE,
        "Check": HEALTH_CHECK,
        "Checks": Named(list_of(HEALTH_CHECK), "structs.HealthChecks"),
        "SkipNodeUpdate": BOOL,
    },
    go_type="structs.RegisterRequest",
)

DEREGISTER = Shape(
    {
        "Datacenter": STRING,
        "Node": STRING,
        "Address": STRING,
        "ServiceID": STRING,
        "CheckID": CHECK_ID,
    }
)

TXN_OP = Shape(
    {
        "KV": Shape(
            {
                "Verb": Named(STRING, "api.KVOp"),
                "Key": STRING,
                "Value": BYTES,
                "Flags": UINT,
                "Index": UINT,
                "Session": STRING,
            },
            go_type="api.KVTxnOp",
        ),
        "Node": Shape(
            {"Verb": Named(STRING, "api.NodeOp"), "Node": NODE},
            go_type="api.NodeTxnOp",
        ),
        "Service": Shape(
            {
                "Verb": Named(STRING, "api.ServiceOp"),
                "Node": STRING,
                "Service": NODE_SERVICE.with_go_type("api.AgentService"),
            },
            go_type="api.ServiceTxnOp",
        ),
        "Check": Shape(
            {
                "Verb": Named(STRING, "api.CheckOp"),
                "Check": HEALTH_CHECK.with_go_type("api.HealthCheck"),
            },
            go_type="api.CheckTxnOp",
        ),
    },
    go_type="api.TxnOp",
)
