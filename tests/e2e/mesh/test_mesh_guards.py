"""No path spelling, certificate or restored extension gets around a restriction.

The Envoys have a bootstrap without runtime settings, like that of consul-dataplane.
"""

import contextlib
import http.client
import json
import socket
import ssl
import subprocess
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    Application,
    fetch,
    wait_for_response,
)
from newer_snapshots import archive_of, entry
from peered_agents import establish, export, peering_port
from polling import eventually
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent, free_port

from pyconsul.cli.commands.troubleshoot import diagnosis
from pyconsul.cli.commands.troubleshoot.envoy_state import Target
from pyconsul.cli.commands.troubleshoot.sources import Catalog

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

DOTS = [
    "/admin",
    "/public/../admin",
    "/public/x/../../admin",
    "/public/./../admin",
    "/public/%2e%2e/admin",
    "/public/.%2E/admin",
    "/public/..\\admin",
    "/public/../%61dmin",
    "/%61dmin",
    "/./admin",
    "/../admin",
]
SLASHES = ["//admin", "/%2fadmin", "/public/..%2Fadmin", "/public/..%5cadmin"]
STRICT = {"MergeSlashes": True, "PathWithEscapedSlashesAction": "UNESCAPE_AND_FORWARD"}
LOCAL = {"Address": "127.0.0.1", "Checks": [PASSING]}
TEAPOT = 'function envoy_on_request(h) h:respond({[":status"] = "418"}, "") end'
MANAGER = "envoy.extensions.filters.network.http_connection_manager.v3"


class Mesh:
    def __init__(self, stack, directory, *flags, agent=None):
        self.stack, self.directory = stack, directory
        self.agent = agent or RunningAgent(directory, "-dev", *flags)
        if agent is None:
            stack.callback(self.agent.stop)
        self.app = Application("app")
        stack.callback(self.app.close)

    def command(self, *words):
        address = f"-http-addr=127.0.0.1:{self.agent.ports['http']}"
        return [*RunningAgent.PROGRAM, *words, address]

    def start(self, argv):
        with open(self.directory / "proxies.log", "ab") as log:
            process = subprocess.Popen(argv, stdout=log, stderr=log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)

    def write(self, kind, name=None, **fields):
        named = {"Name": name} if name else {}
        self.agent.put("/v1/config", {"Kind": kind, **named, **fields})

    def register(self, kind, name, **fields):
        port = free_port()
        service = {"Kind": kind, "Name": name, "Port": port, **LOCAL, **fields}
        self.agent.put("/v1/agent/service/register", service)
        return port

    def envoy(self, kind, name, **fields):
        port = self.register(kind, name, **fields)
        argv = self.command("connect", "envoy", "-bootstrap", f"-proxy-id={name}")
        argv.append(f"-grpc-addr=127.0.0.1:{self.agent.ports['grpc']}")
        argv.append(f"-admin-bind=127.0.0.1:{free_port()}")
        bootstrap = json.loads(subprocess.check_output(argv))
        del bootstrap["layered_runtime"]
        path = self.directory / f"{name}.json"
        path.write_text(json.dumps(bootstrap))
        flags = ["--concurrency", "1", "--drain-time-s", "1", "--disable-hot-restart"]
        self.start([ENVOY, "-c", path, *flags])
        return port

    def proxy(self, service, **fields):
        own = {"DestinationServiceName": service, "LocalServicePort": self.app.port}
        return own | fields

    def sidecar(self, service, **fields):
        proxy = self.proxy(service, **fields)
        return self.envoy("connect-proxy", f"{service}-proxy", Proxy=proxy)

    def client_of(self, service):
        """Return a function that calls a proxy directly, so that no path changes."""
        leaf = self.agent.get(f"/v1/agent/connect/ca/leaf/{service}")
        pem = self.directory / f"{service}.pem"
        pem.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        return lambda port, path, sni=None: call(pem, port, path, sni)


def call(pem, port, path, sni):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(pem)
    try:
        with (
            socket.create_connection(("127.0.0.1", port), 10) as plain,
            context.wrap_socket(plain, server_hostname=sni) as secure,
        ):
            secure.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            with http.client.HTTPResponse(secure) as response:
                response.begin()
                ok = response.status == 200
                return response.read().decode() if ok else str(response.status)
    except OSError:
        return "closed"


