"""Envoy extensions, rate limits, locality and check tags, with traffic through Envoy.

``web`` calls the HTTP service ``api`` and the TCP service ``db``. The instances of
``zoned`` are TLS servers of this process, so that they need no Envoy.
"""

import contextlib
import hashlib
import http.client
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import grpc
import pytest
from mesh_proxies.real_envoy import ENVOY, PASSING, envoys, fetch
from polling import eventually
from running_agent import RunningAgent, free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

CLOSED = ("RemoteDisconnected", "ConnectionResetError", "BrokenPipeError")


def wasm_module():
    """Return a plugin that responds with status 418, and traps on a TCP connection."""

    def sized(data):
        assert len(data) < 1 << 14
        return bytes([len(data) & 127 | 128, len(data) >> 7]) + data

    def section(number, *items):
        return bytes([number]) + sized(bytes([len(items)]) + b"".join(items))

    def signature(inputs, outputs):
        return bytes([0x60, inputs, *[0x7F] * inputs, outputs, *[0x7F] * outputs])

    respond = b"\x41\xa2\x03" + b"\x41\x00" * 6 + b"\x41\x7f\x10\x00\x1a\x41\x01"
    functions = {
        b"proxy_abi_version_0_2_1": (1, b""),
        b"malloc": (2, b"\x41\x80\x08"),
        b"proxy_on_request_headers": (3, respond),
        b"proxy_on_new_connection": (2, b"\x00"),
    }
    exports = [sized(name) + bytes([0, at + 1]) for at, name in enumerate(functions)]
    return b"".join(
        [
            b"\0asm\1\0\0\0",
            section(1, *(signature(*s) for s in ((8, 1), (0, 0), (1, 1), (3, 1)))),
            section(2, sized(b"env") + sized(b"proxy_send_local_response") + b"\0\0"),
            section(3, *(bytes([of]) for of, _ in functions.values())),
            section(5, b"\0\1"),
            section(7, sized(b"memory") + b"\2\0", *exports),
            section(10, *(sized(b"\0%b\x0b" % code) for _, code in functions.values())),
        ]
    )


