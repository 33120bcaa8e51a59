"""Real requests through real Envoys: into the mesh, through it, and out of it again."""

from __future__ import annotations

import http.client
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from running_agent import RunningAgent, free_port

PATIENCE_S = 40.0
PASSING = {"Name": "up", "TTL": "1h", "Status": "passing"}
ENVOY = Path(sys.executable).with_name("envoy")
pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="there is no Envoy")


class Application:
    """Answers each request with its own name and the path."""

    def __init__(self, name: str) -> None:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = f"{name} {self.path}".encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self.server.server_port
        threading.Thread(target=self.server.serve_forever, daemon=True).start()


@pytest.fixture
def applications() -> Iterator[dict[str, Application]]:
    made = {name: Application(name) for name in ("new", "old", "admin", "outside")}
    yield made
    for one in made.values():
        one.server.shutdown()
        one.server.server_close()


@pytest.fixture
def envoy(agent: RunningAgent, tmp_path: Path) -> Iterator[Callable[..., None]]:
    """Start Envoys by ``connect envoy`` with the flags given."""
    running: list[subprocess.Popen[bytes]] = []

    def start(*flags: str) -> None:
        with open(tmp_path / f"envoy{len(running)}.log", "wb") as log:
            words = [*RunningAgent.PROGRAM, "connect", "envoy"]
            words += [f"-http-addr=127.0.0.1:{agent.ports['http']}"]
            words += [f"-admin-bind=127.0.0.1:{free_port()}", f"-envoy-binary={ENVOY}"]
            # What a rule forbids may go on over connections from before, that long.
            words += [*flags, "--", "--concurrency", "1", "--drain-time-s", "1"]
            running.append(subprocess.Popen(words, stdout=log, stderr=log))

    yield start
    for one in running:
        one.send_signal(signal.SIGKILL)
        one.wait()


def ask(port: int, path: str, host: str) -> str:
    """Return the answer, or its status if that is no 200."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request("GET", path, headers={"Host": host})
        answer = connection.getresponse()
        text = answer.read().decode()
        return text if answer.status == 200 else str(answer.status)
    except OSError as error:
        return type(error).__name__
    finally:
        connection.close()


def comes(port: int, path: str, host: str, wanted: str) -> None:
    until = time.monotonic() + PATIENCE_S
    while (found := ask(port, path, host)) != wanted:
        assert time.monotonic() < until, f"{host}{path}: {found}, not {wanted}"
        time.sleep(0.05)


def sidecar(name: str, application: Application, **more: Any) -> dict[str, Any]:
    proxy = {"Port": free_port(), "Address": "127.0.0.1", "Checks": [PASSING]}
    connect = {"SidecarService": proxy}
    return {"Name": name, "Port": application.port, "Connect": connect, **more}


def test_requests_go_where_entries_send_them(
    agent: RunningAgent,
    applications: dict[str, Application],
    envoy: Callable[..., None],
) -> None:
    def put(path: str, body: Any) -> None:
        status, answer = agent.request("PUT", path, body)
        assert status == 200, answer

    def entry(kind: str, name: str, **fields: Any) -> None:
        put("/v1/config", {"Kind": kind, "Name": name, **fields})

    into, out = free_port(), free_port()
    entry("proxy-defaults", "global", Config={"protocol": "http"})
    app = applications
    service = "/v1/agent/service/register"
    put(service, sidecar("shop", app["new"]))
    put(service, {"Name": "legacy", "Port": app["old"].port, "Address": "127.0.0.1"})
    put(service, {"Name": "admin", "Port": app["admin"].port, "Address": "127.0.0.1"})
    routes = [
        {"Match": {"HTTP": {"PathPrefix": "/old/"}}, "Destination": _to("legacy")},
        {"Match": {"HTTP": {"PathPrefix": "/admin/"}}, "Destination": _to("admin")},
    ]
    entry("service-router", "shop", Routes=routes)
    splits = [{"Weight": 100, "Service": "legacy"}, {"Weight": 0, "Service": "admin"}]
    entry("service-splitter", "half", Splits=splits)
    exposed = [{"Name": "shop", "Hosts": ["shop.test"]}, {"Name": "half"}]
    listener = {"Port": into, "Protocol": "http", "Services": exposed}
    entry("ingress-gateway", "edge", Listeners=[listener])
    outside = [{"Name": "legacy"}, {"Name": "admin"}]
    entry("terminating-gateway", "exit", Services=outside)
    denied = {"Action": "deny", "HTTP": {"PathPrefix": "/secret"}}
    sources = [{"Name": "edge", "Permissions": [denied]}]
    entry("service-intentions", "admin", Sources=sources)

    ready = f"-address=127.0.0.1:{free_port()}"
    envoy("-gateway=ingress", "-register", "-service=edge", ready)
    gateway = {"Kind": "terminating-gateway", "Name": "exit", "Port": out}
    # A check that dials would find it only after some seconds.
    put(service, {**gateway, "Address": "127.0.0.1", "Checks": [PASSING]})
    envoy("-gateway=terminating")
    envoy("-sidecar-for=shop")

    comes(into, "/x", "shop.test", "new /x")  # ingress, sidecar
    comes(into, "/old/x", "shop.test", "old /x")  # router, rewrite, the way out
    comes(into, "/x", "half.ingress.test", "old /x")  # splitter
    comes(into, "/admin/x", "shop.test", "admin /x")
    comes(into, "/admin/secret", "shop.test", "403")  # a permission
    for same in ("/admin/x/../secret", "/admin/%73ecret"):
        assert ask(into, same, "shop.test") == "403"
    comes(into, "/x", "nobody.test", "404")

    entry("service-intentions", "shop", Sources=[{"Name": "edge", "Action": "deny"}])
    comes(into, "/x", "shop.test", "403")


def _to(service: str) -> dict[str, str]:
    return {"Service": service, "PrefixRewrite": "/"}
