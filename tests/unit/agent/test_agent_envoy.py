"""What Envoys are told, beside what Consul tells them in the same scenario."""

from __future__ import annotations

import asyncio
import copy
import json
import re
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from certificates import server_files
from envoy_comparison import Compared, Resources, steered, trust_domain
from mesh_proxies.light_envoy import LightEnvoy
from mesh_proxies.recorded_xds import (
    FOLDER,
    recorded,
    scenarios,
)
from polling import until
from running_agent import free_ports

from pyconsul.net.rpc.pool import RpcPool
from pyconsul.testing import Agent, run_agent
from pyconsul.types.mesh import FederationState, FederationStateRequest
from pyconsul.types.records import CheckServiceNode, Node, NodeService, Weights

SCENARIOS = scenarios()
MANUAL_IPS = {"10.0.0.1": "api", "10.0.0.2": "db", "10.0.0.3": "cache"}


def mended(expected: Resources) -> Resources:
    """Return the recorded resources without a fault that is not for copying.

    Subsets of one service were there for all services of a terminating gateway, and
    its default one left the others without instances.
    """
    domain = ".default.dc1.internal.TRUSTDOMAIN"
    leaked = {
        f"{subset}.{service}{domain}"
        for subset in ("one", "two")
        for service in ("db", "legacy", "named")
    }
    found = {
        kind: {name: one for name, one in listed.items() if name not in leaked}
        for kind, listed in expected.items()
    }
    for service, port in (("db", 19821), ("legacy", 19822)):
        place = {"socket_address": {"address": "127.0.0.1", "port_value": port}}
        only = {
            "endpoint": {"address": place},
            "health_status": "HEALTHY",
            "load_balancing_weight": 1,
        }
        found["endpoints"][service + domain]["endpoints"] = [{"lb_endpoints": [only]}]
    (listener,) = found["listeners"].values()
    listener["filter_chains"] = [
        chain
        for chain in listener["filter_chains"]
        if leaked.isdisjoint(
            chain.get("filter_chain_match", {}).get("server_names", ())
        )
    ]
    return found


def with_virtual_ips(expected: Resources, proxy: str, agent: Agent) -> Resources:
    """Return the recorded resources with the virtual IPs that Consul 1.11 introduced.

    A transparent proxy matches a service's assigned address after its manual one.
    """

    def assigned(service: str) -> dict[str, Any]:
        path = f"/v1/discovery-chain/{service}"
        found = agent.wait_for(path, lambda found: found["Chain"].get("AutoVirtualIPs"))
        (address,) = found["Chain"]["AutoVirtualIPs"]
        return {"address_prefix": address, "prefix_len": 32}

    expected = copy.deepcopy(expected)
    listeners = expected["listeners"]
    for name in (one for one in listeners if one.startswith("outbound_listener")):
        chains = listeners[name]["filter_chains"]
        for chain in chains:
            ranges = chain.get("filter_chain_match", {}).get("prefix_ranges")
            if ranges and (service := MANUAL_IPS.get(ranges[0]["address_prefix"])):
                ranges.append(assigned(service))
        if proxy == "db-sidecar-proxy":
            # The upstream web has no manual address, so it had no filter chain.
            web = json.loads(
                json.dumps(chains[0]).replace("api.default", "web.default")
            )
            web["filter_chain_match"]["prefix_ranges"] = [assigned("web")]
            chains.insert(-1, web)
    return expected


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_proxy_is_told_what_consul_tells_it(name: str) -> None:
    scenario = SCENARIOS[name]
    (port,) = free_ports(1)
    settings = {"connect": {"enabled": True}, **scenario.get("config", {})}
    settings["ports"] = {**settings.get("ports", {}), "grpc": port}
    if token := scenario.get("token", ""):  # of the test's own requests, too
        settings["acl"]["tokens"]["default"] = token
    with run_agent(name="node1", settings=settings) as agent:
        domain = trust_domain(agent)
        for method, path, *body in scenario["requests"]:
            agent.request(method, path, *body)
        for proxy, expected in scenario["resources"].items():
            if name == "terminating":
                expected = mended(expected)
            elif name.startswith("transparent"):
                expected = with_virtual_ips(expected, proxy, agent)
            compared = Compared(expected, domain)
            steered(port, proxy, compared.is_right, token=token)
            assert compared.differences == [], proxy


