"""Two peered clusters, as the tools, the CLI and the UI see them."""

import json
import re
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import anyio
import pytest
import template_process
from running_agent import free_port
from template_process import until
from ui_browser import browser, inspect, needs_chromium

from pyconsul.testing import run_cluster
from pyconsul_client import Client, Read

__all__ = ["browser"]

HAPROXY = shutil.which("haproxy", path="/usr/sbin:/usr/local/sbin:/usr/bin")
WEB = "/v1/health/service/web?peer=east"
ROOT = "11111111-2222-3333-4444-555555555555"


def register(agent, port=80, name="web"):
    check = {"TTL": "1h", "Status": "passing"}
    agent.put(
        "/v1/agent/service/register", {"Name": name, "Port": port, "Check": check}
    )


@pytest.fixture
def east(agents):
    """An acceptor that exports its service ``web``."""
    east = agents("-dev", f"-hcl=ports {{ grpc_tls = {free_port()} }}", node="east-1")
    east.eventually("/v1/connect/ca/roots", lambda roots: roots["Roots"])
    register(east)
    assert not east.run("services", "export", "-name=*", "-consumer-peers=west").stderr
    return east


@pytest.fixture
def west(agents, east):
    """A dialer that has imported ``web``."""
    west = agents("-dev", node="west-1")

    token = east.run("peering", "generate-token", "-name=west").stdout.strip()
    flags = "-name=east", f"-peering-token={token}", "-meta=team=shop"
    assert not west.run("peering", "establish", *flags).stderr
    west.eventually(f"{WEB}&passing", bool)
    return west


def address(agent):
    return f"127.0.0.1:{agent.ports['http']}"


def serve(stack, text):
    """Start an HTTP server that responds with ``text``, and return its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(text)

        def log_message(self, *_):
            pass

    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    stack.callback(server.shutdown)
    return server.server_port


BACKEND = """
defaults
  mode http
  timeout connect 5s
  timeout client 5s
  timeout server 5s
frontend web
  bind 127.0.0.1:{{ env "PORT" }}
  default_backend web
