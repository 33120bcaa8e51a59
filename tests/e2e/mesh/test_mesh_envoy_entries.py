"""The effects of config entry fields on real Envoys, which all tests share.

Requests go from the sidecar of ``web`` or from the ingress gateway ``edge`` to the
sidecar of ``api``. Each test writes its entries and waits until they have an effect.
"""

import contextlib
import http.client
import json
import select
import socket
import ssl
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from certificates import server_files
from mesh_proxies.real_envoy import ENVOY, PASSING, envoys, fetch, wait_for_response
from polling import eventually
from running_agent import RunningAgent, free_port
from sds_server import sds_server

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")

HTTP = {"Config": {"protocol": "http"}}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.hits[self.path] += 1
        if self.path == "/hang":
            self.server.stopping.wait(60)
            return
        is_first_try = self.server.hits[self.path] == 1
        fails = self.path == "/fail" or ("flaky" in self.path and is_first_try)
        headers = {name.lower(): self.headers.get_all(name) for name in self.headers}
        body = json.dumps(headers).encode() if self.path == "/headers" else b"ok"
        self.send_response(500 if fails else 200)
        self.send_header("X-Internal", "secret")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        pass


class Mesh:
    def __init__(self, agent, app, directory):
        self.agent, self.app, self.directory = agent, app, directory
        self.api, self.to_api, self.to_db = free_port(), free_port(), free_port()
        self.edge, self.ready, self.metrics = free_port(), free_port(), free_port()
        self.written = []

    def write(self, kind, name="", **fields):
        named = {"Name": name} if name else {}
        self.agent.put("/v1/config", {"Kind": kind, **named, **fields})
        self.written.append(f"{kind}/{name or kind}")

    def route(self, **destination):
        self.write("service-router", "api", Routes=[{"Destination": destination}])

    def expose(self, service=None, listener=None, **fields):
        services = [{"Name": "api", "Hosts": ["localhost"], **(service or {})}]
        own = {"Port": self.edge, "Protocol": "http", "Services": services}
        self.write(
            "ingress-gateway", "edge", Listeners=[own | (listener or {})], **fields
        )

    def reset(self):
        for entry in reversed(self.written):
            if entry not in ("proxy-defaults/global", "ingress-gateway/edge"):
                assert self.agent.request("DELETE", f"/v1/config/{entry}")[0] == 200
        self.write("proxy-defaults", "global", **HTTP)
        self.expose()
        self.written.clear()
        for port in (self.to_api, self.edge):
            wait_for_response(port, "/", "localhost", "ok")

    def register(self):
        api = {"Port": self.api, "Address": "127.0.0.1", "Checks": [PASSING]}
        upstreams = [
            {"DestinationName": "api", "LocalBindPort": self.to_api},
            {"DestinationName": "db", "LocalBindPort": self.to_db},
        ]
        # A firewall rule would redirect the application's port to the proxy. Without
        # one, the proxy gets these connections by using that port on another address.
        web = {
            "Address": "127.0.0.2",
            "Port": self.app.server_port,
            "Checks": [PASSING],
            "Proxy": {
                "Upstreams": upstreams,
                "Mode": "transparent",
                "TransparentProxy": {"OutboundListenerPort": free_port()},
                "Config": {"envoy_prometheus_bind_addr": f"127.0.0.1:{self.metrics}"},
            },
        }
        for name, sidecar in (("api", api), ("web", web)):
            service = {"Name": name, "Port": self.app.server_port}
            connect = {"Connect": {"SidecarService": sidecar}}
            self.agent.put("/v1/agent/service/register", service | connect)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    directory = tmp_path_factory.mktemp("mesh")
    with contextlib.ExitStack() as stack:
        app = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        app.hits, app.stopping = Counter(), threading.Event()
        threading.Thread(target=app.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(app.shutdown)
        stack.callback(app.stopping.set)
        agent = RunningAgent(directory, "-dev")
        stack.callback(agent.stop)
        mesh = Mesh(agent, app, directory)
        mesh.write("proxy-defaults", "global", **HTTP)
        mesh.expose()
        mesh.register()
        [files] = server_files(directory, "dc1")
        mesh.ca_file = files.ca_file
        address = f"127.0.0.1:{agent.ports['http']}"
        start = stack.enter_context(envoys(directory, address))
        start("-sidecar-for=api")
        start(
            "-sidecar-for=web",
            "-node-name=n1",
            "-ignore-envoy-compatibility",
            "-enable-config-gen-logging",
            "-envoy-ready-bind-address=127.0.0.1",
            f"-envoy-ready-bind-port={mesh.ready}",
            f"-prometheus-ca-file={files.ca_file}",
            f"-prometheus-cert-file={files.cert_file}",
            f"-prometheus-key-file={files.key_file}",
        )
        ready = f"-address=127.0.0.1:{free_port()}"
        pair = (files.cert_file, files.key_file)
        cluster = stack.enter_context(sds_server("sds", {"custom": pair}))
        config = HTTP["Config"] | {"envoy_extra_static_clusters_json": cluster}
        mesh.write("proxy-defaults", "global", Config=config)
        start("-gateway=ingress", "-register", "-service=edge", ready)
        wait_for_response(mesh.edge, "/", "localhost", "ok")
        yield mesh


@pytest.fixture
def mesh(running):
    running.reset()
    return running


def get(port, path, host="127.0.0.1", timeout=10, **headers):
    """Return the status, headers and body of a response."""
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    with contextlib.closing(connection):
        connection.request("GET", path, headers={"Host": "localhost", **headers})
        response = connection.getresponse()
        try:
            return response.status, response.headers, response.read().decode()
        except http.client.IncompleteRead as error:
            # A drained listener closes its connections; eventually() retries OSError.
            raise ConnectionResetError("the response was cut off") from error


def wait_for_status(port, path, status):
    """Each attempt is much shorter than Envoy's default timeout of 15 s."""
    eventually(lambda: get(port, path, timeout=0.5), lambda got: got[0] == status)


def handshake(port, context):
    """Return the negotiated TLS version and cipher, or the reason for the failure."""
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as plain,
            context.wrap_socket(plain) as secured,
        ):
            return secured.version(), secured.cipher()[0]
    except ssl.SSLError as error:
        return error.reason


