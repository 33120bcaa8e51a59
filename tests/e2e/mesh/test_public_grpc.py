"""The public gRPC services and xDS for agentless proxies, on a server with ACLs."""

import asyncio
import base64
import json
import re
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

import dnslib
import polling
import public_grpc as api
import pytest
from cryptography import x509
from mesh_proxies.light_envoy import LightEnvoy, plain
from public_grpc import Client, encode, pod, receive, repeated, with_status
from running_agent import free_ports

from pyconsul.agent.dataplane.methods import METHODS
from pyconsul.agent.xds import public_calls
from pyconsul.agent.xds import server as xds_server
from pyconsul.lib import protobuf
from pyconsul.lib.input_budget import INPUT_BYTES_MAX
from pyconsul.mesh.certificates import make_key, make_request
from pyconsul.mesh.settings import Settings
from pyconsul.testing import run_agent

ROOT = "5e1f3c1a-0000-4000-8000-00000000aaaa"
MESH = {"connect": {"enabled": True}}
CAPTURES = Path(__file__).parents[2] / "data/consul-1.20/public-grpc.json"
CALLS = json.loads(CAPTURES.read_text())["calls"]


class Server:
    def __init__(self, agent, port):
        self.agent, self.port = agent, port
        self.client = Client(f"127.0.0.1:{port}")

    def put(self, path, body=None, method="PUT"):
        return self.agent.request(method, f"/v1/{path}", body)

    def get(self, path):
        return self.put(path, method="GET")

    def csr(self, service):
        domain = self.get("connect/ca/roots")["TrustDomain"]
        uri = f"spiffe://{domain}/ns/default/dc/dc1/svc/{service}"
        return make_request(make_key(Settings()), uri)

    @asynccontextmanager
    async def envoy(self, proxy, token, node="pods"):
        _, envoy = await asyncio.get_running_loop().create_connection(
            lambda: LightEnvoy(proxy, token, node=node), "127.0.0.1", self.port
        )
        try:
            yield envoy
        finally:
            envoy.close()


@pytest.fixture(scope="module")
def server():
    [port] = free_ports(1)
    # The DNS service does not need the DNS port.
    settings = MESH | {"ports": {"grpc": port, "dns": -1}}
    with run_agent(settings=settings, token=ROOT) as agent:
        running = Server(agent, port)
        agent.wait_for("/v1/agent/connect/ca/leaf/ready")
        running.put("acl/auth-method", api.AUTH_METHOD)
        rule = api.BINDING_RULE | {"Selector": 'value.name != "unbound"'}
        running.put("acl/binding-rule", rule)
        defaults = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
        running.put("config", defaults)
        web = pod("web", Config={"envoy_prometheus_bind_addr": "0.0.0.0:20200"})
        running.put("catalog/register", web)
        instance = {"Service": {"ID": "web-1", "Service": "web"}, "Check": None}
        running.put("catalog/register", web | instance)
        with closing(running.client):
            yield running


until = partial(polling.until_async, seconds=api.TIMEOUT_S, pause=0.01)


def health(envoy):
    return [
        host["health_status"]
        for resource in envoy.resources["endpoints"].values()
        for group in plain(resource).get("endpoints", ())
        for host in group.get("lb_endpoints", ())
    ]


def certificate(envoy):
    text = json.dumps([plain(item) for item in envoy.resources["secrets"].values()])
    match = re.search(r'"certificate_chain": {"inline_string": "([^"]*)"', text)
    return match and match[1]


# -- the calls that were captured from Consul


def layout(message):
    return [number for number, _ in protobuf.fields(message)]


def test_the_captures_cover_every_method():
    assert {call["method"].removeprefix(api.PREFIX) for call in CALLS} == set(METHODS)


