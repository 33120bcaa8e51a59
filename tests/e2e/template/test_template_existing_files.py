"""Lookups of newer consul-template versions against a pyconsul agent."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from template_process import run


@pytest.fixture
def once(tmp_path, agent):
    def render(text, *flags, **env):
        (tmp_path / "t.template").write_text(text)
        address = f"-consul-addr=127.0.0.1:{agent.ports['http']}"
        flags = "-once", "-consul-retry=false", "-template=t.template:out", *flags
        return run(tmp_path, address, *flags, **env)

    return render


@pytest.mark.grants("mesh:read", "peering:read")
def test_lists_of_missing_features_and_reachability(tmp_path, once):
    (tmp_path / "logs").mkdir()
    done = once(
        "{{ len peerings }} {{ len exportedServices }} "
        "{{ range partitions }}{{ .Name }}{{ end }} {{ datacenters true }} "
        '{{ if datacenterReachable "dc9" }}{{ key "a@dc9" }}{{ else }}down{{ end }}',
        "-log-file=logs/",
        CONSUL_NAMESPACE="default",
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "out").read_text() == "0 0 default [dc1] down"
    assert list((tmp_path / "logs").glob("consul-template-*.log"))


@pytest.mark.parametrize(
    ("text", "env", "message"),
    [
        ('{{ service "consul?sameness-group=g" }}', {}, "Invalid sameness group"),
        ('{{ nodes "?partition=p" }}', {}, "Partitions are a Consul"),
        ('{{ ls "a" }}', {"CONSUL_NAMESPACE": "team"}, "Namespaces are a Consul"),
    ],
)
def test_the_agent_rejects_another_scope(once, text, env, message):
    done = once(text, **env)
    assert done.returncode == 14
    assert message in done.stderr


class OneDatacenterIsDown(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(
            500 if "dc=dc2" in self.path else 403 if "dc=dc4" in self.path else 200
        )
        body = b'["dc3", "dc2", "dc1", "dc4"]' if "datacenters" in self.path else b"{}"
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def test_an_unreachable_datacenter_is_omitted(tmp_path):
    (tmp_path / "t.ctmpl").write_text("{{ datacenters true }} {{ datacenters }}")
    with ThreadingHTTPServer(("127.0.0.1", 0), OneDatacenterIsDown) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"-consul-addr=127.0.0.1:{server.server_port}"
        done = run(tmp_path, address, "-once", "-template=t.ctmpl:out")
        server.shutdown()
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "out").read_text() == "[dc3 dc1] [dc3 dc2 dc1 dc4]"
    assert "dc4 counts as unreachable, because it rejects the ACL" in done.stderr
