"""Virtual IPs from a restored snapshot to DNS and Envoy, through a client agent."""

import json
import subprocess
from contextlib import ExitStack

import pytest
from foreign import needs
from mesh_proxies.real_envoy import ENVOY, envoys, fetch
from newer_snapshots import UNUSED, archive_of, record, virtual_ip
from polling import eventually
from running_agent import RunningAgent, free_port

pytestmark = needs("dig")


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    directory = tmp_path_factory.mktemp("virtual")
    with ExitStack() as stack:
        server = RunningAgent(directory, "-dev")
        stack.callback(server.stop)
        join = f"-join=127.0.0.1:{server.ports['serf_lan']}"
        agent = RunningAgent(directory, f"-data-dir={directory}/c", join, node="c1")
        stack.callback(agent.stop)
        path = directory / "newer.snap"
        path.write_bytes(archive_of(virtual_ip("api", 7), *UNUSED.values()))
        done = agent.run("snapshot", "restore", str(path))
        assert done.returncode == 0, done
        assert "1  rate-limit config entries" in done.stderr
        outbound = {"OutboundListenerPort": free_port()}
        proxy = {"Mode": "transparent", "TransparentProxy": outbound}
        for name in ("api", "web"):
            connect = {"SidecarService": {"Port": free_port(), "Proxy": proxy}}
            service = {"Name": name, "Port": free_port(), "Connect": connect}
            agent.put("/v1/agent/service/register", service)
        agent.eventually("/v1/catalog/connect/web", bool)
        alias = {"Name": "alias", "Redirect": {"Service": "api"}}
        agent.put("/v1/config", {"Kind": "service-resolver", **alias})
        manual = {"Service": "api", "ManualVIPs": ["127.0.9.1"]}
        assert agent.put("/v1/internal/service-virtual-ip", manual)["Found"]
        yield agent


def resolve(agent, name, kind="A"):
    dig = ["dig", "@127.0.0.1", "-p", str(agent.ports["dns"]), "+short", name, kind]
    return subprocess.check_output(dig, text=True, timeout=30).splitlines()


def test_dns_and_the_catalog_have_the_addresses(client):
    assert resolve(client, "api.virtual.consul") == ["240.0.0.7"]
    assert resolve(client, "web.virtual.dc1.dc.consul") == ["240.0.0.8"]
    assert resolve(client, "web.virtual.consul", "AAAA") == []
    assert resolve(client, "till.virtual.consul") == []
    [proxy] = client.get("/v1/catalog/connect/api")
    tag = {"Address": "240.0.0.7", "Port": proxy["ServicePort"]}
    assert proxy["ServiceTaggedAddresses"]["consul-virtual"] == tag


def test_a_prepared_query_has_an_rfc_2782_name(client):
    query = {"Name": "near", "Service": {"Service": "api"}}
    assert client.request("POST", "/v1/query", query)[0] == 200
    [found] = resolve(client, "_near._tcp.query.consul", "SRV")
    assert [found] == resolve(client, "near.query.consul", "SRV")


def test_a_rejected_snapshot_changes_nothing(client):
    status, text = client.request(
        "PUT", "/v1/snapshot", archive_of(record(65, {"Name": "team"}))
    )
    assert (status, "('team')" in text) == (500, True)
    assert resolve(client, "api.virtual.consul") == ["240.0.0.7"]


@pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")
def test_envoys_outbound_listener_matches_the_addresses(client, tmp_path):
    admin = free_port()

    def matches():
        dump = fetch(admin, "/config_dump?resource=dynamic_listeners")
        listeners = json.loads(dump).get("configs", []) if dump[0] == "{" else []
        return {
            prefix["address_prefix"]: chain["filters"][0]["typed_config"]["cluster"][:4]
            for one in listeners
            if one["name"].startswith("outbound") and "active_state" in one
            for chain in one["active_state"]["listener"]["filter_chains"]
            for prefix in chain.get("filter_chain_match", {}).get("prefix_ranges", [])
        }

    with envoys(tmp_path, f"127.0.0.1:{client.ports['http']}") as start:
        grpc = f"-grpc-addr=127.0.0.1:{client.ports['grpc']}"
        start("-sidecar-for=web", f"-admin-bind=127.0.0.1:{admin}", grpc)
        wanted = {"240.0.0.7": "api.", "240.0.0.9": "api.", "127.0.9.1": "api."}
        eventually(matches, wanted.__eq__)