def test_the_captured_calls_get_the_responses_of_consul(server):
    secret = ""
    for call in CALLS:
        method, given = call["method"].removeprefix(api.PREFIX), call["request"]
        request = base64.b64decode(call["request_base64"])
        # Only the credentials of the captured cluster are replaced.
        if given.get("csr"):
            request = encode({1: server.csr("web")})
        elif len(given.get("bearer_token", "")) > 1:
            name = "unbound" if call["status"] == "PERMISSION_DENIED" else "web"
            request += encode({2: api.bearer(name)})
        elif method == api.LOGOUT and given["token"] != ROOT:
            request = encode({1: secret})
        token = call["metadata"].get("x-consul-token", "")
        status, response = server.client.call(method, request, token)
        assert status == call["status"], (method, call["about"], response)
        if status != "OK":
            # pyconsul does not name a service that the token cannot read.
            expected = re.sub(
                r' on "web-sidecar-proxy"|: go-jose.*', "", call["message"]
            )
            assert re.sub(r"(?<=parsing token): .*", "", response) == expected
            continue
        expected = base64.b64decode(call["response_base64"])
        if method == api.DNS:
            ours, theirs = (
                dnslib.DNSRecord.parse(protobuf.decode(message)[1])
                for message in (response, expected)
            )
            assert (ours.header, ours.rr) == (theirs.header, theirs.rr)
        elif method in (api.BOOTSTRAP, api.FEATURES, api.LOGOUT):
            assert response == expected
        else:
            assert layout(response) == layout(expected)
        if method in (api.SERVERS, api.LOGIN, api.ROOTS):
            field = 3 if method == api.ROOTS else 1
            [ours], [theirs] = repeated(response, field), repeated(expected, field)
            assert ours.keys() == theirs.keys()
            assert ours.get(8) == theirs.get(8)
        if method == api.LOGIN:
            secret = ours[2].decode()
            stored = server.get(f"acl/token/{ours[1].decode()}")
            assert stored["SecretID"] == secret
            assert stored["Description"].endswith('{"pod":"default/web-1"}')


# -- the other behaviour of the methods


def test_a_signed_certificate_is_issued_by_the_watched_root(server):
    _, secret = server.client.login("web")
    [root] = repeated(server.client.call(api.ROOTS, token=secret)[1], 3)
    _, response = server.client.call(api.SIGN, {1: server.csr("web")}, secret)
    leaf = x509.load_pem_x509_certificate(protobuf.decode(response)[2])
    leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(root[5]))
    status, _ = server.client.call(api.SIGN, {1: server.csr("db")}, secret)
    assert status == "PERMISSION_DENIED"


@pytest.mark.parametrize("method", [api.SERVERS, api.ROOTS])
def test_a_stream_ends_when_its_token_is_deleted(server, method):
    _, secret = server.client.login("web")
    responses = server.client.stream(method, token=secret)
    assert receive(responses)[0] == "OK"
    assert server.client.call(api.LOGOUT, {1: secret}) == ("OK", b"")
    assert receive(responses) == ("UNAUTHENTICATED", "ACL not found")


def test_bootstrap_parameters_by_node_id_for_a_gateway_with_access_logs(server):
    node_id = "0a0a0a0a-0000-4000-8000-00000000000b"
    gateway = {"Kind": "mesh-gateway", "ID": "g1", "Service": "edge", "Port": 1}
    gateway["Proxy"] = {"AccessLogs": {"Enabled": True, "Type": "stderr"}}
    node = {"Node": "other", "ID": node_id, "Address": "127.0.7.32"}
    server.put("catalog/register", node | {"Service": gateway})
    _, response = server.client.call(api.BOOTSTRAP, {1: node_id, 3: "g1"}, ROOT)
    fields = protobuf.decode(response)
    assert (fields[2], fields[8], fields[10]) == (b"edge", b"other", b"edge")
    assert json.loads(fields[9])["name"] == "envoy.access_loggers.stderr"