class Handler(BaseHTTPRequestHandler):
    """An application, which is also an HTTP authorizer and has the Wasm module."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        parts = self.server.name, self.headers["x-user"]
        body = " ".join(filter(None, parts)).encode()
        is_denied = self.path.startswith("/check") and self.headers["x-key"] != "good"
        body = wasm_module() if self.path == "/module" else body
        self.send_response(401 if is_denied else 200)
        self.send_header("x-user", "alice")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        pass


def serve(stack, name, context=None):
    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    server.name, server.handle_error = name, lambda *_: None
    if context:
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    stack.callback(server.shutdown)
    return server.server_port


def serve_grpc(stack, logs):
    """Start a collector, and an authorizer that denies ``/secret`` and ``svc/db``."""

    def check(request, _):
        is_denied = b"/secret" in request or b"svc/db" in request
        return b"\x0a\x02\x08\x07" if is_denied else b"\x0a\x00"

    def export(request, _):
        logs.append(request)
        return b""

    handlers = [
        grpc.method_handlers_generic_handler(
            service, {method: grpc.unary_unary_rpc_method_handler(function)}
        )
        for service, method, function in (
            ("envoy.service.auth.v3.Authorization", "Check", check),
            ("opentelemetry.proto.collector.logs.v1.LogsService", "Export", export),
        )
    ]
    server = grpc.server(stack.enter_context(ThreadPoolExecutor(2)), handlers)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    stack.callback(lambda: server.stop(0).wait())
    return port


class Mesh(SimpleNamespace):
    def write(self, kind, name, **fields):
        self.agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})

    def extend(self, service, *extensions, **fields):
        protocol = "http" if service == "api" else "tcp"
        fields |= {"Protocol": protocol, "EnvoyExtensions": extensions}
        self.write("service-defaults", service, **fields)

    def get(self, path="/", **headers):
        client = http.client.HTTPConnection("127.0.0.1", self.api, timeout=10)
        with contextlib.closing(client):
            client.request("GET", path, headers=headers)
            response = client.getresponse()
            return (
                response.read().decode() if response.status == 200 else response.status
            )

    def expect(self, result, path="/", **headers):
        """Wait for a lasting result; a request can fail while a listener drains."""
        eventually(lambda: all(self.get(path, **headers) == result for _ in range(4)))

    def instance(self, name, **fields):
        """Register an instance of ``zoned`` whose sidecar is a TLS server."""
        sidecar = {"Port": serve(self.stack, name, self.tls), "Checks": [PASSING]}
        service = {"ID": name, "Name": "zoned", "Address": "127.0.0.1", "Port": 1}
        connect = {"Connect": {"SidecarService": sidecar}}
        self.agent.put("/v1/agent/service/register", service | connect | fields)

    def put(self, path, body=None):
        assert self.agent.request("PUT", f"/v1/agent/{path}", body)[0] == 200

    def expect_instances(self, *names):
        eventually(lambda: {fetch(self.zoned, "/") for _ in range(12)} == {*names})


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    directory = tmp_path_factory.mktemp("extensions")
    with contextlib.ExitStack() as stack:
        here = '-hcl=locality { region = "eu", zone = "a" }'
        agent = RunningAgent(directory, "-dev", here)
        stack.callback(agent.stop)
        ports = {name: free_port() for name in ("api", "db", "zoned")}
        mesh = Mesh(agent=agent, stack=stack, directory=directory, logs=[], **ports)
        mesh.grpc, mesh.app = serve_grpc(stack, mesh.logs), serve(stack, "ok")
        mesh.write("service-defaults", "zoned", Protocol="http")
        mesh.extend("api")
        address = f"127.0.0.1:{agent.ports['http']}"
        start = stack.enter_context(envoys(directory, address, drain_s=0))
        upstreams = [{"DestinationName": n, "LocalBindPort": ports[n]} for n in ports]
        for name, proxy in (("api", {}), ("db", {}), ("web", {"Upstreams": upstreams})):
            sidecar = {"Port": free_port(), "Address": "127.0.0.1", "Checks": [PASSING]}
            connect = {"SidecarService": sidecar | {"Proxy": proxy}}
            service = {"Name": name, "Port": mesh.app, "Connect": connect}
            agent.put("/v1/agent/service/register", service)
            start(f"-sidecar-for={name}")
        mesh.expect("ok")
        leaf = agent.get("/v1/agent/connect/ca/leaf/zoned")
        (directory / "zoned.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        mesh.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        mesh.tls.load_cert_chain(directory / "zoned.pem")
        yield mesh


@pytest.fixture
def mesh(running):
    for service in ("api", "db", "web"):
        running.extend(service)
    eventually(lambda: running.get("/secret") == fetch(running.db, "/") == "ok")
    return running


def extension(name, required=True, **arguments):
    return {"Name": f"builtin/{name}", "Required": required, "Arguments": arguments}


def lua(body, required=True, direction="inbound"):
    script = f"function envoy_on_request(handle) {body} end"
    return extension("lua", required, Listener=direction, Script=script)


def user(name, **options):
    return lua(f'handle:headers():replace("x-user", "{name}")', **options)


def local(port, **fields):
    return {"Target": {"URI": f"127.0.0.1:{port}", "Timeout": "10s"}, **fields}


def test_an_http_authorizer_decides_and_fails_closed_if_required(mesh):
    def authorizer(target, required=True):
        service = target | {
            "PathPrefix": "/check",
            "AuthorizationRequest": {"AllowedHeaders": [{"Exact": "x-key"}]},
            "AuthorizationResponse": {"AllowedUpstreamHeaders": [{"Prefix": "x-u"}]},
        }
        config = {"HttpService": service, "StatusOnError": 502}
        return extension("ext-authz", required, Config=config)

    in_mesh = {"Target": {"Service": {"Name": "db"}, "Timeout": "10s"}}
    for target in (local(mesh.app), in_mesh):
        mesh.extend("api", authorizer(target))
        mesh.expect("ok alice", **{"x-key": "good"})
        mesh.expect(401)
        mesh.extend("api", authorizer(local(free_port())))
        mesh.expect(502, **{"x-key": "good"})
    uri = "spiffe://x.consul/ns/default/dc/dc1/svc/web"
    body = {"Target": "api", "ClientCertURI": uri}
    decision = mesh.agent.request("POST", "/v1/agent/connect/authorize", body)[1]
    assert not decision["Authorized"]
    assert decision["Reason"].endswith("ext-authz needs an Envoy sidecar")
    mesh.extend("api", authorizer(local(free_port()), required=False))
    mesh.expect("ok")
    mesh.extend("db", authorizer(local(mesh.app), required=True))
    eventually(lambda: fetch(mesh.db, "/", "a") in CLOSED)


def test_a_grpc_authorizer_decides_on_requests_and_connections(mesh):
    guard = extension("ext-authz", Config={"GrpcService": local(mesh.grpc)})
    mesh.extend("api", guard)
    mesh.expect(403, "/secret")
    mesh.expect("ok", "/public")
    mesh.extend("db", guard)
    eventually(lambda: fetch(mesh.db, "/") in CLOSED)


def test_lua_runs_in_order_and_in_both_directions(mesh):
    append = (
        'handle:headers():replace("x-user", handle:headers():get("x-user") .. "%s")'
    )
    mesh.extend("web", user("out", direction="outbound"))
    mesh.extend("api", lua(append % "-a", False), lua(append % "-b", False))
    mesh.expect("ok out-a-b")
    assert fetch(mesh.db, "/") == "ok"


def test_a_failing_lua_script_denies_only_if_it_is_required(mesh):
    mesh.extend("api", lua("error('no')"))
    mesh.expect(500)
    script = "function envoy_on_response(handle) error('no') end"
    mesh.extend("api", user("between"))
    mesh.expect("ok between")
    mesh.extend("api", extension("lua", Listener="inbound", Script=script))
    mesh.expect(500)
    with pytest.raises(urllib.error.HTTPError) as failure:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{mesh.api}"
        )
    with failure.value as response:
        assert (response.read(), response.headers["x-user"]) == (b"", None)
    mesh.extend("api", user("kept"), lua("this does not compile", False))
    mesh.expect("ok kept")
    mesh.extend("api", lua("this does not compile"))
    mesh.expect(503)
    mesh.extend("api", user("again"))
    mesh.expect("ok again")


def wasm(code, protocol="http", required=True):
    plugin = {"VmConfig": {"Code": code}}
    arguments = {
        "Protocol": protocol,
        "ListenerType": "inbound",
        "PluginConfig": plugin,
    }
    return extension("wasm", required, **arguments)


def test_wasm_from_a_file_and_from_a_service(mesh):
    path = mesh.directory / "plugin.wasm"
    in_file = {"Local": {"Filename": str(path)}}
    mesh.extend("api", wasm(in_file))
    mesh.expect(503)
    path.write_bytes(wasm_module())
    mesh.expect(418)  # The agent repeats the listener that Envoy rejected.

    source = {"Service": {"Name": "db"}, "URI": "http://db/module", "Timeout": "10s"}
    remote = {"HttpURI": source, "SHA256": "0" * 64, "RetryPolicy": {"NumRetries": 0}}
    mesh.extend("api", wasm({"Remote": remote}))
    mesh.expect(503)
    mesh.extend("api", user("open"), wasm({"Remote": remote}, required=False))
    mesh.expect("ok open")
    remote["SHA256"] = hashlib.sha256(wasm_module()).hexdigest()
    mesh.extend("api", wasm({"Remote": remote}))
    mesh.expect(418)
    mesh.extend("db", wasm(in_file), wasm(in_file, "tcp"))
    eventually(lambda: fetch(mesh.db, "/") in CLOSED)


def test_access_logs_reach_the_collector_and_survive_its_absence(mesh):
    def logging(port):
        config = {
            "GrpcService": local(port),
            "Body": "saw %REQ(:PATH)%",
            "Attributes": {"shard": 7},
            "ResourceAttributes": {"team": "payments"},
        }
        return extension("otel-access-logging", Config=config)

    mesh.extend("api", logging(mesh.grpc))
    eventually(lambda: mesh.get("/logged") == "ok" and mesh.logs)
    eventually(lambda: any(b"saw /logged" in request for request in mesh.logs))
    assert all(word in mesh.logs[0] for word in (b"payments", b"shard", b"inbound"))
    mesh.extend("api", logging(free_port()), user("down"))
    mesh.expect("ok down")


def override(kind, direction, path, value, required=True, **selected):
    selected |= {"ResourceType": kind, "TrafficDirection": direction}
    patch = {"ResourceFilter": selected, "Op": "add", "Path": path, "Value": value}
    return extension("property-override", required, Patches=[patch])


def test_property_overrides_change_only_the_selected_resources(mesh):
    removal = "/request_headers_to_remove", ["x-user"]
    mesh.extend("api", override("route", "inbound", *removal))
    mesh.expect("ok", **{"x-user": "a"})
    # Envoy rejects a connect timeout of zero.
    invalid = "cluster", "outbound", "/connect_timeout/seconds", 0
    mesh.extend("web", override(*invalid, Services=[{"Name": "db"}]))
    eventually(lambda: fetch(mesh.db, "/") in CLOSED)
    assert mesh.get() == "ok"
    mesh.extend("web", override(*invalid, required=False))
    eventually(lambda: fetch(mesh.db, "/") == "ok")


def test_rate_limits_apply_by_path(mesh):
    routes = [
        {"PathPrefix": "/free", "RequestsPerSecond": 100_000},
        {"PathRegex": "/b.*", "RequestsPerSecond": 1, "RequestsMaxBurst": 5},
    ]
    limits = {"RequestsPerSecond": 1, "Routes": routes}
    mesh.extend("api", RateLimits={"InstanceLevel": limits})
    mesh.expect(429)
    started = time.monotonic()
    results = Counter(mesh.get("/burst") for _ in range(30))
    assert results.keys() == {"ok", 429}
    assert 5 <= results["ok"] <= 6 + time.monotonic() - started
    assert {mesh.get("/free") for _ in range(20)} == {"ok"}
    eventually(lambda: mesh.get("/burst") == "ok")
    mesh.extend("api", RateLimits={"InstanceLevel": {"Routes": routes}})
    eventually(lambda: {mesh.get() for _ in range(20)} == {"ok"})
    mesh.expect(429, "/burst")


def test_traffic_stays_in_the_nearest_zone_that_has_a_healthy_instance(mesh):
    mesh.instance("zone")  # It has the locality of its agent.
    mesh.instance("region", Locality={"Region": "eu", "Zone": "b"})
    mesh.instance("far", Locality={"Region": "us", "Zone": "a"})
    mesh.expect_instances("zone", "region", "far")
    mesh.write("proxy-defaults", "global", PrioritizeByLocality={"Mode": "failover"})
    mesh.expect_instances("zone")
    mesh.put("check/fail/service:zone-sidecar-proxy")
    mesh.expect_instances("region")
    mesh.put("service/deregister/region")
    mesh.expect_instances("far")
    mesh.put("check/pass/service:zone-sidecar-proxy")
    mesh.expect_instances("zone")
    mesh.write("service-resolver", "zoned", PrioritizeByLocality={"Mode": "none"})
    mesh.expect_instances("zone", "far")
    for name in ("zone", "far"):
        mesh.put(f"service/deregister/{name}")


def test_a_sidecar_follows_the_tags_and_weights_of_a_check(mesh):
    def report(name, output):
        body = {"Status": "passing", "Output": output}
        mesh.put(f"check/update/service:{name}", body)

    check = PASSING | {"AllowedTags": ["primary"], "AllowedWeights": [1, 9]}
    for name in ("one", "two"):
        mesh.instance(name, Check=check)
    subsets = {"primary": {"Filter": "primary in Service.Tags"}}
    mesh.write("service-resolver", "zoned", Subsets=subsets, DefaultSubset="primary")
    report("one", "set-tags=primary")
    mesh.expect_instances("one")
    report("one", "set-tags=")
    report("two", "set-tags=primary")
    mesh.expect_instances("two")
    report("one", "set-tags=primary set-weights=9")
    eventually(
        lambda: 17 <= [fetch(mesh.zoned, "/") for _ in range(20)].count("one") < 20
    )
    for name in ("one", "two"):
        mesh.put(f"service/deregister/{name}")
