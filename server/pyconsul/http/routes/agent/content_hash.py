"""Compute a service's ``ContentHash``, which follows that of Consul 1.20.

It is the hash of the Go struct ``AgentService``, whose fields were determined by
reproducing the hashes that Consul 1.20 reports.
"""

from __future__ import annotations

from pyconsul.http.bodies.encoding import newer_dict, proxy_dict
from pyconsul.lib.go_hash import NIL, hash_map, hash_struct, hash_value
from pyconsul.types.records import NodeService


def content_hash(service: NodeService) -> str:
    """Return a service definition's ``ContentHash`` as 16 hex digits.

    The running time is linear in the size of the definition.
    """
    weights = service.weights
    connect = service.connect or {}
    native = {"Native": True, "SidecarService": None}
    fields: dict[str, int] = {
        "Kind": hash_value(service.kind),
        "ID": hash_value(service.id),
        "Service": hash_value(service.service),
        "Tags": hash_value(service.tags or []),
        "Meta": hash_value(service.meta or {}),
        "Port": hash_value(service.port),
        "Address": hash_value(service.address),
        "SocketPath": hash_value(service.socket_path),
        "TaggedAddresses": hash_map(
            {
                tag: hash_struct(
                    "ServiceAddress",
                    {
                        "Address": hash_value(address.address),
                        "Port": hash_value(address.port),
                    },
                )
                for tag, address in (service.tagged_addresses or {}).items()
            }
        ),
        "Weights": hash_struct(
            "AgentWeights",
            {
                "Passing": hash_value(weights.passing if weights else 1),
                "Warning": hash_value(weights.warning if weights else 1),
            },
        ),
        "EnableTagOverride": hash_value(service.enable_tag_override),
        "CreateIndex": hash_value(0),
        "ModifyIndex": hash_value(0),
        "ContentHash": hash_value(""),
        "PeerName": hash_value(""),
        "Proxy": NIL
        if service.proxy is None
        else hash_value(proxy_dict(service.proxy)),
        "Connect": (
            hash_struct(
                "AgentServiceConnect",
                {name: hash_value(value) for name, value in native.items()},
            )
            if connect.get("Native")
            else NIL
        ),
    }
    # Unset newer fields are left out, as Consul 1.20 does.
    fields |= {name: hash_value(value) for name, value in newer_dict(service).items()}
    return f"{hash_struct('AgentService', fields):016x}"