@pytest.mark.parametrize(
    ("method", "message", "text"),
    [
        (api.BOOTSTRAP, {2: "pods", 6: "web-1-proxy", 5: "team"}, "namespace must"),
        (api.BOOTSTRAP, {2: 7}, "wire type"),
        (api.BOOTSTRAP, {2: b"\xff"}, "UTF-8"),
        (api.LOGIN, {1: "m", 5: "team"}, "partition must"),
        (api.LOGIN, b"\x1a\x00" * 2000, "too many fields"),
        (api.LOGOUT, {}, "token is required"),
        (api.DNS, {1: b"x", 2: 2}, "not a DNS query"),
        (api.SIGN, {1: "no PEM"}, ""),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_invalid_request_is_rejected(server, method, message, text):
    status, details = server.client.call(method, message, ROOT)
    assert status == "INVALID_ARGUMENT"
    assert text in details


def test_running_calls_count_in_the_input_budget(server, monkeypatch):
    monkeypatch.setattr(public_calls, "TASKS_BYTES", INPUT_BYTES_MAX * 2 // 3)
    with closing(Client(f"127.0.0.1:{server.port}")) as client:
        for _ in range(2):  # A call that has ended counts no longer.
            assert client.call(api.FEATURES, token=ROOT)[0] == "OK"
        first = client.stream(api.SERVERS, token=ROOT)
        assert receive(first)[0] == "OK"
        second = client.stream(api.SERVERS, token=ROOT)
        assert receive(first)[0] in ("UNAVAILABLE", "RESOURCE_EXHAUSTED")
        second.cancel()


def test_a_dns_response_is_not_shared_between_tokens(server):
    request = {1: bytes(dnslib.DNSRecord.question("web.service.consul").pack()), 2: 2}
    for token, answers in ((ROOT, 1), ("", 0), (ROOT, 1)):
        _, response = server.client.call(api.DNS, request, token)
        assert len(dnslib.DNSRecord.parse(protobuf.decode(response)[1]).rr) == answers
    assert server.client.call(api.DNS, request, ROOT[:-1] + "b")[0] == "UNAUTHENTICATED"


def test_without_acls_and_the_mesh_extra_the_services_need_no_token(monkeypatch):
    monkeypatch.setattr(xds_server, "is_installed", lambda: False)
    monkeypatch.setitem(sys.modules, "pyconsul.agent.xds.streams", None)
    [port] = free_ports(1)
    with (
        run_agent(settings=MESH | {"ports": {"grpc": port}}) as agent,
        closing(Client(f"127.0.0.1:{port}")) as client,
    ):
        [listed] = repeated(client.call(api.SERVERS)[1], 1)
        own = agent.request("GET", "/v1/agent/self")["Config"]
        assert listed[1].decode() == own["NodeID"]
        assert listed[2] == b"127.0.0.1"
        assert client.call(api.LOGIN, {1: "m"})[0] == "FAILED_PRECONDITION"
        roots = client.stream(api.ROOTS)
        [old] = repeated(next(roots), 3)
        config = {"Provider": "consul", "Config": {"PrivateKey": make_key(Settings())}}
        agent.request("PUT", "/v1/connect/ca/configuration", config)
        rotated = next(roots)
        assert len(repeated(rotated, 3)) == 2
        assert protobuf.decode(rotated)[1] != old[1]
        roots.cancel()


# -- xDS


def test_a_catalog_proxy_follows_its_registration_and_the_central_config(server):
    async def scenario():
        _, secret = server.client.login("shop")
        async with server.envoy("shop-1-proxy", secret) as envoy:
            listeners = envoy.resources["listeners"]
            server.put("catalog/register", pod("shop"))  # Envoy can connect first.
            await until(lambda: len(listeners) == 1)
            server.put("catalog/register", pod("shop", upstreams={"web": 9000}))
            await until(lambda: len(listeners) == 2 and health(envoy) == ["HEALTHY"])
            public = next(name for name in listeners if name.startswith("public"))
            assert b"HttpConnectionManager" not in listeners[public].value
            entry = {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"}
            server.put("config", entry)
            await until(lambda: b"HttpConnectionManager" in listeners[public].value)
            # A terminating pod still gets updates while it drains.
            gone = {"Node": "pods", "ServiceID": "shop-1-proxy"}
            server.put("catalog/deregister", gone)
            server.put("catalog/register", with_status(pod("web", 2), "critical"))
            await until(lambda: "UNHEALTHY" in health(envoy))
            assert len(listeners) == 2

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("service", "status"), [("shop", 7), (None, 16), ("", 7)], ids=str
)
def test_a_catalog_proxy_needs_its_own_token(server, service, status):
    async def scenario():
        token = ROOT[:-1] + "b" if service is None else ""
        token = server.client.login(service)[1] if service else token
        async with server.envoy("web-1-proxy", token) as envoy:
            await until(lambda: envoy.outcome)
            assert (envoy.outcome[0], envoy.responses) == (status, [])

    asyncio.run(scenario())


def test_an_api_gateway_runs_without_an_agent(server):
    async def scenario():
        listeners = [{"Name": "in", "Port": 8443, "Protocol": "tcp"}]
        route = {"Parents": [{"Name": "door"}], "Services": [{"Name": "vault"}]}
        gateway = {"Kind": "api-gateway", "ID": "door-1", "Service": "door", "Port": 1}
        server.put("catalog/register", pod("vault"))
        server.put("catalog/register", pod("x") | {"Service": gateway, "Check": None})
        server.put(
            "config", {"Kind": "api-gateway", "Name": "door", "Listeners": listeners}
        )
        server.put("config", {"Kind": "tcp-route", "Name": "to-vault"} | route)
        template = {"TemplateName": "builtin/api-gateway"}
        template["TemplateVariables"] = {"Name": "door"}
        token = server.put("acl/token", {"TemplatedPolicies": [template]})["SecretID"]
        async with server.envoy("door-1", token) as envoy:
            await until(lambda: envoy.resources["listeners"] and health(envoy))
            assert health(envoy) == ["HEALTHY"]

    asyncio.run(scenario())


def test_tokens_that_see_different_instances_get_different_endpoints(server):
    async def scenario():
        server.put("catalog/register", pod("depot", 1))
        server.put("catalog/register", pod("depot", 2, port=2, node="hidden"))
        tokens = {}
        for name in ("open", "limited", "also-open"):
            server.put("catalog/register", pod(name, upstreams={"depot": 9000}))
            rule = "deny" if name == "limited" else "read"
            rules = f'node "hidden" {{ policy = "{rule}" }}'
            server.put("acl/policy", {"Name": name, "Rules": rules})
            links = {"Policies": [{"Name": name}]}
            links["ServiceIdentities"] = [{"ServiceName": name}]
            tokens[name] = server.put("acl/token", links)["SecretID"]
        async with AsyncExitStack() as stack:
            envoys = [
                await stack.enter_async_context(server.envoy(f"{name}-1-proxy", token))
                for name, token in tokens.items()
            ]
            await until(lambda: all(map(health, envoys)))
            assert [len(health(envoy)) for envoy in envoys] == [2, 1, 2]
            server.put("catalog/register", with_status(pod("depot", 1), "critical"))
            await until(lambda: all("UNHEALTHY" in health(envoy) for envoy in envoys))
            assert [len(health(envoy)) for envoy in envoys] == [2, 1, 2]

    asyncio.run(scenario())


@pytest.mark.parametrize("change", ["deleted", "restricted"])
def test_proxies_with_equal_tokens_share_inputs_until_a_token_changes(server, change):
    async def scenario():
        service, upstream = f"cart-{change}", pod(f"stock-{change}")
        server.put("catalog/register", upstream)
        for number in (1, 2):
            upstreams = {f"stock-{change}": 9000}
            server.put("catalog/register", pod(service, number, upstreams=upstreams))
        (accessor, secret), (_, other) = (server.client.login(service) for _ in "12")
        async with server.envoy(f"{service}-1-proxy", secret) as first:
            await until(lambda: certificate(first) and health(first))
            async with server.envoy(f"{service}-2-proxy", other) as second:
                await until(lambda: certificate(second) and health(second))
                assert certificate(first) == certificate(second)
                if change == "deleted":
                    server.put(f"acl/token/{accessor}", method="DELETE")
                    await until(lambda: first.outcome)
                    assert first.outcome[0] == 16
                else:  # The token can no longer see the upstream's instances.
                    rules = f'service_prefix "{service}" {{ policy = "write" }}'
                    rules += f'service "stock-{change}" {{ policy = "read" }}'
                    server.put("acl/policy", {"Name": service, "Rules": rules})
                    links = {"Policies": [{"Name": service}], "Local": True}
                    server.put(f"acl/token/{accessor}", links)
                    await until(lambda: not health(first))
                    await until(lambda: certificate(first) != certificate(second))
                server.put("catalog/register", with_status(upstream, "critical"))
                await until(lambda: health(second) == ["UNHEALTHY"])
                assert "UNHEALTHY" not in health(first)
                updates = [kind for kind, _, _ in second.responses]
                assert (updates.count("endpoints"), second.outcome) == (2, None)

    asyncio.run(scenario())
