"""A snapshot of Consul restores here, and ours there, with all that it has."""

from __future__ import annotations

import base64
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]

SERVICE = {
    "Service": "web",
    "ID": "web-1",
    "Tags": ["v1"],
    "Meta": {"a": "b"},
    "Port": 80,
    "Weights": {"Passing": 7, "Warning": 2},
    "TaggedAddresses": {"wan": {"Address": "192.0.2.1", "Port": 8080}},
}
CHECK = {"CheckID": "up", "Name": "up", "Status": "warning", "ServiceID": "web-1"}
NODE = {"Node": "db1", "Address": "10.0.0.9", "NodeMeta": {"rack": "7"}}
ENTRY = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
QUERY = {"Name": "near-", "Template": {"Type": "name_prefix_match"}}
QUERY |= {"Service": {"Service": "${name.suffix}", "OnlyPassing": True}}


def fill(agent: RunningAgent) -> None:
    """Write one record of each table that a user fills."""
    agent.put("/v1/kv/plain?flags=42", bytes(range(256)))
    agent.put("/v1/kv/empty", b"")
    agent.put("/v1/catalog/register", NODE | {"Service": SERVICE, "Check": CHECK})
    agent.put("/v1/config", ENTRY)
    assert agent.request("POST", "/v1/query", QUERY)[0] == 200
    session = {"Node": "db1", "Checks": [], "Name": "s", "TTL": "1h", "LockDelay": "3s"}
    held = agent.put("/v1/session/create", session)["ID"]
    assert agent.put(f"/v1/kv/lock?acquire={held}", b"mine")


def seen(agent: RunningAgent) -> dict[str, Any]:
    """Return what a user sees of those records.

    Consul 1.7 keeps no indexes of nodes and checks in a snapshot.
    """
    (query,) = agent.get("/v1/query")
    # Consul 1.7 lacks these fields, so pyconsul must show their zero values.
    if isinstance(agent, RealConsul):
        query["Service"] |= {"Peer": "", "SamenessGroup": ""}
        query["Service"]["Failover"] |= {"Targets": None}
    (session,) = agent.get("/v1/session/list")
    (instance,) = agent.get("/v1/health/service/web")
    (entry,) = agent.get("/v1/config/service-defaults")
    return {
        "keys": agent.get("/v1/kv/?recurse"),
        "query": {name: query[name] for name in ("ID", "Name", "Template", "Service")},
        "session": session,
        "node": {name: instance["Node"][name] for name in ("Node", "Address", "Meta")},
        "service": {name: instance["Service"][name] for name in SERVICE},
        "checks": [(check["CheckID"], check["Status"]) for check in instance["Checks"]],
        "entry": {name: entry[name] for name in ENTRY},
    }


@pytest.mark.parametrize(
    ("source", "target"),
    [(RunningAgent, RealConsul), (RealConsul, RunningAgent)],
    ids=["ours there", "theirs here"],
)
def test_a_snapshot_restores_in_the_other(
    agents: Callable[..., RunningAgent], tmp_path: Path, source: Any, target: Any
) -> None:
    file = str(tmp_path / "state.snap")
    first = agents("-dev", node="first", kind=source)
    fill(first)
    before = seen(first)
    assert base64.b64decode(before["keys"][2]["Value"]) == bytes(range(256))
    done = first.run("snapshot", "save", file)
    assert done.returncode == 0, done
    second = agents("-dev", node="second", kind=target)
    done = second.run("snapshot", "restore", file)
    assert done.returncode == 0, done
    assert seen(second) == before
    # It goes on from there.
    second.put("/v1/kv/plain", b"later")
    (entry,) = second.get("/v1/kv/plain")
    assert entry["ModifyIndex"] > before["keys"][2]["ModifyIndex"]
    if target is RealConsul:  # Consul keeps the datacenter ID for the way back.
        known = first.get("/v1/status/identity")["DatacenterID"]
        assert second.run("snapshot", "save", file).returncode == 0
        assert first.run("snapshot", "restore", file).returncode == 0
        assert first.get("/v1/status/identity")["DatacenterID"] == known


@pytest.mark.parametrize(
    ("source", "target"),
    [(RunningAgent, RealConsul), (RealConsul, RunningAgent)],
    ids=["ours there", "theirs here"],
)
def test_the_root_of_certificates_goes_on_signing_in_the_other(
    agents: Callable[..., RunningAgent], tmp_path: Path, source: Any, target: Any
) -> None:
    def has_root(found: dict[str, Any]) -> bool:
        return bool(found["Roots"])

    file = str(tmp_path / "state.snap")
    first = agents("-dev", node="first", kind=source)
    before = first.eventually("/v1/connect/ca/roots", has_root)
    assert first.run("snapshot", "save", file).returncode == 0
    second = agents("-dev", node="second", kind=target)
    second.eventually("/v1/connect/ca/roots", has_root)
    assert second.run("snapshot", "restore", file).returncode == 0
    after = second.get("/v1/connect/ca/roots")
    assert after["ActiveRootID"] == before["ActiveRootID"]
    assert after["TrustDomain"] == before["TrustDomain"]
    issued = second.get("/v1/agent/connect/ca/leaf/web")
    root = x509.load_pem_x509_certificate(before["Roots"][0]["RootCert"].encode())
    leaf = x509.load_pem_x509_certificate(issued["CertPEM"].encode())
    leaf.verify_directly_issued_by(root)


def test_consul_restores_a_snapshot_with_virtual_ips(agents, tmp_path):
    file = str(tmp_path / "state.snap")
    first = agents("-dev", node="first")
    native = {"Service": "web", "Port": 1, "Connect": {"Native": True}}
    first.put("/v1/catalog/register", NODE | {"Service": native})
    first.eventually("/v1/catalog/connect/web", lambda found: "240.0.0.1" in str(found))
    assert first.run("snapshot", "save", file).returncode == 0
    second = agents("-dev", node="second", kind=RealConsul)
    done = second.run("snapshot", "restore", file)
    assert done.returncode == 0, done
    assert len(second.get("/v1/catalog/connect/web")) == 1