def test_datacenters_are_connected_by_gateways() -> None:
    scenario = recorded("mesh-gateway-two-datacenters")
    ports = free_ports(2)
    mesh = {"connect": {"enabled": True}}
    here = {**mesh, "ports": {"grpc": ports[0]}}
    there = {**mesh, "ports": {"grpc": ports[1]}, "primary_datacenter": "dc1"}
    with (
        run_agent(name="node1", settings=here) as one,
        run_agent("-datacenter=dc2", name="node2", settings=there) as two,
    ):
        domain = trust_domain(one)
        one.join_datacenter(two)
        path = "/v1/connect/ca/roots"
        two.wait_for(path, lambda found: found["TrustDomain"] == domain)
        for agent, requests in ((two, "requests_dc2"), (one, "requests")):
            for method, path, *body in scenario[requests]:
                agent.request(method, path, *body)
        for proxy, expected in scenario["resources"].items():
            name, _, elsewhere = proxy.partition("@")
            compared = Compared(expected, domain)
            steered(ports[1 if elsewhere else 0], name, compared.is_right)
            assert compared.differences == [], proxy


def test_a_gateway_for_wan_federation_routes_to_servers() -> None:
    path = FOLDER.with_name("consul-1.20") / "wan-gateways.json"
    scenario = json.loads(path.read_text())
    (port,) = free_ports(1)
    settings = {"connect": {"enabled": True}, "ports": {"grpc": port}}
    with run_agent(name="a", settings=settings) as agent:
        server = agent.wait_for("/v1/catalog/service/consul", bool)[0]

        async def publish() -> None:
            # The other datacenters are in no gossip pool, and cannot be queried.
            pool = RpcPool(datacenter="dc1")
            for state in scenario["federation_states"][1:]:
                gateways = [
                    CheckServiceNode(
                        node=Node(node="n", address="127.0.7.9"),
                        service=NodeService(
                            kind="mesh-gateway",
                            service="mesh-gateway",
                            weights=Weights(),
                            address=wan["Address"],
                            port=wan["Port"],
                        ),
                        checks=[],
                    )
                    for gateway in state["MeshGateways"]
                    for wan in [gateway["Service"]["TaggedAddresses"]["wan"]]
                ]
                stored = FederationState(
                    datacenter=state["Datacenter"], mesh_gateways=gateways
                )
                args = FederationStateRequest(op="upsert", state=stored)
                address = f"127.0.0.1:{server['ServicePort']}"
                await pool.call(address, "FederationState.Apply", args, timeout_s=30)
            await pool.close()

        asyncio.run(publish())
        for method, path, *body in scenario["requests"]:
            agent.request(method, path, *body)
        expected = json.dumps(scenario["resources"]["mesh-gateway"]).replace(
            '"127.0.7.1", "port_value": 8300',
            f'"127.0.0.1", "port_value": {server["ServicePort"]}',
        )
        compared = Compared(json.loads(expected), trust_domain(agent))
        steered(port, "mesh-gateway", compared.is_right)
        assert compared.differences == []


def test_an_agent_without_the_extra_starts_and_names_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("pyconsul.agent.xds.server.find_spec", lambda name: None)
    (port,) = free_ports(1)
    with run_agent(settings={"ports": {"grpc": port}}) as agent:
        assert "mesh extra; run \"pip install '.[mesh]'" in agent.log
        assert "xDS" not in agent.request("GET", "/v1/agent/self")


def test_an_agent_names_envoys_that_it_can_tell_what_to_do() -> None:
    (port,) = free_ports(1)
    with run_agent(settings={"ports": {"grpc": port}}) as agent:
        found = agent.request("GET", "/v1/agent/self")["xDS"]
    assert found["Port"] == found["Ports"]["Plaintext"] == port
    # Without one, Nomad starts no sidecar.
    assert re.fullmatch(r"1\.\d+\.\d+", found["SupportedProxies"]["envoy"][0])


