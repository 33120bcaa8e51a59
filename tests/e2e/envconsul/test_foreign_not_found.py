"""A 404 from another server at the agent's address removes no data in any tool."""

import http.client
import http.server
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress

import pytest
import template_process
from envconsul_process import put
from template_process import until, write

from pyconsul_client import SyncClient

REASON = "status 404 has no X-Consul-Index"
WATCH = sys.executable, "-m", "pyconsul.cli.main", "watch"
TEMPLATE = {"contents": '{{ key_or_default("app/V", "none") }}', "destination": "file"}
CHILD = "sh", "-c", "echo ${V:-none}; exec sleep 200"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        proxy = self.server
        status, headers, body = 404, [], b"404 page not found\n"
        proxy.seen.append(self.path)
        if self.path.startswith(proxy.paths):
            with closing(http.client.HTTPConnection(*proxy.agent)) as agent:
                agent.request("GET", self.path, headers=dict(self.headers))
                reply = agent.getresponse()
                is_lost = proxy.lost > 0 and self.path.startswith("/v1/kv/")
                proxy.lost -= is_lost
                if not (is_lost or (reply.status == 404 and proxy.replaces_page)):
                    status, body = reply.status, reply.read()
                    headers = [
                        h for h in reply.getheaders() if "consul" in h[0].lower()
                    ]
        self.send_response(status)
        for header in (*headers, ("Content-Length", len(body))):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def handle(self):
        with suppress(OSError, http.client.HTTPException):
            super().handle()

    def log_message(self, *_):
        pass


@pytest.fixture
def proxy(agent):
    """A proxy that has no route for its next ``lost`` KV responses."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.agent, server.seen = ("127.0.0.1", agent.ports["http"]), []
        server.paths, server.lost, server.replaces_page = ("/",), 0, False
        server.address = f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def start_template(tmp_path, proxy):
    yield from template_process.starter(tmp_path, proxy.server_port)


def watch(proxy, *words):
    return [*WATCH, f"-http-addr={proxy.address}", "-type=key", "-key=app/V", *words]


@pytest.mark.parametrize("replaces_page", [False, True])
def test_running_tools_keep_their_data_until_a_real_deletion(
    agent, proxy, start, start_template, tmp_path, replaces_page
):
    proxy.replaces_page = replaces_page
    put(agent, app__V="1")
    child = start("-prefix=app", *CHILD, port=proxy.server_port)
    template = start_template(write(tmp_path, TEMPLATE))
    (directory := tmp_path / "watch").mkdir()
    handler = tuple(watch(proxy, "cat >> calls"))
    watcher = template_process.Process(directory, handler, {})

    def calls():
        lines = (directory / "calls").read_text().splitlines()
        return [line != "null" for line in lines]

    try:
        child.until("1")
        template.wrote("file", "1")
        until("the first call", calls)
        until("three queries", lambda: sum("index=" in p for p in proxy.seen) >= 3)
        proxy.lost = 10**6
        put(agent, app__V="2")
        for tool in child, template, watcher:
            tool.said(REASON)
        assert (child.text(), (tmp_path / "file").read_text()) == ("1\n", "1")
        proxy.lost = 0
        child.until("2")
        template.wrote("file", "2")
        until("the second call", lambda: len(calls()) > 1)
        agent.request("DELETE", "/v1/kv/app/V")
        child.until("none")
        template.wrote("file", "none")
        until("the third call", lambda: len(calls()) > 2)
        assert (child.text(), calls()) == ("1\n2\nnone\n", [True, True, False])
    finally:
        watcher.end()
        child.end()


def read_once(tool, proxy, start, tmp_path):
    """Return the value that a tool's ``-once`` gets, or ``None`` if it fails."""
    if tool == "envconsul":
        words = "-once", "-consul-retry=false", "-prefix=app", "sh", "-c"
        child = start(*words, "printf ${V:-none}", port=proxy.server_port)
        return None if child.wait() else child.text()
    if tool == "template":
        words = "-once", "-consul-retry=false", write(tmp_path, TEMPLATE)
        done = template_process.run(tmp_path, *words, CONSUL_HTTP_ADDR=proxy.address)
        return None if done.returncode else (tmp_path / "file").read_text()
    handler = ["cat"] if tool == "watch with a handler" else []
    done = subprocess.run(
        watch(proxy, "-once", *handler), capture_output=True, timeout=60, check=True
    )
    return "1" if b"MQ==" in done.stdout else "none"


TOOLS = ["envconsul", "template", "watch", "watch with a handler"]


@pytest.mark.parametrize("tool", TOOLS)
@pytest.mark.parametrize("replaces_page", [False, True])
def test_a_missing_key_behind_a_proxy_for_one_prefix(
    proxy, start, tmp_path, tool, replaces_page
):
    proxy.replaces_page, proxy.paths = replaces_page, ("/v1/kv/app/",)
    if tool.startswith("watch"):
        proxy.paths += ("/v1/status/leader",)
    assert read_once(tool, proxy, start, tmp_path) == "none"
    routed = [path for path in proxy.seen if path.startswith(proxy.paths)]
    assert any("stale&consistent" in path for path in routed) == replaces_page


@pytest.mark.parametrize("tool", TOOLS)
def test_a_route_that_returns_before_the_probe(agent, proxy, start, tmp_path, tool):
    put(agent, app__V="1")
    proxy.lost = 1
    assert read_once(tool, proxy, start, tmp_path) == "1"


@pytest.mark.parametrize("tool", TOOLS[:2])
def test_once_fails_without_a_route(proxy, start, tmp_path, tool):
    proxy.paths = ()
    assert read_once(tool, proxy, start, tmp_path) is None


def test_a_key_without_an_index_is_polled(agent, proxy, start_template, tmp_path):
    put(agent, app__other="1")  # A query for index 1 now returns immediately.
    proxy.replaces_page, started_at = True, time.monotonic()
    template = start_template(write(tmp_path, TEMPLATE))
    until("three polls", lambda: sum("index=1" in p for p in proxy.seen) >= 3)
    assert time.monotonic() - started_at >= 2
    put(agent, app__V="1")
    template.wrote("file", "1")


def test_the_client_library_accepts_any_404(proxy):
    proxy.paths = ()
    with SyncClient(proxy.address) as client:
        assert client.kv.get("app/V").value is None
    assert proxy.seen == ["/v1/kv/app/V"]