def up_to_tls_1_2():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


def test_flags_add_a_ready_listener_and_tls_for_metrics(mesh):
    wait_for_response(mesh.ready, "/ready", "localhost", "LIVE\n")
    context = ssl.create_default_context(cafile=mesh.ca_file)
    connection = http.client.HTTPSConnection("localhost", mesh.metrics, context=context)
    with contextlib.closing(connection):
        connection.request("GET", "/metrics")
        assert b"envoy_server_live" in connection.getresponse().read()
    assert "[DEBUG] selected the proxy" in (mesh.directory / "envoy1.log").read_text()


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("service-defaults", {"LocalRequestTimeoutMs": 50}),
        ("service-resolver", {"RequestTimeout": "50ms"}),
    ],
)
def test_a_request_timeout_ends_a_request(mesh, kind, fields):
    eventually(lambda: times_out_in_the_client(mesh))
    mesh.write(kind, "api", **fields)
    wait_for_status(mesh.to_api, "/hang", 504)


def times_out_in_the_client(mesh):
    try:
        get(mesh.to_api, "/hang", timeout=0.2)
    except TimeoutError:
        return True
    return False


def test_an_idle_timeout_ends_a_request(mesh):
    mesh.route(IdleTimeout="50ms")
    eventually(
        lambda: get(mesh.to_api, "/hang", timeout=0.5),
        lambda got: got[2] == "stream timeout",
    )


def test_connections_above_the_inbound_limit_are_closed(mesh):
    def closed_connections():
        address = ("127.0.0.1", mesh.api)
        with (
            socket.create_connection(address) as first,
            socket.create_connection(address) as second,
        ):
            return select.select([first, second], [], [], 0.2)[0]

    assert not closed_connections()
    settings = {"BalanceInboundConnections": "exact_balance"}
    mesh.write("service-defaults", "api", MaxInboundConnections=1, **settings)
    eventually(closed_connections)