def test_envoys_are_told_by_tls(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = server_files(tmp_path, "dc1", "dc2")
    https, port, only_tls = free_ports(3)
    settings = {
        "connect": {"enabled": True},
        "ca_file": old.ca_file,
        "cert_file": old.cert_file,
        "key_file": old.key_file,
        "verify_incoming": True,  # Envoys have no certificate of this authority
        "verify_outgoing": True,
    }
    service = {"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}}
    trusting = ssl.create_default_context(cafile=old.ca_file)
    trusting.check_hostname = False
    trusting.set_alpn_protocols(["h2"])

    def listeners(envoy: LightEnvoy) -> Any:
        return envoy.resources["listeners"]

    def name(envoy: LightEnvoy) -> str:
        shown = envoy.transport.get_extra_info("ssl_object").getpeercert()
        return shown["subjectAltName"][0][1]

    def told(port: int, tls: ssl.SSLContext | None = None) -> Any:
        return steered(port, "web-sidecar-proxy", listeners, tls)

    with run_agent(
        settings={**settings, "ports": {"https": https, "grpc": port}}
    ) as agent:
        trust_domain(agent)
        agent.request("PUT", "/v1/agent/service/register", service)
        assert told(port, trusting)
        assert told(port)  # of this machine, as before the agent had TLS

        def renewed(envoy: LightEnvoy) -> Any:
            """Replace the certificate; this connection stays, others get the new."""
            if not listeners(envoy):
                return None
            for have, other in (
                (old.cert_file, new.cert_file),
                (old.key_file, new.key_file),
            ):
                Path(have).write_bytes(Path(other).read_bytes())
            agent.request("PUT", "/v1/agent/reload")
            return name(envoy), envoy.transport.is_closing()

        proxy = "web-sidecar-proxy"
        assert steered(port, proxy, renewed, trusting) == ("server.dc1.consul", False)
        assert steered(port, proxy, name, trusting) == "server.dc2.consul"

    ports = {"https": https, "grpc": port, "grpc_tls": only_tls}
    with run_agent(settings={**settings, "ports": ports}) as agent:
        trust_domain(agent)
        agent.request("PUT", "/v1/agent/service/register", service)
        assert told(only_tls, trusting)
        assert told(port)

        def refused(envoy: LightEnvoy) -> bool:
            return envoy.transport.is_closing()

        assert steered(only_tls, proxy, refused)
        assert "rejected an Envoy without TLS: from=127.0.0.1" in caplog.text


KEY = r"-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEIBKg\n-----END EC PRIVATE KEY-----\n"


@pytest.mark.parametrize(
    ("said", "shown"),
    [
        ("missing ): (", "missing ): ("),
        (
            f'goo.gle/debugstr  \n  name: "a"\n  key {{\n    inline_string: "{KEY}"\n'
            "  }\n  : Proto constraint validation failed (Name: too short)\n",
            "Proto constraint validation failed (Name: too short)",
        ),
        (
            f'Invalid duration: Want more: goo.gle/debugstr \n inline_string: "{KEY}',
            "Invalid duration: Want more",
        ),
        (f"no such key: {KEY} in b", r"no such key: <hidden>\n in b"),
        (f"cut off: {KEY[:40]}", "cut off: <hidden>"),
    ],
)
def test_what_envoy_refuses_is_not_in_the_log(said: str, shown: str) -> None:
    from pyconsul.agent.xds import protobuf

    request = protobuf._messages.DeltaDiscoveryRequest()
    request.error_detail.message = said
    found = protobuf.read(request.SerializeToString()).refusal
    assert found == shown


class Health(BaseHTTPRequestHandler):
    """Answers as an Envoy does that lets a check through."""

    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/health" else 404)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        pass


@pytest.mark.parametrize("was_https", [False, True])
def test_checks_ask_where_a_proxy_lets_them_through(was_https) -> None:
    port, nobody, exposed = free_ports(3)
    ports = {"grpc": port, "expose_min_port": exposed, "expose_max_port": exposed + 1}
    proxy = {"SidecarService": {"Proxy": {"Expose": {"Checks": True}}}}
    service = {"Name": "web", "Port": nobody, "Connect": proxy}
    check = {
        "ID": "up",
        "Name": "up",
        "ServiceID": "web",
        "HTTP": f"http://127.0.0.1:{nobody}/health",
        "Interval": "1s",
    }

    def exposing(envoy: LightEnvoy) -> Any:
        """Register the check once there is an Envoy; it is to be let through."""
        if envoy.resources["listeners"] and not registered:
            registered.append(agent.request("PUT", "/v1/agent/check/register", check))
        return [name for name in envoy.resources["listeners"] if "health" in name]

    registered: list[Any] = []
    with run_agent(settings={"connect": {"enabled": True}, "ports": ports}) as agent:
        trust_domain(agent)
        agent.request("PUT", "/v1/agent/service/register", service)
        if was_https:  # Only the definition changes then, and not the check's record.
            https = {"HTTP": check["HTTP"].replace("http", "https")}
            agent.request("PUT", "/v1/agent/check/register", check | https)
        found = steered(port, "web-sidecar-proxy", exposing)
        assert found == [f"exposed_path_health:0.0.0.0:{exposed}"]
        with ThreadingHTTPServer(("127.0.0.1", exposed), Health) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()

            def passing(checks: Any) -> bool:
                return bool(checks) and checks[0]["Status"] == "passing"

            path = "/v1/health/checks/web?filter=CheckID==up"
            (shown,) = agent.wait_for(path, passing)
            assert shown["ExposedPort"] == exposed
            server.shutdown()


def test_grpc_checks_are_let_through_too() -> None:
    port, own, exposed = free_ports(3)
    ports = {"grpc": port, "expose_min_port": exposed, "expose_max_port": exposed + 1}
    proxy = {"SidecarService": {"Proxy": {"Expose": {"Checks": True}}}}
    check = {"CheckID": "up", "GRPC": f"127.0.0.1:{own}/db", "Interval": "1s"}
    service = {"Name": "web", "Port": own, "Connect": proxy, "Check": check}
    name = f"exposed_path_grpchealthv1HealthCheck:0.0.0.0:{exposed}"

    def exposing(envoy: LightEnvoy) -> Any:
        found = envoy.resources["listeners"], envoy.resources["clusters"]
        return found if name in found[0] and len(found[1]) > 1 else None

    with run_agent(settings={"connect": {"enabled": True}, "ports": ports}) as agent:
        trust_domain(agent)
        agent.request("PUT", "/v1/agent/service/register", service)
        _, clusters = steered(port, "web-sidecar-proxy", exposing)
        # The service as such speaks TCP: requests need a way that speaks HTTP/2.
        assert f"exposed_cluster_{own}" in clusters
        (shown,) = agent.request("GET", "/v1/health/checks/web")
        assert shown["ExposedPort"] == exposed


@pytest.mark.parametrize("has_acls", [True, False])
def test_acls_keep_a_proxy_from_exposing_another_services_checks(has_acls) -> None:
    port, own, exposed = free_ports(3)
    ports = {"grpc": port, "expose_min_port": exposed, "expose_max_port": exposed + 1}
    root = "11111111-2222-3333-4444-555555555555"
    tokens = {"initial_management": root, "agent": root, "default": root}
    acl = {"enabled": has_acls, "default_policy": "deny", "tokens": tokens}
    settings = {"connect": {"enabled": True}, "acl": acl, "ports": ports}
    check = {"HTTP": f"http://127.0.0.1:{own}/health", "Interval": "1h"}

    def add_proxy(destination: str) -> None:
        proxy = {"DestinationServiceName": destination, "DestinationServiceID": "app"}
        body = {"Kind": "connect-proxy", "Name": f"{destination}-proxy", "Port": own}
        body["Proxy"] = proxy | {"Expose": {"Checks": True}}
        agent.request("PUT", "/v1/agent/service/register", body)

    def exposes(proxy: str) -> bool:
        found = steered(port, proxy, lambda e: e.resources["listeners"], token=root)
        return any("health" in name for name in found)

    with run_agent(settings=settings) as agent:
        trust_domain(agent)
        add_proxy("web")
        assert not exposes("web-proxy")  # It can be registered before its instance.
        service = {"Name": "web", "ID": "app", "Port": own, "Check": check}
        agent.request("PUT", "/v1/agent/service/register", service)
        until(lambda: exposes("web-proxy"))
        add_proxy("db")
        assert exposes("db-proxy") is not has_acls
        (shown,) = agent.request("GET", "/v1/agent/checks").values()
        assert shown["ExposedPort"] == exposed


def test_who_may_not_steer_a_proxy_is_not_told_of_it() -> None:
    (port,) = free_ports(1)
    root = "11111111-2222-3333-4444-555555555555"
    tokens = {"initial_management": root, "agent": root, "default": root}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    settings = {"connect": {"enabled": True}, "acl": acl, "ports": {"grpc": port}}
    with run_agent(settings=settings) as agent:
        trust_domain(agent)
        service = {"Name": "web", "Port": 1, "Connect": {"SidecarService": {}}}
        agent.request("PUT", "/v1/agent/service/register", service)
        rules = {"Name": "web", "Rules": 'service "web" { policy = "write" }'}
        agent.request("PUT", "/v1/acl/policy", rules)
        body = {"Policies": [{"Name": "web"}]}
        made = agent.request("PUT", "/v1/acl/token", body)

        def outcome(envoy: LightEnvoy) -> Any:
            return envoy.outcome

        proxy = "web-sidecar-proxy"
        assert steered(port, proxy, outcome) == (7, "permission denied")
        unknown = "unauthenticated: ACL not found"
        assert steered(port, proxy, outcome, token="nobody") == (16, unknown)
        old = "Envoy 1.14.0 is too old and is not supported by Consul"
        assert steered(port, proxy, outcome, token=root, version=14) == (3, old)

        def ended(envoy: LightEnvoy) -> Any:
            """Take the token away as soon as it was of use."""
            if envoy.resources["listeners"] and not gone:
                gone.append(time.monotonic())
                agent.request("DELETE", f"/v1/acl/token/{made['AccessorID']}")
            return envoy.outcome

        gone: list[float] = []
        assert steered(port, proxy, ended, token=made["SecretID"]) == (16, unknown)
