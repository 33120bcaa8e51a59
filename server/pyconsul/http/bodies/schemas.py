"""Schemas of the catalog request bodies that describe nodes, services and checks.

The agent endpoints reuse these schemas, and also accept alternative field names.
"""

from __future__ import annotations

from typing import Any, cast

from pyconsul.http.bodies.decoding import (
    BOOL,
    BYTES,
    LONG_DURATION,
    STRING,
    UINT,
    Kind,
    Named,
    Shape,
    list_of,
    map_of,
    unsupported,
)
from pyconsul.http.bodies.record_shapes import shape_of
from pyconsul.types.proxy_config import (
    Connect,
    ExposeConfig,
    MeshGatewayConfig,
    ProxyConfig,
    Upstream,
)
from pyconsul.types.records import (
    HealthCheck,
    HealthCheckDefinition,
    Locality,
    Node,
    NodeService,
    ServiceAddress,
    Weights,
)

CHECK_ID = Named(STRING, "types.CheckID")
STRINGS = map_of(STRING)

_WEIGHTS = shape_of(Weights, {}, go_type="structs.Weights")


def WEIGHTS(value: Any, where: str) -> dict[str, Any]:
    """Validate a service's DNS weights, which are given as ``Passing`` and ``Warning``.

    A weight that the JSON object omits becomes 0, not the default weight of 1.
    ``where`` names the field in error messages.
    """
    return {"Passing": 0, "Warning": 0, **_WEIGHTS(value, where)}


def _nested() -> dict[type, Kind]:
    nested: dict[type, Kind] = {Weights: WEIGHTS}
    # The options reproduce Consul's error messages. Inner structs must come first.
    options: dict[Any, dict[str, Any]] = {
        ServiceAddress: {"go_type": "structs.ServiceAddress"},
        MeshGatewayConfig: {"go_type": "structs.MeshGatewayConfig"},
        ExposeConfig: {"go_type": "structs.ExposeConfig"},
        Upstream: {"opaque": True},
        ProxyConfig: {"opaque": True},
        Connect: {"opaque": True},
        HealthCheckDefinition: {"opaque": True, "ignore_unknown": True},
    }
    for struct, given in options.items():
        nested[struct] = shape_of(struct, nested, **given)
    definition = cast("Shape", nested[HealthCheckDefinition])
    for name in ("ExpectedStatus", "ExpectedBody", "expected_status", "expected_body"):
        # If the catalog dropped these fields, an external check would pass wrongly.
        rejected = unsupported(name, "expectations outside an agent's own checks")
        definition = definition.with_field(name, rejected)
    return nested | {HealthCheckDefinition: definition}


NESTED = _nested()
"""The validators of the structs inside services and checks."""

NODE_SERVICE = shape_of(
    NodeService, NESTED, snake_case=False, go_type="structs.NodeService"
)
HEALTH_CHECK = shape_of(HealthCheck, NESTED, go_type="structs.HealthCheck")
NODE = shape_of(Node, NESTED, go_type="api.Node")

# The servers reject a registration with a ``PeerName``, with Consul's error.
_REGISTERED_CHECK = HEALTH_CHECK.with_field("PeerName", STRING)
REGISTER = Shape(
    {
        "Datacenter": STRING,
        "ID": Named(STRING, "types.NodeID"),
        "Node": STRING,
        "Address": STRING,
        "TaggedAddresses": STRINGS,
        "NodeMeta": STRINGS,
        "PeerName": STRING,
        "Service": NODE_SERVICE.with_field("PeerName", STRING),
        "Check": _REGISTERED_CHECK,
        "Checks": Named(list_of(_REGISTERED_CHECK), "structs.HealthChecks"),
        "SkipNodeUpdate": BOOL,
        "Locality": shape_of(Locality, NESTED),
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
                "TTL": LONG_DURATION,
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