backend web
  balance roundrobin
{{- range service "web" }}
  server {{ .Node }}-{{ .ID }} {{ .Address }}:{{ .Port }}
{{- end }}
{{- range service "web?peer=east" }}
  server east-{{ .Node }}-{{ .ID }} {{ .Address }}:{{ .Port }}
{{- end }}
"""


@pytest.fixture
def template(tmp_path, west):
    yield from template_process.starter(tmp_path, west.ports["http"])


@pytest.mark.interop
@pytest.mark.skipif(HAPROXY is None, reason="haproxy is not installed")
def test_a_template_fills_an_haproxy_backend_from_two_clusters(
    tmp_path, east, west, template
):
    port = free_port()

    def responders():
        names = set()
        for _ in range(4):
            with urlopen(f"http://127.0.0.1:{port}/", timeout=10) as response:
                names.add(response.read())
        return names

    with ExitStack() as stack:
        register(east, east_port := serve(stack, b"east"))
        register(west, serve(stack, b"west"))
        west.eventually(WEB, lambda rows: rows[0]["Service"]["Port"] == east_port)
        (tmp_path / "haproxy.ctmpl").write_text(BACKEND)
        command = f"-exec={HAPROXY} -db -f haproxy.cfg"
        template("-template=haproxy.ctmpl:haproxy.cfg", command, PORT=str(port))
        until("both clusters", lambda: responders() == {b"east", b"west"})
        east.put("/v1/agent/service/maintenance/web?enable=true")
        until("only the local cluster", lambda: responders() == {b"west"})


def test_the_tools_read_a_peer(tmp_path, east, west):
    register(west, name="local")
    east.put("/v1/agent/service/maintenance/web?enable=true")
    west.eventually(f"{WEB}&passing", lambda rows: not rows)

    def render(agent, name, text):
        (tmp_path / name).write_text(text)
        flags = "-once", f"-template={name}:out", f"-consul-addr={address(agent)}"
        done = template_process.run(tmp_path, *flags)
        assert done.returncode == 0, done.stderr
        return (tmp_path / "out").read_text().split()

    assert render(
        west,
        "a.j2",
        "{% for p in peerings() %}{{ p.Name }} {{ p.State }} {{ p.Meta.team }} "
        "{{ services(peer=p.Name)|join }} {{ nodes(peer=p.Name)|join }} "
        "{{ node('east-1', peer=p.Name).services[0].service }} "
        "{{ checks('web', peer=p.Name)[0].name }} {% endfor %}"
        "{{ service('web', peer='east')|length }} "
        "{{ service('web', peer='east', status='any')[0].status }}",
    ) == [
        *("east", "ACTIVE", "shop", "web", "east-1", "web", "overall-check"),
        *("0", "maintenance"),
    ]
    imported = "{{ range importedServices }}{{ .Service }} {{ .SourcePeer }}{{ end }}"
    assert render(west, "b.ctmpl", imported) == ["web", "east"]
    exported = (
        "{{ range exportedServices }}{{ .Service }} {{ .Consumers.Peers }}{{ end }}"
    )
    assert render(east, "c.ctmpl", exported) == ["web", "[west]"]

    watch = "watch", "-type=service", "-service=web", "-peer=east", "-once"
    [entry] = json.loads(west.run(*watch).stdout)
    assert entry["Node"]["PeerName"] == entry["Checks"][0]["PeerName"] == "east"
    assert west.run(*watch, "-output=table").stdout.split()[-1] == "maintenance"
    assert "Invalid parameters: [peer]" in (
        west.run("watch", "-type=key", "-key=a", "-peer=east").stderr
    )
    assert west.run("catalog", "services", "-peer=east").stdout == "web\n"

    (tmp_path / "env.hcl").write_text('service { query = "web?peer=east" }')
    envconsul = template_process.PROGRAM.replace("pyconsul-template", "envconsul")
    flags = "-once", "-config=env.hcl", f"-consul-addr={address(west)}"
    shown = subprocess.check_output(
        [envconsul, *flags, "env"], cwd=tmp_path, timeout=60
    )
    assert b"web/port=80\n" in shown

    async def use_client():
        async with Client(address(west)) as client:
            how = Read(peer="east")
            [instance] = (await client.health.service("web", how=how)).value
            assert instance.service.peer_name == "east"
            assert instance.status == "maintenance"
            with pytest.raises(ValueError, match="only to catalog and health"):
                await client.kv.get("a", how=how)
            [peering] = (await client.peering.list()).value
            assert peering.stream_status.imported_services == ["web"]
            async with Client(address(east)) as acceptor:
                token = await acceptor.peering.generate_token("west")
            await client.peering.establish("east", token, meta={"team": "bank"})
            [peering] = (await client.peering.list()).value
            assert peering.meta == {"team": "bank"}
            await client.peering.delete("east")

    with ThreadPoolExecutor(1) as pool:  # The browser's event loop can be running.
        pool.submit(anyio.run, use_client).result()
    west.eventually(WEB, lambda rows: not rows)


def test_a_client_agent_streams_a_peer_with_the_token_s_permissions(east):
    with run_cluster(1, 1, token=ROOT) as cluster:
        [server], [client] = cluster.servers, cluster.clients
        token = east.run("peering", "generate-token", "-name=west").stdout.strip()
        body = {"PeerName": "east", "PeeringToken": token}
        client.request("POST", "/v1/peering/establish", body)
        server.request("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 1})
        server.wait_for(f"{WEB}&passing", seconds=30)
        server.wait_for("/v1/health/service/web", seconds=30)

        def secret(name, rules):
            server.request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
            token = server.request(
                "PUT", "/v1/acl/token", {"Policies": [{"Name": name}]}
            )
            return token["SecretID"]

        def read(path, token, index=1):
            url = f"{client.url}{path}&token={token}&index={index}&wait=20s"
            with urlopen(url, timeout=60) as response:
                ports = [row["Service"]["Port"] for row in json.load(response)]
                return ports, response.headers

        def streams(path, token):
            return read(path, token)[1]["X-Consul-Query-Backend"] == "streaming"

        nodes = 'node_prefix "" { policy = "read" }\n'
        named = secret("named", nodes + 'service "web" { policy = "read" }')
        writer = secret("writer", 'service "other" { policy = "write" }')
        local = "/v1/health/service/web?passing"
        until("a local view", lambda: streams(local, named) and streams(local, ROOT))
        until("a view of the peer", lambda: streams(WEB, writer) and streams(WEB, ROOT))
        for extra in ("", "&cached"):
            assert read(local + extra, ROOT)[0] == read(local + extra, named)[0] == [1]
            assert read(WEB + extra, ROOT)[0] == read(WEB + extra, writer)[0] == [80]
            assert read(WEB + extra, named)[0] == read(local + extra, writer)[0] == []
        assert read(WEB, named)[1]["X-Consul-Results-Filtered-By-Acls"] == "true"
        index = read(WEB, writer)[1]["X-Consul-Index"]
        east.put("/v1/agent/service/register", {"Name": "web", "Port": 81})
        for _ in range(5):  # The check and the service change in separate steps.
            ports, headers = read(WEB, writer, index)
            index = headers["X-Consul-Index"]
            if ports == [81]:
                break
        assert (ports, headers["X-Consul-Query-Backend"]) == ([81], "streaming")


def test_the_cli_lists_the_services_that_a_peer_receives(east, west):
    east.eventually("/v1/peering/west", lambda p: p["StreamStatus"]["ExportedServices"])
    words = "peering", "exported-services", "-name=west"
    assert east.run(*words).stdout == "web\n"
    assert json.loads(east.run(*words, "-format=json").stdout) == [{"ID": "web"}]


def cut(east, west):
    east.stop(signal.SIGKILL)
    west.eventually("/v1/peering/east", lambda peering: peering["State"] == "FAILING")


def test_a_failing_peering_shows_its_cause_and_the_age_of_its_data(east, west):
    def gauges():
        return {
            gauge["Name"].partition(".peering.")[2]: gauge["Value"]
            for gauge in west.get("/v1/agent/metrics")["Gauges"]
            if gauge["Labels"].get("peer_name") == "east"
        }

    cut(east, west)
    west.eventually(
        "/v1/peering/east", lambda p: "refused" in p["StreamStatus"]["LastError"]
    )
    shown = west.run("peering", "read", "-name=east").stdout.splitlines()
    assert shown[3].startswith("Last Error:")
    assert "refused" in shown[3]
    assert shown[4].startswith("Data Age:")
    assert shown[4].endswith((" second", " seconds"))
    listing = west.run("peering", "list")
    assert listing.stdout.splitlines()[1].split()[:3] == ["east", "FAILING", "1"]
    assert listing.stderr.startswith("east has sent no data for")
    report = json.loads(west.run("doctor", "-format=json").stdout)
    [finding] = report["Checks"]["peerings"]["Findings"]
    assert re.search(r"\d seconds? old", finding["Message"])
    assert "refused" in finding["Message"]
    until("the age in the metrics", lambda: gauges().get("data_age_seconds"))
    assert gauges()["imported_services"] == 1


@needs_chromium
def test_the_ui_shows_a_peering_and_its_failure(browser, east, west):
    page = browser.new_page()
    page.goto(f"http://{address(west)}/ui/dc1/peers")
    page.get_by_role("link", name="east").click()
    page.get_by_role("rowheader", name="web").wait_for()
    cut(east, west)
    page.get_by_text("The imported data is").wait_for()  # A live update.
    inspect(browser, page.url)
    inspect(browser, f"http://{address(west)}/ui/dc1/peers")
    page.close()