@pytest.fixture
def mesh(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Mesh(stack, tmp_path)


def upstream(service, port, **fields):
    return {"DestinationName": service, "LocalBindPort": port, **fields}


def own_listener(port):
    route = {"match": {"prefix": "/"}, "route": {"cluster": "local_app"}}
    router = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"
    manager = {
        "@type": f"type.googleapis.com/{MANAGER}.HttpConnectionManager",
        "stat_prefix": "own",
        "route_config": {
            "virtual_hosts": [{"name": "a", "domains": ["*"], "routes": [route]}]
        },
        "http_filters": [{"name": "router", "typed_config": {"@type": router}}],
    }
    name = "envoy.filters.network.http_connection_manager"
    listener = {
        "name": f"own{port}",
        "address": {"socket_address": {"address": "127.0.0.1", "port_value": port}},
        "filter_chains": [{"filters": [{"name": name, "typed_config": manager}]}],
    }
    return json.dumps(listener)


def test_every_kind_of_proxy_normalizes_paths(mesh):
    """Each proxy under test is the only one between the client and the application."""
    api, ingress, outbound, exposed, custom = (free_port() for _ in range(5))
    mesh.write("proxy-defaults", "global", Config={"protocol": "http"})
    deny = [
        {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
    ]
    for name in ("shop", "own", "legacy"):
        sources = [{"Name": "web", "Permissions": deny}]
        mesh.write("service-intentions", name, Sources=sources)
    # The built-in proxy forwards bytes, so it shows what the hop before it sent.
    mesh.register("connect-proxy", "raw-proxy", Proxy=mesh.proxy("raw"))
    mesh.start(mesh.command("connect", "proxy", "-proxy-id=raw-proxy"))
    routes = [
        {
            "Match": {"HTTP": {"PathPrefix": "/admin"}},
            "Destination": {"Service": "none"},
        }
    ]
    mesh.write("service-router", "raw", Routes=routes)
    mesh.write(
        "api-gateway", "api", Listeners=[{"Name": "l", "Port": api, "Protocol": "http"}]
    )
    rule = {
        "Matches": [{"Path": {"Match": "prefix", "Value": "/public/"}}],
        "Services": [{"Name": "raw"}],
    }
    mesh.write("http-route", "r", Parents=[{"Name": "api"}], Rules=[rule])
    services = [{"Name": "raw", "Hosts": ["localhost"]}]
    mesh.write(
        "ingress-gateway",
        "edge",
        Listeners=[{"Port": ingress, "Protocol": "http", "Services": services}],
    )
    mesh.write("terminating-gateway", "exit", Services=[{"Name": "legacy"}])
    mesh.register("", "legacy", Port=mesh.app.port)
    path = {
        "Path": "/public/a",
        "ListenerPort": exposed,
        "LocalPathPort": mesh.app.port,
    }
    shop = mesh.sidecar(
        "shop", Upstreams=[upstream("raw", outbound)], Expose={"Paths": [path]}
    )
    mesh.sidecar("own", Config={"envoy_public_listener_json": own_listener(custom)})
    mesh.envoy("api-gateway", "api")
    bind = {
        "envoy_gateway_no_default_bind": True,
        "envoy_gateway_bind_addresses": {"inner": {"address": "127.0.0.1"}},
    }
    mesh.envoy("ingress-gateway", "edge", Address="127.0.0.2", Proxy={"Config": bind})
    terminating = mesh.envoy("terminating-gateway", "exit")
    web = mesh.client_of("web")
    domain = mesh.agent.get("/v1/connect/ca/roots")["TrustDomain"]
    sni = f"legacy.default.dc1.internal.{domain}"
    hops = {
        "sidecar": (lambda path: web(shop, path), "403"),
        "custom listener": (lambda path: web(custom, path), "403"),
        "terminating gateway": (lambda path: web(terminating, path, sni), "403"),
        "API gateway": (lambda path: fetch(api, path), "404"),
        "ingress gateway": (lambda path: fetch(ingress, path), "503"),
        "exposed path": (lambda path: fetch(exposed, path), "404"),
        "upstream": (lambda path: fetch(outbound, path), "503"),
    }
    for name, (get, denied) in hops.items():
        eventually(lambda get=get: get("/public/a") == "app /public/a")
        assert get("/x/../public/%61") == "app /public/a", name
        assert {path: get(path) for path in DOTS} == dict.fromkeys(DOTS, denied), name
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", ingress), 10)

    del hops["upstream"]  # The settings are for incoming requests.
    mesh.write("mesh", HTTP={"Incoming": {"RequestNormalization": STRICT}})
    for name, (get, denied) in hops.items():
        eventually(lambda get=get: get("//public%2Fa") == "app /public/a")
        results = {path: get(path) for path in SLASHES}
        assert results == dict.fromkeys(SLASHES, denied), name


def test_no_prefix_rewrite_creates_a_dot_segment(mesh):
    api, ingress, outbound = (free_port() for _ in range(3))
    mesh.write("proxy-defaults", "global", Config={"protocol": "http"})
    mesh.register("connect-proxy", "raw-proxy", Proxy=mesh.proxy("raw"))
    mesh.start(mesh.command("connect", "proxy", "-proxy-id=raw-proxy"))
    route = {
        "Match": {"HTTP": {"PathPrefix": "/v1"}},
        "Destination": {"PrefixRewrite": "/pub/"},
    }
    mesh.write("service-router", "raw", Routes=[route])
    listener = {"Name": "l", "Port": api, "Protocol": "http"}
    mesh.write("api-gateway", "api", Listeners=[listener])
    rule = {
        "Matches": [{"Path": {"Match": "prefix", "Value": "/v1"}}],
        "Filters": {"URLRewrite": {"Path": "/pub/"}},
        "Services": [{"Name": "raw"}],
    }
    mesh.write("http-route", "r", Parents=[{"Name": "api"}], Rules=[rule])
    services = [{"Name": "raw", "Hosts": ["localhost"]}]
    listener = {"Port": ingress, "Protocol": "http", "Services": services}
    mesh.write("ingress-gateway", "edge", Listeners=[listener])
    mesh.envoy("api-gateway", "api")
    mesh.envoy("ingress-gateway", "edge")
    mesh.sidecar("shop", Upstreams=[upstream("raw", outbound)])
    ends = ["../admin", "%2e%2e/admin", ".%2E/admin", "%2E./admin", "..\\admin"]
    ends += ["..", "..?a", "..;/admin", "..%2fadmin", ".", ".?a", "./admin"]
    for port in (api, ingress, outbound):
        eventually(lambda port=port: fetch(port, "/v1") == "app /pub/")
        assert fetch(port, "/v1.json") == ("404" if port == api else "app /pub/.json")
        assert fetch(port, "/v1/cart?n=1") == "app /pub/cart?n=1"
        results = {end: fetch(port, f"/v1{end}") for end in ends}
        assert results == dict.fromkeys(ends, "404")


def test_a_mesh_gateway_normalizes_the_paths_of_a_peer(tmp_path):
    with contextlib.ExitStack() as stack:
        for name in ("east", "west"):
            (tmp_path / name).mkdir()
        east, west = (
            Mesh(stack, tmp_path / name, peering_port()) for name in ("east", "west")
        )
        establish(east.agent, west.agent)
        east.write("proxy-defaults", "global", Config={"protocol": "http"})
        match = {"HTTP": {"PathPrefix": "/admin"}}
        routes = [{"Match": match, "Destination": {"Service": "none"}}]
        east.write("service-router", "shop", Routes=routes)
        export(east.agent, "west", "shop")
        # The wildcard covers only local callers, although the gateway is one.
        east.write(
            "service-intentions", "shop", Sources=[{"Name": "*", "Action": "deny"}]
        )
        east.sidecar("shop")
        gateway, web = east.envoy("mesh-gateway", "gate"), west.client_of("web")
        domain = east.agent.get("/v1/connect/ca/roots")["TrustDomain"]
        sni = f"shop.default.default.west.external.{domain}"
        eventually(lambda: web(gateway, "/public/a", sni) == "app /public/a")
        results = {path: web(gateway, path, sni) for path in DOTS}
        assert results == dict.fromkeys(DOTS, "503")


def extension(name, required=True, **arguments):
    return [{"Name": f"builtin/{name}", "Required": required, "Arguments": arguments}]


def test_a_restored_guard_denies_until_it_is_removed(mesh):
    guarded = {
        "till": extension("ext-authz"),
        "small": extension("lua", Listener="inbound", Script="-- valid"),
        "caller": extension("wasm", ListenerType="outbound"),
        "free": extension("lua", False, Listener="inbound")
        + extension("otel-access-logging", False),
    }
    archive = mesh.directory / "consul.snap"
    archive.write_bytes(
        archive_of(
            *(
                entry("service-defaults", name, EnvoyExtensions=listed)
                for name, listed in guarded.items()
            )
        )
    )

    def run(*words):
        result = subprocess.run(words, capture_output=True, text=True, check=False)
        return result.stdout + result.stderr

    restored = run(*mesh.command("snapshot", "restore"), archive)
    denying, _, without_effect = restored.partition("has no effect")
    assert "Restored" in restored
    assert "denies the traffic" in denying
    assert "1  the Envoy extension builtin/ext-authz in service-defaults" in denying
    assert "1  the Envoy extension builtin/lua in service-defaults" in without_effect
    eventually(
        lambda: mesh.agent.request("GET", "/v1/agent/connect/ca/leaf/web")[0] == 200
    )
    for name in ("till", "small"):
        mesh.write(
            "service-intentions", name, Sources=[{"Name": "web", "Action": "allow"}]
        )
    outbound = free_port()
    ports = {name: mesh.sidecar(name) for name in ("till", "free")}
    ports["caller"] = mesh.sidecar("caller", Upstreams=[upstream("free", outbound)])
    ports["small"] = mesh.register("connect-proxy", "s", Proxy=mesh.proxy("small"))
    mesh.start(mesh.command("connect", "proxy", "-proxy-id=s"))
    web = mesh.client_of("web")

    def is_listening(port):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def authorize(target):
        uri = "spiffe://x.consul/ns/default/dc/dc1/svc/web"
        body = {"Target": target, "ClientCertURI": uri}
        return mesh.agent.request("POST", "/v1/agent/connect/authorize", body)[1]

    def authorizes(target):
        return authorize(target)["Authorized"]

    for name in ("free", "caller"):
        eventually(lambda name=name: web(ports[name], "/") == "app /")
    for name in ("till", "small"):
        eventually(lambda name=name: is_listening(ports[name]))
        assert (web(ports[name], "/"), authorizes(name)) == ("closed", False)
    eventually(lambda: is_listening(outbound))
    assert fetch(outbound, "/") in ("RemoteDisconnected", "ConnectionResetError")
    cause = "the required Envoy extension builtin/ext-authz cannot be applied"
    assert authorize("till")["Reason"] == f"All callers are denied, because {cause}"
    client = SimpleNamespace(
        get=lambda path, query, failing: SimpleNamespace(
            body=json.dumps(mesh.agent.get(f"{path}?{urlencode(query)}"))
        )
    )
    intention = Catalog(client, "web")._intention(Target("till"))
    finding = diagnosis._intention("web", Target("till"), intention)
    assert finding.message == f"Connections from web to till are denied: {cause}."
    eventually(lambda: mesh.agent.get("/v1/health/connect/free?passing"))

    doctor = " ".join(run(*mesh.command("doctor")).split())
    assert (
        "builtin/ext-authz, so the traffic is denied: service-defaults/till" in doctor
    )
    assert (
        "builtin/lua, so the traffic passes without it: service-defaults/free" in doctor
    )
    check = " ".join(
        run(*RunningAgent.PROGRAM, "migrate", "check", f"-snapshot={archive}").split()
    )
    assert (
        "wasm, and would deny the traffic that it protects: service-defaults/caller"
        in check
    )

    for name in guarded:
        mesh.write("service-defaults", name)
    for name in ("till", "small"):
        eventually(lambda name=name: web(ports[name], "/") == "app /")
        eventually(lambda name=name: authorizes(name))
    wait_for_response(outbound, "/", "localhost", "app /")


@pytest.mark.interop
@needs_new_consul
def test_an_extension_on_consul_servers_runs_in_the_envoy_of_our_agent(
    agents, tmp_path
):
    server = agents("-dev", node="go", kind=NewConsul)
    flags = [
        f"-data-dir={tmp_path / 'data'}",
        f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
        "-hcl=connect { enabled = true }",
    ]
    with contextlib.ExitStack() as stack:
        mesh = Mesh(stack, tmp_path, agent=agents(*flags, node="py"))
        path = "/v1/agent/connect/ca/leaf/web"
        eventually(lambda: mesh.agent.request("GET", path)[0] == 200)
        port, web = mesh.sidecar("till"), mesh.client_of("web")
        eventually(lambda: web(port, "/") == "app /")
        listed = extension("lua", Listener="inbound", Script=TEAPOT)
        defaults = {"Kind": "service-defaults", "Name": "till", "Protocol": "http"}
        server.put("/v1/config", defaults | {"EnvoyExtensions": listed})
        eventually(lambda: web(port, "/") == "418")
        server.put("/v1/config", defaults)
        eventually(lambda: web(port, "/") == "app /")


@pytest.mark.interop
@needs_new_consul
def test_our_servers_leave_a_required_extension_to_a_consul_agent(agents, tmp_path):
    server = agents("-dev", node="py")
    flags = [
        f"-data-dir={tmp_path / 'data'}",
        f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
    ]
    client = agents(*flags, node="go", kind=NewConsul)
    listed = extension("lua", Listener="inbound", Script=TEAPOT)
    defaults = {"Kind": "service-defaults", "Name": "till", "Protocol": "http"}
    server.put("/v1/config", defaults | {"EnvoyExtensions": listed})
    path = "/v1/connect/intentions/match?by=destination&name=till"
    eventually(lambda: client.request("GET", path)[0] == 200)
    assert not client.get(path)["till"]
    assert [match["Action"] for match in server.get(path)["till"]] == ["deny"]
