"""WebSockets, gRPC streams and long downloads through every kind of proxy."""

import contextlib
import http.client
import json
import queue
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from differential.entries import key_pair
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    TIMEOUT_S,
    envoys,
    fetch,
    wait_for_response,
)
from polling import eventually
from running_agent import RunningAgent, free_port

grpc = pytest.importorskip("grpc")
pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")
DEFAULT_TIMEOUT_S = 15
PIECE = b"x" * 100_000


class Chat(BaseHTTPRequestHandler):
    """Echoes a WebSocket's bytes, serves a slow download, and shows a header."""

    protocol_version = "HTTP/1.1"
    finish_downloads = threading.Event()

    def do_GET(self):
        if self.headers["Upgrade"]:
            self.send_response(101)
            self.send_header("Connection", "Upgrade")
            self.send_header("Upgrade", "websocket")
            self.end_headers()
            self.close_connection = True
            with contextlib.suppress(OSError):
                while data := self.connection.recv(100):
                    self.connection.sendall(data)
            return
        is_download = self.path == "/download"
        body = PIECE if is_download else self.headers.get(self.path[1:], "no").encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body) * (1 + is_download)))
        self.end_headers()
        self.wfile.write(body)
        if is_download and self.finish_downloads.wait(10 * TIMEOUT_S):
            with contextlib.suppress(OSError):
                self.wfile.write(body)

    def log_message(self, *args):
        pass


def start_applications(stack):
    """Return the ports of the HTTP server and of a gRPC server that echoes a stream."""
    chat = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Chat))
    threading.Thread(target=chat.serve_forever, daemon=True).start()
    stack.callback(chat.shutdown)
    stack.callback(Chat.finish_downloads.set)
    echo = grpc.stream_stream_rpc_method_handler(lambda requests, _: requests)
    handlers = [grpc.method_handlers_generic_handler("Echo", {"Echo": echo})]
    rpc = grpc.server(stack.enter_context(ThreadPoolExecutor(32)), handlers)
    port = rpc.add_insecure_port("127.0.0.1:0")
    rpc.start()
    stack.callback(lambda: rpc.stop(0).wait())
    return {"chat": chat.server_port, "rpc": port}


def websocket(stack, port):
    """Open a WebSocket, and return a function that sends bytes and reads their echo."""
    address = ("127.0.0.1", port)
    stream = stack.enter_context(socket.create_connection(address, TIMEOUT_S))
    headers = "Host: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket"
    stream.sendall(f"GET / HTTP/1.1\r\n{headers}\r\n\r\n".encode())
    head = b""
    while not head.endswith(b"\r\n\r\n") and (byte := stream.recv(1)):
        head += byte
    assert head.startswith(b"HTTP/1.1 101"), head

    def echo(data):
        try:
            stream.sendall(data)
            return stream.recv(100)
        except OSError:
            return b""

    return echo


def grpc_stream(stack, port):
    """Like ``websocket``, for a bidirectional gRPC call."""
    options = [("grpc.enable_http_proxy", 0), ("grpc.default_authority", "localhost")]
    channel = stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}", options))
    requests = queue.SimpleQueue()
    stack.callback(requests.put, None)
    call = channel.stream_stream("/Echo/Echo")
    responses = call(iter(requests.get, None), timeout=10 * TIMEOUT_S)

    def echo(data):
        requests.put(data)
        try:
            return next(responses)
        except grpc.RpcError as error:
            return str(error)

    return echo


