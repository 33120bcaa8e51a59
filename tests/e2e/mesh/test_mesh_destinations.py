"""Traffic from a transparent proxy through a terminating gateway to a destination."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from mesh_proxies.real_envoy import ENVOY, envoys, fetch, wait_for_response
from polling import eventually
from real_consul import NewConsul, needs_new_consul
from running_agent import free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")


class Bank(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "4")
        self.end_headers()
        self.wfile.write(b"bank")

    def log_message(self, *args):
        pass


@contextlib.contextmanager
def bank(port):
    with ThreadingHTTPServer(("127.0.0.2", port), Bank) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    "on_consul",
    [None, *(pytest.param(name, marks=needs_new_consul) for name in ("web", "exit"))],
)
def test_a_request_reaches_a_destination(agents, tmp_path, on_consul):
    server = agents("-dev", node="server")
    hosts = {"web": server, "exit": server}
    if on_consul:
        hosts[on_consul] = agents(
            f"-data-dir={tmp_path / 'client'}",
            f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
            "-hcl=leave_on_terminate = false",
            node="client",
            kind=NewConsul,
        )
    # Without iptables, the original destination is the outbound listener itself.
    port, admin = free_port(), free_port()
    for name, protocol, addresses, number in [
        ("bank", "http", ["127.0.0.2"], port),
        ("mail", "tcp", ["127.0.0.3", "localhost"], 1),
        ("news", "tcp", ["localhost"], 2),
    ]:
        outside = {"Addresses": addresses, "Port": number}
        entry = {"Name": name, "Protocol": protocol, "Destination": outside}
        server.put("/v1/config", {"Kind": "service-defaults", **entry})
    links = {"Name": "exit", "Services": [{"Name": "*"}]}
    server.put("/v1/config", {"Kind": "terminating-gateway", **links})
    proxy = {
        "DestinationServiceName": "app",
        "Mode": "transparent",
        "TransparentProxy": {"OutboundListenerPort": port},
    }
    services = {
        "web": {"Kind": "connect-proxy", "Proxy": proxy},
        "exit": {"Kind": "terminating-gateway"},
    }
    with contextlib.ExitStack() as stack:
        stack.enter_context(bank(port))
        for name, service in services.items():
            ports, folder = hosts[name].ports, tmp_path / f"envoy-{name}"
            place = {"Name": name, "Address": "127.0.0.1", "Port": free_port()}
            hosts[name].put("/v1/agent/service/register", place | service)
            folder.mkdir()
            start = stack.enter_context(envoys(folder, f"127.0.0.1:{ports['http']}"))
            flags = [f"-admin-bind=127.0.0.1:{admin}"] if name == "web" else []
            start(f"-proxy-id={name}", f"-grpc-addr=127.0.0.1:{ports['grpc']}", *flags)
        wait_for_response(port, "/", "127.0.0.2", "bank")

        def matches():
            dump = json.loads(fetch(admin, "/config_dump?resource=dynamic_listeners"))
            return [
                chain.get("filter_chain_match")
                for listener in dump["configs"]
                if listener["name"].startswith("outbound")
                for chain in listener["active_state"]["listener"]["filter_chains"]
            ]

        by_name = {"destination_port": 1, "server_names": ["localhost"]}
        ranges = [{"address_prefix": "127.0.0.3", "prefix_len": 32}]
        by_address = {"destination_port": 1, "prefix_ranges": ranges}
        eventually(matches, lambda seen: by_name in seen and by_address in seen)
        deny = "/v1/connect/intentions/exact?source=app&destination=bank"
        server.put(deny, {"Action": "deny"})
        eventually(lambda: fetch(port, "/", "127.0.0.2") != "bank")
