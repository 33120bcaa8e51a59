"""Two datacenters that trust certificates and tokens alone."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from certificates import server_files
from cluster import Cluster, Loopback, Node, running
from manual_policies import policy

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
pytestmark = pytest.mark.timeout(240)


def secured(folder: Path, datacenter: str, certificate_of: str = "") -> dict[str, Any]:
    """Return settings that let nobody in without a certificate and a token."""
    files = {
        "ca_file": str(folder / "consul-agent-ca.pem"),
        "cert_file": str(
            folder / f"{certificate_of or datacenter}-server-consul-0.pem"
        ),
        "key_file": str(
            folder / f"{certificate_of or datacenter}-server-consul-0-key.pem"
        ),
    }
    tokens = dict.fromkeys(("default", "agent"), ROOT)
    if datacenter == "dc1":
        tokens["initial_management"] = ROOT
    return {
        "datacenter": datacenter,
        "primary_datacenter": "dc1",
        **files,
        "verify_incoming": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "retry_interval_wan": "1s",
        "acl": {
            "enabled": True,
            "default_policy": "deny",
            "enable_token_replication": True,
            "tokens": tokens,
        },
    }


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Cluster]]:
    """``dc2`` has a client agent; ``dc3`` shows the certificate of ``dc2``."""
    files = tmp_path_factory.mktemp("files")
    server_files(files, "dc1", "dc2")
    clusters: dict[str, Cluster] = {}
    with contextlib.ExitStack() as stack:
        network = Loopback()
        for number, name in enumerate(("dc1", "dc2", "dc3")):
            settings = secured(files, name, "dc2" if name == "dc3" else "")
            if clusters:
                settings["retry_join_wan"] = [clusters["dc1"].nodes[0].address]
                rules = policy("docs/how-to/secure/acls.md", 'acl = "write"')
                clusters["dc1"].nodes[0].eventually("/v1/acl/token/self", bool)
                token = made(clusters["dc1"].nodes[0], rules)
                settings["acl"]["tokens"]["replication"] = token
            clusters[name] = stack.enter_context(
                running(
                    tmp_path_factory.mktemp(name),
                    1,
                    int(name == "dc2"),
                    network=network,
                    settings=settings,
                    first=1 + 10 * number,
                )
            )
        yield clusters


def made(node: Node, rules: str, **more: Any) -> str:
    """Return the secret of a new token with these rules."""
    name = f"p{len(node.get('/v1/acl/policies'))}"
    node.put("/v1/acl/policy", {"Name": name, "Rules": rules})
    return node.put("/v1/acl/token", {"Policies": [{"Name": name}], **more})["SecretID"]


def wait_for_replication(server: Node, secret: str) -> None:
    """Wait for the stored copy. A lookup by secret could be answered by the primary."""
    server.eventually(
        "/v1/acl/tokens", lambda tokens: secret in [t["SecretID"] for t in tokens], 30
    )


def test_requests_pass_with_a_certificate_and_a_token(
    world: dict[str, Cluster],
) -> None:
    first, client = world["dc1"].nodes[0], world["dc2"].clients[0]
    secret = made(first, 'key_prefix "a" { policy = "write" }')
    wait_for_replication(world["dc2"].nodes[0], secret)
    for asked, datacenter in ((first, "dc2"), (client, "dc1")):
        path = f"/v1/kv/a?dc={datacenter}&token={secret}"
        assert asked.put(path, b"1") is True
        status, answer, _ = asked.request(
            "PUT", f"/v1/kv/b?dc={datacenter}&token={secret}", b"1"
        )
        assert status == 403
        assert answer.endswith("lacks permission 'key:write' on \"b\"")


def test_rights_are_known_while_the_primary_is_away(world: dict[str, Cluster]) -> None:
    first, second = world["dc1"].nodes[0], world["dc2"].nodes[0]
    secret = made(first, 'key_prefix "a" { policy = "write" }')
    wait_for_replication(second, secret)
    # The mesh is enabled by default, so its two replicators appear once they succeed.
    copies = second.eventually(
        "/v1/operator/replication", lambda status: len(status["Copies"]) == 6, 30
    )["Copies"]
    assert [one["Error"] for one in copies] == [""] * 6
    first.kill()
    try:
        assert second.put(f"/v1/kv/a?token={secret}", b"2") is True
        assert second.request("PUT", f"/v1/kv/b?token={secret}", b"2")[0] == 403
        local = second.put("/v1/acl/token", {"Local": True})
        assert second.get(f"/v1/acl/token/{local['AccessorID']}")["Local"] is True
        assert second.request("PUT", "/v1/acl/token", {})[0] == 500
    finally:
        first.start()
        first.eventually("/v1/status/leader", bool)


def test_a_certificate_of_another_datacenter_is_not_asked(
    world: dict[str, Cluster],
) -> None:
    first = world["dc1"].nodes[0]
    first.eventually("/v1/catalog/datacenters", lambda found: "dc3" in found)
    status, answer, _ = first.request("GET", "/v1/kv/a?dc=dc3")
    assert status == 500
    assert "server.dc3.consul" in answer
