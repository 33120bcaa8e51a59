"""The records of a realistic cluster, at any multiple of the usual size.

Each multiple adds 500 nodes, 300 services of uneven size, 5,000 instances with two
checks each, 20,000 keys, 300 policies and 1,000 tokens. ``node-exporter`` runs on every
node. The nodes have no agents, so the check ``host`` replaces ``serfHealth``, whose
nodes the leader would remove.
"""

from __future__ import annotations

import base64
import uuid
from collections.abc import Iterator
from random import Random
from typing import Any

from secured_cluster import Request, SecuredAgent, put

NODES, SERVICES, KEYS, TOKENS = 500, 300, 20_000, 1_000
INSTANCES_PER_NODE = 10
_KEYS_PER_TRANSACTION = 50


def fill(server: SecuredAgent, scale: int) -> None:
    """Write all records to an empty server."""
    for requests in (_catalog, _keys, _policies, _tokens):
        server.load([*requests(scale)])


def node_name(number: int) -> str:
    return f"host-{number:05}"


def node_token(number: int) -> str:
    """Return the secret of the token that has a node's identity."""
    return _uuid("secret", 2 * number + 1)


def instance_check(scale: int) -> dict[str, str]:
    """Return a check of the first node, for an instance of an ordinary service."""
    return _checks(_service(0, 1, scale) | {"Address": "127.1.0.0"})[0]


def _uuid(*parts: object) -> str:
    return str(uuid.UUID(int=Random(repr(parts)).getrandbits(128), version=4))


def _catalog(scale: int) -> Iterator[Request]:
    for number in range(NODES * scale):
        name = node_name(number)
        address = f"127.1.{number >> 8}.{number & 255}"
        meta = {"zone": f"zone-{number % 3}", "rack": f"r{number // 40}"}
        node = {
            "Node": name,
            "ID": _uuid("node", number),
            "Address": address,
            "Meta": meta | {"os": "debian-12", "class": f"c{number % 5}"},
            "TaggedAddresses": {"lan": address, "wan": address},
        }
        steps: list[Any] = [{"Node": {"Verb": "set", "Node": node}}]
        checks = [{"CheckID": "host", "Name": "Host", "Output": "Agent alive"}]
        for slot in range(INSTANCES_PER_NODE):
            service = _service(number, slot, scale) | {"Address": address}
            steps.append({"Service": {"Verb": "set", "Node": name, "Service": service}})
            checks += _checks(service)
        common = {"Node": name, "Status": "passing"}
        steps += [{"Check": {"Verb": "set", "Check": one | common}} for one in checks]
        yield put("/v1/txn", steps)


def _service(node: int, slot: int, scale: int) -> dict[str, Any]:
    rank = Random(node * INSTANCES_PER_NODE + slot).random() ** 1.3
    name = f"svc-{int(rank * SERVICES * scale):04}" if slot else "node-exporter"
    allocation = _uuid("instance", node, slot)
    return {
        "ID": f"{name}-{allocation}",
        "Service": name,
        "Port": 20_000 + slot,
        "Tags": ["prod", "metrics", "http", "v1.1.0", f"urlprefix-{name}.example.com/"],
        "Meta": {
            "version": "1.1.0",
            "team": f"team-{name[-2:]}",
            "alloc": allocation,
            "metrics_path": "/metrics",
        },
    }


def _checks(service: dict[str, Any]) -> list[dict[str, str]]:
    target = f"{service['Address']}:{service['Port']}"
    outputs = {
        "http": f'HTTP GET http://{target}/health: 200 OK Output: {{"status":"UP"}}',
        "tcp": f"TCP connect {target}: Success",
    }
    return [
        {
            "CheckID": f"service:{service['ID']}:{kind}",
            "Name": f"{service['Service']} {kind}",
            "ServiceID": service["ID"],
            "Output": output,
        }
        for kind, output in outputs.items()
    ]


def _keys(scale: int) -> Iterator[Request]:
    """Half of the keys are short settings, and half are Vault's leases."""
    random = Random(1)
    for first in range(0, KEYS * scale, _KEYS_PER_TRANSACTION):
        steps: list[Any] = []
        for number in range(first, first + _KEYS_PER_TRANSACTION):
            if number % 2:
                key = f"vault/sys/expire/id/{random.randbytes(20).hex()}"
                value = random.randbytes(600)
            else:
                service = number // 2 % (SERVICES * scale)
                key = f"config/svc-{service:04}/setting-{number}"
                value = random.randbytes(20).hex().encode()
            text = base64.b64encode(value).decode()
            steps.append({"KV": {"Verb": "set", "Key": key, "Value": text}})
        yield put("/v1/txn", steps)


def _policies(scale: int) -> Iterator[Request]:
    for number in range(SERVICES * scale):
        name = f"svc-{number:04}"
        rules = f'key_prefix "config/{name}/" {{ policy = "read" }}'
        yield put("/v1/acl/policy", {"Name": name, "Rules": rules})


def _tokens(scale: int) -> Iterator[Request]:
    for number in range(TOKENS * scale):
        token: dict[str, Any] = {"SecretID": _uuid("secret", number)}
        if number % 2:
            identity = {"NodeName": node_name(number // 2), "Datacenter": "dc1"}
            token["NodeIdentities"] = [identity]
        else:
            name = f"svc-{number // 2 % (SERVICES * scale):04}"
            token["ServiceIdentities"] = [{"ServiceName": name}]
            token["Policies"] = [{"Name": name}]
        yield put("/v1/acl/token", token)
