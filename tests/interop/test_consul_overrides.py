"""Overrides with a real Consul as the client agent, and as the reader of a snapshot."""

import pytest
from real_consul import NewConsul, RealConsul, needs_consul, needs_new_consul

pytestmark = [
    pytest.mark.interop,
    pytest.mark.parametrize(
        "kind",
        [
            pytest.param(RealConsul, marks=needs_consul, id="old"),
            pytest.param(NewConsul, marks=needs_new_consul, id="current"),
        ],
    ),
]
RULE = {"Service": "web", "Drain": True, "AddTags": ["live"], "Weight": 7}
HEALTH = "/v1/health/service/web"


def test_consuls_client_agent_serves_a_rule_and_does_not_undo_it(
    agents, tmp_path, kind
):
    server = agents("-dev", node="server")
    flags = f"-data-dir={tmp_path / 'client'}", "-hcl=disable_update_check = true"
    join = f"-retry-join=127.0.0.1:{server.ports['serf_lan']}", "-retry-interval=1s"
    client = agents(*flags, *join, node="client", kind=kind)
    for name, overridable in ("web1", False), ("web2", True):
        service = {"Name": "web", "ID": name, "EnableTagOverride": overridable}
        client.put("/v1/agent/service/register", service | {"Tags": ["blue"]})
    cached = f"{HEALTH}?passing&cached"
    client.eventually(cached, lambda found: len(found) == 2)
    server.put("/v1/override/out", RULE)
    client.eventually(cached, lambda found: found == [])
    assert len(client.get(f"{HEALTH}?tag=live")) == 2

    server.put("/v1/override/node-out", {"Node": "client", "Drain": True})

    # A reload starts a full sync, which removes the stray service.
    stray = {"Node": "client", "SkipNodeUpdate": True, "Service": {"Service": "stray"}}
    server.put("/v1/catalog/register", stray)
    client.put("/v1/agent/reload", None)
    server.eventually("/v1/catalog/service/stray", lambda found: found == [])
    assert client.get(cached) == []
    assert client.get("/v1/agent/services")["web2"]["Tags"] == ["blue"]
    assert "_maintenance" not in client.log.read_text()
    assert "_node_maintenance" in str(client.get(HEALTH))
    server.request("DELETE", "/v1/override/node-out")
    server.request("DELETE", "/v1/override/out")
    found = client.eventually(cached, lambda found: len(found) == 2)
    assert [entry["Service"]["Tags"] for entry in found] == [["blue"]] * 2


def test_consul_restores_only_the_registered_records(agents, tmp_path, kind):
    first, file = agents("-dev", node="first"), str(tmp_path / "state.snap")
    service = {"Service": "web", "Tags": ["blue"]}
    first.put(
        "/v1/catalog/register",
        {"Node": "n", "Address": "127.0.0.9", "Service": service},
    )
    first.put("/v1/override/web-out", RULE)
    assert first.run("snapshot", "save", file).returncode == 0
    assert "web-out" in str(first.run("migrate", "status", "-rollback").stdout)

    consul = agents("-dev", node="consul", kind=kind)
    assert consul.run("snapshot", "restore", file).returncode == 0
    [entry] = consul.get(f"{HEALTH}?passing")
    assert entry["Service"]["Tags"] == ["blue"]
    done = first.run("override", "list", f"-http-addr=127.0.0.1:{consul.ports['http']}")
    assert "without overrides" in done.stderr