def download(stack, port):
    """Read the first half of a download, and return the response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    stack.callback(connection.close)
    connection.request("GET", "/download", headers={"Host": "localhost"})
    response = connection.getresponse()
    assert response.read(len(PIECE)) == PIECE
    return response


class Mesh:
    """Two datacenters, and the ports that lead to ``chat`` and ``rpc`` in the first."""

    def __init__(self, stack, agents, folder):
        self._stack, self._folder = stack, folder
        self.near = agents("-dev", node="near")
        wan = f"-retry-join-wan=127.0.0.1:{self.near.ports['serf_wan']}"
        primary = '-hcl=primary_datacenter = "dc1"'
        self.far = agents("-dev", "-datacenter=dc2", primary, wan, node="far")
        self.admin_ports, self.ports = {}, {"chat": {}, "rpc": {}}
        self.entry("proxy-defaults", "global", Config={"max_request_headers_kb": 90})
        for name, port in start_applications(stack).items():
            self._service(name, port)
        self._gateways()
        self._callers()

    def entry(self, kind, name, **fields):
        fields |= {"Name": name} if name else {}
        self.near.put("/v1/config", {"Kind": kind, **fields})

    def _port(self, service, way):
        return self.ports[service].setdefault(way, free_port())

    def _envoy(self, agent, name, kind, **fields):
        service = {"Name": name, "Kind": kind, "Address": "127.0.0.1", **fields}
        service |= {"Port": free_port(), "Check": PASSING}
        agent.put("/v1/agent/service/register", service)
        (folder := self._folder / name).mkdir()
        address = f"127.0.0.1:{agent.ports['http']}"
        start = self._stack.enter_context(envoys(folder, address))
        admin = self.admin_ports[name] = free_port()
        xds = f"-grpc-addr=127.0.0.1:{agent.ports['grpc']}"
        start(f"-proxy-id={name}", f"-admin-bind=127.0.0.1:{admin}", xds)

    def _service(self, name, port):
        protocol = "http" if name == "chat" else "grpc"
        for service in (name, f"old-{name}"):
            fields = {"Protocol": protocol, "LocalRequestTimeoutMs": 600_000}
            self.entry("service-defaults", service, **fields)
            self.entry("service-resolver", service, RequestTimeout="600s")
        external = {"Service": f"old-{name}", "Port": port}
        node = {"Node": "outside", "Address": "127.0.0.1", "Service": external}
        self.near.put("/v1/catalog/register", node)
        proxy = {"DestinationServiceName": name, "LocalServicePort": port}
        # Without iptables, the original destination is the outbound listener itself.
        tagged = {"virtual": {"Address": "127.0.0.1"}} if name == "chat" else {}
        fields = {"Proxy": proxy, "TaggedAddresses": tagged}
        self._envoy(self.near, f"{name}-proxy", "connect-proxy", **fields)

    def ingress(self, *hosts):
        listeners = [
            {"Port": self._port(name, "ingress gateway"), "Protocol": protocol}
            | {"Services": [{"Name": name, "Hosts": ["localhost", *hosts]}]}
            for name, protocol in (("chat", "http"), ("rpc", "grpc"))
        ]
        self.entry("ingress-gateway", "ingress", Listeners=listeners)

    def terminating(self, *others):
        linked = [{"Name": name} for name in ("old-chat", "old-rpc", *others)]
        self.entry("terminating-gateway", "terminating", Services=linked)

    def api_routes(self, **fields):
        for name in self.ports:
            parents = [{"Name": "api", "SectionName": name}]
            rules = [{"Services": [{"Name": name}], **fields}]
            self.entry("http-route", name, Parents=parents, Rules=rules)

    def _gateways(self):
        listeners = [
            {"Name": name, "Port": self._port(name, "API gateway"), "Protocol": "http"}
            for name in self.ports
        ]
        self.entry("api-gateway", "api", Listeners=listeners)
        self.api_routes()
        self.ingress()
        self.terminating()
        for kind in ("api", "ingress", "terminating", "mesh"):
            self._envoy(self.near, kind, f"{kind}-gateway")

    def _callers(self):
        def upstreams(way, prefix="", **more):
            return [
                {"DestinationName": prefix + name, "Datacenter": "dc1", **more}
                | {"LocalBindPort": self._port(name, way)}
                for name in self.ports
            ]

        outbound = {"OutboundListenerPort": self._port("chat", "transparent proxy")}
        proxy = {"DestinationServiceName": "web", "LocalServicePort": 1}
        near = {"Mode": "transparent", "TransparentProxy": outbound}
        near["Upstreams"] = upstreams("sidecar") + upstreams("terminating", "old-")
        self._envoy(self.near, "web-proxy", "connect-proxy", Proxy=proxy | near)
        self.far.eventually("/v1/config/service-resolver", lambda found: found[3:])
        far = {"Upstreams": upstreams("mesh gateway", MeshGateway={"Mode": "remote"})}
        self._envoy(self.far, "far-proxy", "connect-proxy", Proxy=proxy | far)
        argv = [*RunningAgent.PROGRAM, "connect", "proxy", "-service=cli"]
        argv += [f"-upstream={to}:{self._port(to, 'built-in')}" for to in self.ports]
        argv.append(f"-http-addr=127.0.0.1:{self.near.ports['http']}")
        with open(self._folder / "built-in.log", "wb") as log:
            process = subprocess.Popen(argv, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def serial_numbers(self):
        """Return the leaf certificates that the Envoys use."""
        return {
            (name, leaf["serial_number"])
            for name, port in self.admin_ports.items()
            for context in json.loads(fetch(port, "/certs")).get("certificates", ())
            for leaf in context.get("cert_chain", ())
        }

    def change_routing(self):
        changed = {"Set": {"x-changed": "yes"}}
        for name in ("chat", "rpc", "old-chat", "old-rpc"):
            self.entry("service-splitter", name, Splits=[{"Weight": 100}])
            routes = [{"Destination": {"RequestHeaders": changed}}]
            self.entry("service-router", name, Routes=routes)
            timeouts = {"RequestTimeout": "601s", "ConnectTimeout": "6s"}
            self.entry("service-resolver", name, **timeouts)
        self.api_routes(Filters={"Headers": [changed]})
        self.ingress("other.example")
        self.terminating("another")


def status_with_large_headers(port, kilobytes):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    with contextlib.closing(connection):
        large = {f"x-{at}": "x" * 10_000 for at in range(kilobytes // 10)}
        connection.request("GET", "/", headers={"Host": "localhost", **large})
        return connection.getresponse().status


def check_outlier_detection(mesh):
    """One gateway failure ejects an instance that refuses connections."""
    check = {"ConsecutiveGatewayFailure": 1, "EnforcingConsecutiveGatewayFailure": 100}
    defaults = {"PassiveHealthCheck": check | {"MaxEjectionPercent": 50}}
    mesh.entry("service-defaults", "web", UpstreamConfig={"Defaults": defaults})
    admin, port = mesh.admin_ports["web-proxy"], mesh.ports["chat"]["sidecar"]
    path = "/config_dump?resource=dynamic_active_clusters"
    eventually(lambda: "consecutive_gateway_failure" in fetch(admin, path))
    service = {"Kind": "connect-proxy", "Service": "chat-proxy", "Port": free_port()}
    service["Proxy"] = {"DestinationServiceName": "chat"}
    node = {"Node": "broken", "Address": "127.0.0.1", "Service": service}
    mesh.near.put("/v1/catalog/register", node)
    wait_for_response(port, "/x-changed", "localhost", "503")
    eventually(lambda: "/failed_outlier_check" in fetch(admin, "/clusters"))
    # Envoy applies an ejection within a second, and keeps it for 30 seconds.
    eventually(lambda: {fetch(port, "/x-changed") for _ in range(20)} == {"yes"})
    mesh.near.put("/v1/catalog/deregister", {"Node": "broken"})


def test_streams_survive_routing_changes_and_a_ca_rotation(agents, tmp_path):
    with contextlib.ExitStack() as stack:
        mesh = Mesh(stack, agents, tmp_path)
        chat, echoes = mesh.ports["chat"], {}
        for way, port in chat.items():
            wait_for_response(port, "/x-changed", "localhost", "no")
            echoes["WebSocket", way] = websocket(stack, port)
            sizes = [status_with_large_headers(port, size) for size in (70, 100)]
            assert sizes == [200, 431], way
        for way, port in mesh.ports["rpc"].items():

            def opened(port=port):
                echo = grpc_stream(stack, port)
                return echo(b"a") == b"a" and echo

            echoes["gRPC", way] = eventually(opened)
        downloads = {way: download(stack, port) for way, port in chat.items()}
        started = time.monotonic()

        def broken():
            return [name for name, echo in echoes.items() if echo(b"b") != b"b"]

        assert broken() == []
        for way, caller in (
            ("sidecar", "web"),
            ("terminating", "web"),
            ("API gateway", "api"),
        ):
            header = fetch(chat[way], "/x-forwarded-client-cert")
            assert header.endswith(f"/ns/default/dc/dc1/svc/{caller}"), header

        mesh.change_routing()
        for port in (port for way, port in chat.items() if way != "built-in"):
            wait_for_response(port, "/x-changed", "localhost", "yes")
        old = mesh.serial_numbers()
        assert {name for name, _ in old} >= mesh.admin_ports.keys() - {"mesh"}
        config = {"PrivateKey": key_pair()[1]}
        rotation = {"Provider": "consul", "Config": config}
        mesh.near.put("/v1/connect/ca/configuration", rotation)

        def has_rotated():
            # A cluster that is replaced keeps its certificate for open connections.
            return {name for name, _ in mesh.serial_numbers() - old} >= dict(old).keys()

        eventually(has_rotated)
        # Outlast Envoy's drain time of 1 s, and its default timeout.
        time.sleep(max(3, started + DEFAULT_TIMEOUT_S + 1 - time.monotonic()))
        assert broken() == []
        Chat.finish_downloads.set()
        for way, response in downloads.items():
            assert response.read() == PIECE, way
            assert websocket(stack, chat[way])(b"c") == b"c", way

        check_outlier_detection(mesh)

        denied = [{"Name": "web", "Action": "deny"}]
        mesh.entry("service-intentions", "chat", Sources=denied)
        eventually(lambda: echoes["WebSocket", "sidecar"](b"d") == b"")
        mesh.entry("mesh", "", HTTP={"SanitizeXForwardedClientCert": True})
        path = "/x-forwarded-client-cert"
        wait_for_response(chat["API gateway"], path, "localhost", "no")