def test_an_ingress_gateway_limits_its_upstream_connections(mesh):
    mesh.expose({"MaxPendingRequests": 1}, Defaults={"MaxConnections": 1})

    def overflows():
        with contextlib.ExitStack() as stack:
            for _ in range(2):
                held = socket.create_connection(("127.0.0.1", mesh.edge))
                stack.enter_context(held)
                held.sendall(b"GET /hang HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return "overflow" in get(mesh.edge, "/", timeout=0.5)[2]

    eventually(overflows)


def test_routes_splits_and_gateways_modify_headers(mesh):
    split = {"Weight": 100, "RequestHeaders": {"Set": {"x-split": "100%%"}}}
    mesh.write("service-splitter", "api", Splits=[split])
    changes = {"Add": {"x-add": "b"}, "Set": {"x-set": "b"}, "Remove": ["x-remove"]}
    mesh.route(RequestHeaders=changes, ResponseHeaders={"Remove": ["x-internal"]})
    mesh.expose({"ResponseHeaders": {"Set": {"x-via": "%PROTOCOL%"}}})
    sent = {"x-add": "a", "x-set": "a", "x-remove": "a"}
    _, headers, body = eventually(
        lambda: get(mesh.edge, "/headers", **sent),
        lambda got: got[1]["x-via"] and not got[1]["x-internal"],
    )
    assert headers["x-via"] == "HTTP/1.1"
    received = json.loads(body)
    assert (received["x-add"], received["x-set"]) == (["a", "b"], ["b"])
    assert received["x-split"] == ["100%"]
    assert "x-remove" not in received


def test_a_case_insensitive_route_retries_on_5xx(mesh):
    paths = (f"/flaky/{number}" for number in range(1 << 20))
    # A listener that an earlier test replaced may still drain and cut a response.
    status = eventually(
        lambda: fetch(mesh.to_api, next(paths)), lambda got: got in ("500", "ok")
    )
    assert status == "500"
    match = {"HTTP": {"PathPrefix": "/FLAKY/", "CaseInsensitive": True}}
    route = {"Match": match, "Destination": {"RetryOn": ["5xx"], "NumRetries": 1}}
    mesh.write("service-router", "api", Routes=[route])
    eventually(lambda: fetch(mesh.to_api, next(paths)), lambda body: body == "ok")


def test_outlier_detection_ejects_a_failing_instance(mesh):
    def status_after_a_failure():
        fetch(mesh.to_api, "/fail")
        return fetch(mesh.to_api, "/")

    def check_passively(**fields):
        fields |= {"MaxFailures": 1, "MaxEjectionPercent": 100}
        settings = {"PassiveHealthCheck": fields | {"BaseEjectionTime": "1h"}}
        mesh.write("service-defaults", "web", UpstreamConfig={"Defaults": settings})

    check_passively(EnforcingConsecutive5xx=100)
    eventually(status_after_a_failure, lambda status: status == "503")
    check_passively(EnforcingConsecutive5xx=0)
    eventually(status_after_a_failure, lambda body: body == "ok")


def test_failover_uses_the_first_target_that_has_instances(mesh):
    wait_for_response(mesh.to_db, "/", "localhost", "503")
    targets = [{"Service": "replica"}, {"Service": "api"}]
    mesh.write("service-resolver", "db", Failover={"*": {"Targets": targets}})
    wait_for_response(mesh.to_db, "/", "localhost", "ok")


@pytest.mark.parametrize(
    ("log_format", "line"),
    [
        ({}, '"path":"/logged"'),
        ({"TextFormat": "got %REQ(:PATH)%"}, "got /logged\n"),
        ({"JSONFormat": '{"p": "%REQ(:PATH)%"}'}, '{"p":"/logged"}\n'),
    ],
)
def test_requests_are_written_to_the_access_log(mesh, tmp_path, log_format, line):
    path = tmp_path / "access.log"
    logs = {"Enabled": True, "Type": "file", "Path": str(path), **log_format}
    mesh.write("proxy-defaults", "global", AccessLogs=logs, **HTTP)

    def log_after_a_request():
        fetch(mesh.to_api, "/logged")
        return path.read_text()

    eventually(log_after_a_request, lambda text: line in text)


def test_the_mesh_entry_sets_tls_versions_and_cipher_suites(mesh, tmp_path):
    leaf = mesh.agent.get("/v1/agent/connect/ca/leaf/web")
    (tmp_path / "leaf.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    context = up_to_tls_1_2()
    context.load_cert_chain(tmp_path / "leaf.pem")

    def wait_for(result):
        eventually(lambda: handshake(mesh.api, context), lambda got: got == result)

    suites = ["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"]
    mesh.write("mesh", TLS={"Incoming": {"CipherSuites": suites}})
    wait_for(("TLSv1.2", "ECDHE-ECDSA-AES256-GCM-SHA384"))
    incoming = {"Incoming": {"TLSMinVersion": "TLSv1_3"}}
    mesh.write("mesh", TLS=incoming | {"Outgoing": {"TLSMaxVersion": "TLSv1_2"}})
    wait_for("TLSV1_ALERT_PROTOCOL_VERSION")
    wait_for_response(mesh.to_api, "/", "localhost", "503")
    mesh.write("mesh", TLS=incoming)
    wait_for_response(mesh.to_api, "/", "localhost", "ok")
    only = {"TLSMinVersion": "TLSv1_3", "ECDHCurves": ["P-384"]}
    mesh.write("mesh", TLS={"Incoming": only, "Outgoing": {"ECDHCurves": ["P-256"]}})
    wait_for_response(mesh.to_api, "/", "localhost", "503")
    mesh.write("mesh", TLS={"Incoming": only, "Outgoing": only})
    wait_for_response(mesh.to_api, "/", "localhost", "ok")


def test_an_ingress_listener_has_its_own_tls_settings(mesh):
    mesh.expose(listener={"TLS": {"Enabled": True}}, TLS={"TLSMinVersion": "TLSv1_3"})
    eventually(
        lambda: handshake(mesh.edge, up_to_tls_1_2()),
        lambda got: got == "TLSV1_ALERT_PROTOCOL_VERSION",
    )
    assert handshake(mesh.edge, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))[0] == "TLSv1.3"


@pytest.mark.parametrize("level", ["gateway", "listener", "service"])
def test_an_ingress_gateway_gets_a_certificate_from_sds(mesh, level):
    own = {"TLS": {"SDS": {"CertResource": "custom"}}}
    if level == "gateway":
        mesh.expose(TLS={"SDS": {"ClusterName": "sds", "CertResource": "custom"}})
    else:
        mesh.expose(**{level: own}, TLS={"SDS": {"ClusterName": "sds"}})
    # The mesh's own certificates are not signed by this CA.
    context = ssl.create_default_context(cafile=mesh.ca_file)

    def get_over_tls():
        connection = http.client.HTTPSConnection(
            "localhost", mesh.edge, context=context
        )
        with contextlib.closing(connection):
            connection.request("GET", "/")
            return connection.getresponse().read()

    eventually(get_over_tls, lambda body: body == b"ok")


def test_permissive_mtls_accepts_plaintext_on_the_port_of_the_application(mesh):
    def plaintext():
        try:
            return get(mesh.app.server_port, "/", "127.0.0.2")[2]
        except OSError, http.client.HTTPException:
            return "closed"

    assert plaintext() == "closed"
    mesh.write("mesh", AllowEnablingPermissiveMutualTLS=True)
    mesh.write("proxy-defaults", "global", MutualTLSMode="permissive", **HTTP)
    eventually(plaintext, lambda body: body == "ok")
    mesh.write("service-defaults", "web", MutualTLSMode="strict")
    eventually(plaintext, lambda body: body == "closed")
