"""A mistake in one route of a real HAProxy never fails a request to another route."""

import json
import shutil
import subprocess
import threading
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from running_agent import free_port
from template_process import run, until

HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
pytestmark = [
    pytest.mark.interop,
    pytest.mark.skipif(HAPROXY is None, reason="haproxy is not installed"),
]

POLICY = """
key_prefix "routes/" { policy = "read" }
service_prefix "team-" { policy = "read" }
node_prefix "" { policy = "read" }
"""
TEMPLATE = """\
global
  stats socket unix@admin.sock level admin expose-fd listeners
defaults
  mode http
  timeout connect 30s
  timeout client 30s
  timeout server 30s
frontend routes
  bind 127.0.0.1:{{ env "PORT" }}
  use_backend %[path,word(1,/)]
  default_backend unknown
backend unknown
  http-request return status 404
{{ range ls "routes" }}backend {{ .Key }}
{{ range service .Value }}  server s{{ .Port }} {{ .Address }}:{{ .Port }}
{{ end }}{{ end }}"""


class PortHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % self.server.server_port)

    def log_message(self, *_):
        pass


@contextmanager
def backend():
    with HTTPServer(("127.0.0.1", 0), PortHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


class Site:
    """The services behind HAProxy, and a client that keeps requesting ``/shop``."""

    def __init__(self, agent, stack):
        self.agent, self.stack, self.port = agent, stack, free_port()
        self.running = {}
        self.responses = []

    def get(self, route):
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            try:
                connection.request("GET", f"/{route}")
                response = connection.getresponse()
                return response.status, response.read().decode()
            except (OSError, HTTPException) as error:
                return 0, repr(error)

    def start_traffic(self):
        def send():
            while not done.wait(0.01):
                self.responses.append(self.get("shop"))

        done, thread = threading.Event(), threading.Thread(target=send)
        thread.start()
        self.stack.callback(thread.join)
        self.stack.callback(done.set)

    def await_traffic(self):
        count = len(self.responses) + 20
        until("the traffic continues", lambda: len(self.responses) > count)

    def register(self, service):
        own = self.running[service] = self.stack.enter_context(ExitStack())
        port = own.enter_context(backend())
        instance = {"Service": {"Service": service, "Port": port}}
        node = {"Node": service, "Address": "127.0.0.1"}
        self.agent.put("/v1/catalog/register", node | instance)
        return str(port)

    @contextmanager
    def deploying(self, route):
        """Replace a route's instance, and stop the old one once HAProxy has moved."""
        with self.running[f"team-{route}"]:
            port = self.register(f"team-{route}")
            yield
            until(f"{route} has moved", lambda: self.get(route) == (200, port))
            self.await_traffic()
        self.await_traffic()

    def deploy(self, route):
        with self.deploying(route):
            pass


@pytest.fixture
def site(agent):
    with ExitStack() as stack:
        yield Site(agent, stack)


def test_haproxy_follows_its_services_through_mistakes(agent, site, start, tmp_path):
    def route(name, service):
        agent.put(f"/v1/kv/routes/{name}", service.encode())

    def is_healthy():
        return run(tmp_path, "status", "-config=c.json").returncode == 0

    for name in ("shop", "blog"):
        site.register(f"team-{name}")
        route(name, f"team-{name}")
    (tmp_path / "lb.ctmpl").write_text(TEMPLATE)
    env = {"CONSUL_HTTP_TOKEN": agent.new_token(POLICY), "PORT": str(site.port)}
    assert start("-once", "-template=lb.ctmpl:lb.cfg", **env).process.wait(60) == 0
    haproxy = subprocess.Popen([HAPROXY, "-W", "-db", "-f", "lb.cfg"], cwd=tmp_path)
    site.stack.enter_context(haproxy)
    site.stack.callback(haproxy.terminate)
    until("HAProxy serves", lambda: site.get("shop")[0] == 200)
    block = {
        "source": "lb.ctmpl",
        "destination": "lb.cfg",
        "check": [HAPROXY, "-c", "-f", "{{path}}"],
        # HAProxy's master ignores the signal until its previous reload has ended.
        "command": f"until grep -q '^SigCgt.*[89a-f]..$' /proc/{haproxy.pid}/status; "
        f"do sleep 0.05; done; kill -USR2 {haproxy.pid}",
    }
    config = {"template": [block], "status_addr": f"127.0.0.1:{free_port()}"}
    (tmp_path / "c.json").write_text(json.dumps(config))
    tool = start("-config=c.json", **env)
    site.start_traffic()
    site.deploy("shop")

    for typo, log in (("team-blog@cd1", "No path to"), ("team blog", "malformed")):
        route("blog", typo)
        tool.said(log)
        assert not is_healthy()
        with site.deploying("shop"):
            route("blog", "team-blog")

    route("blog", "team-bolg")
    until("blog has no server", lambda: site.get("blog")[0] == 503)
    site.deploy("shop")
    route("blog", "team-blog")
    until("blog is back", lambda: site.get("blog")[0] == 200)

    site.register("billing")
    route("pay", "billing")
    tool.said('service:read on "billing"')
    until("pay has no server", lambda: site.get("pay")[0] == 503)
    site.deploy("shop")

    agent.put("/v1/catalog/deregister", {"Node": "team-blog"})
    until("blog is at zero", lambda: site.get("blog")[0] == 503)
    site.deploy("shop")

    assert tool.end() == 0
    with site.deploying("shop"):
        start("-config=c.json", **env)
    site.deploy("blog")
    assert is_healthy()

    assert [reply for reply in site.responses if reply[0] != 200] == []
    assert len(set(site.responses)) >= 7
