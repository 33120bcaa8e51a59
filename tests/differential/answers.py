"""The reads that show a server's state, and the comparison of their answers."""

import json
import re

from differential.values import GATEWAYS, NODES, PEERS, SERVICES
from pyconsul.entry_kinds.base import Role
from pyconsul.entry_kinds.registry import KINDS, kinds_with

_KINDS = [kind for kind in KINDS if kind != "sameness-group"]
_CATALOG = ["internal/ui/nodes", "session/list", "kv/k?recurse", "query"]
_ACL = ["acl/tokens", "acl/policies", "acl/roles"]
_AUTH = ["acl/auth-methods", "acl/binding-rules"]
_TOUCHED = {
    "catalog": _CATALOG[:2],
    "txn": _CATALOG[:3],
    "kv": _CATALOG[2:3],
    "session": _CATALOG[1:],
    "query": _CATALOG[3:],
    "acl/policy": ["acl/policies"],
    "acl/role": ["acl/roles"],
    "acl/token": ["acl/tokens"],
    "acl/auth-method": _AUTH,
    "acl/binding-rule": _AUTH[1:],
    "connect/intentions": ["config/service-intentions"],
    "peering": ["peerings"],
    "operator": ["operator/autopilot/configuration"],
    "internal": [],
    "snapshot": [],
}
RECORDS = [*_CATALOG, *_ACL, *_AUTH, "peerings", *(f"config/{k}" for k in _KINDS)]
"""The reads that list every record."""
_DERIVED = {
    ("catalog", "txn"): [
        "catalog/services",
        *(f"catalog/node/{node}" for node in NODES),
        *(f"health/service/{name}" for name in SERVICES),
    ],
    ("catalog", "txn", "config"): [
        *(f"health/connect/{name}" for name in SERVICES),
        *(f"catalog/gateway-services/{name}" for name in GATEWAYS),
    ],
    ("config", "internal"): [f"discovery-chain/{name}" for name in SERVICES],
    ("config", "connect"): ["connect/intentions"],
    ("config", "peering"): ["exported-services"],
    ("peering",): [
        *(f"peering/{name}" for name in PEERS),
        *(f"health/service/{name}?peer={peer}" for name in SERVICES for peer in PEERS),
    ],
    ("acl",): [
        f"acl/{kind}/{name}"
        for kind in ("policy/name", "auth-method")
        for name in ("one", "two")
    ],
}
RECONCILED = re.compile("api-gateway|peering")
"""Matches the reads of the records that the leader changes after a write."""
_CHAIN_FIELDS = ("Protocol", "StartNode", "AutoVirtualIPs", "ManualVirtualIPs")
_ZERO_TIME = "0001-01-01T00:00:00Z"


def touched(operation):
    """Return the reads of the records that an operation writes."""
    path = operation["path"]
    if path.startswith("config"):
        kind = path.split("/")[1] if "/" in path else operation["body"].get("Kind")
        return [f"config/{kind}"] if kind in _KINDS else []
    return next(reads for prefix, reads in _TOUCHED.items() if path.startswith(prefix))


def record_of(operation):
    """Return a value that is equal for most writes of the same record."""
    body = operation.get("body")
    body = body if isinstance(body, dict) else {}
    if operation["path"].startswith("catalog/"):
        return body.get("Node"), (body.get("Service") or {}).get("Service")
    if "Kind" in body:
        return f"config/{body['Kind']}/{body.get('Name', 'mesh')}"
    return (
        operation.get("index_of")
        or operation.get("defines")
        or (operation["path"].partition("?")[0])
    )


def affected(operations):
    """Return every read that the operations can affect, directly or indirectly."""
    areas = {op["path"].partition("?")[0].partition("/")[0] for op in operations}
    reads = [read for operation in operations for read in touched(operation)]
    if areas & {"catalog", "txn"}:
        reads += _CATALOG
    if areas & {"config", "internal"}:
        reads += [f"config/{kind}" for kind in kinds_with(Role.CHAIN_INPUT)]
    if "acl" in areas:
        reads += _ACL
    if any(read.endswith(("api-gateway", "-route")) for read in reads):
        reads.append("config/bound-api-gateway")
    for sources, derived in _DERIVED.items():
        if areas.intersection(sources):
            reads += derived
    return [*dict.fromkeys(reads)]


def comparable(status, answer):
    """Reduce an answer to its data. The conformance suite tests the formats."""
    if status != 200:
        return f"status {status}"
    if isinstance(answer, list):
        # Only Consul's list of nodes for its UI includes the imported ones.
        answer = [item for item in answer if not item.get("PeerName")]
        # Only Consul lists a service that is exported to no peer.
        answer = [item for item in answer if _reduced(item).keys() != {"Service"}]
    if isinstance(answer, dict) and (chain := answer.get("Chain")):
        # The comparison of Envoy resources covers the rest of a chain.
        kept = {key: chain.get(key) for key in _CHAIN_FIELDS}
        answer = kept | {"Targets": sorted(chain["Targets"])}
    return _reduced(answer) or None


def _reduced(value):
    if isinstance(value, list):
        return [_reduced(item) for item in value]
    if not isinstance(value, dict):
        return value
    kept = {key: _reduced(item) for key, item in value.items()}
    return {key: item for key, item in kept.items() if item and item != _ZERO_TIME}


def differences(consul, pyconsul, where=""):
    """Yield the path and both values of each field that differs."""
    if consul == pyconsul:
        return
    if isinstance(consul, dict) and isinstance(pyconsul, dict):
        for key in sorted(consul.keys() | pyconsul.keys()):
            yield from differences(consul.get(key), pyconsul.get(key), f"{where}.{key}")
    elif not (isinstance(consul, list) and isinstance(pyconsul, list)):
        yield where, consul, pyconsul
    elif len(consul) != len(pyconsul):
        only = [item for item in consul if item not in pyconsul]
        yield where, only, [item for item in pyconsul if item not in consul]
    elif sorted(map(_text, consul)) == sorted(map(_text, pyconsul)):
        yield f"{where}(order)", consul, pyconsul
    else:
        for pair in zip(consul, pyconsul, strict=True):
            yield from differences(*pair, f"{where}[]")


def _text(value):
    return json.dumps(value, sort_keys=True)
