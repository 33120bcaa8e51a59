"""`pyconsul watch alerts` with the documented ACL policy, on pyconsul and Consul."""

import json
import signal
from contextlib import ExitStack
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler
from urllib.request import urlopen

import pytest
from acl_agent import KINDS, AclAgent, example
from foreign import Site
from polling import eventually
from running_agent import free_port
from typed_docs import ROOT

PAGE = ROOT / "docs/how-to/use/alerts.md"


class Inbox(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.statuses.pop() if self.server.statuses else 200
        if status == 200:
            self.server.bodies.setdefault(self.path, []).append(body)
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def inbox():
    with Site("").open() as site:
        site.RequestHandlerClass, site.bodies, site.statuses = Inbox, {}, []
        yield site


@pytest.mark.parametrize("kind", KINDS)
def test_one_sender_reports_failures_recoveries_and_an_outage(kind, tmp_path, inbox):
    def register(status):
        check = {"CheckID": "http", "Name": "c", "ServiceID": "web1", "Output": "late"}
        node = {"Node": "ext", "Address": "127.0.0.1"}
        node |= {"Service": {"ID": "web1", "Service": "web"}}
        node["Check"] = check | {"Status": status}
        assert agent.call("PUT", "catalog/register", node)

    def texts():
        return [body["text"] for body in inbox.bodies.get("/secret", [])]

    def metrics():
        with urlopen(f"http://{address}/metrics") as response:
            lines = response.read().decode().splitlines()
        return {line.removeprefix("pyconsul_alerts_") for line in lines}

    def logged(process, text, count):
        eventually(lambda: process.log().count(text) >= count)

    url, lines = f"http://127.0.0.1:{inbox.server_port}", tmp_path / "lines"
    (tmp_path / "url").write_text(f"{url}/secret\r\n", "utf-8-sig")
    words = (
        *("-for=0s", "-group-wait=0s", "-label=team=shop", "-service=web"),
        f"-state-dir={tmp_path}/state",
        *(f"-webhook=@{tmp_path}/url", f"-alertmanager={url}"),
        *("sh", "-c", f"cat >> {lines}"),
    )
    inbox.statuses = [500, 500]
    address = f"127.0.0.1:{free_port()}"
    with AclAgent(kind, tmp_path, PAGE) as agent, ExitStack() as stack:
        register("passing")
        first = stack.enter_context(agent.running("watch alerts", *words))
        with agent.running("watch alerts", "-token=anonymous", *words) as denied:
            assert denied.wait(60) == 1
            assert "session:write" in denied.log()
        logged(first, "now the sender", 1)
        with agent.running("watch alerts", f"-status-addr={address}", *words) as second:
            register("warning")
            logged(first, "sent to", 3)
            eventually(lambda: len(agent.call("GET", "session/list")) == 2)
            first.terminate()
            assert first.wait(30) == 0
            assert "status 500" in first.log()
            assert "secret" not in first.log()

            logged(second, "now the sender", 1)
            check = {"CheckID": "ping", "Name": "c", "Status": "critical"}
            node = {"Node": "ext", "SkipNodeUpdate": True, "Check": check}
            assert agent.call("PUT", "catalog/register", node)
            logged(second, "is critical", 3)
            assert agent.call("PUT", "catalog/deregister", {"Node": "ext"})
            logged(second, "no instances", 3)
            assert {"leader 1", 'firing{kind="service"} 1'} <= metrics()
            register("passing")
            logged(second, "no failing checks", 3)
            assert texts() == [
                "dc1: service web is warning (ext)",
                "dc1: service web is critical (ext)",
                "dc1: service web is critical (no instances)",
                "dc1: service web has no failing checks",
            ]
            agent.agent.stop(signal.SIGKILL)
            logged(second, "is unavailable", 3)
            assert {"cluster_available 0", 'firing{kind="cluster"} 1'} <= metrics()

    assert "connection refused" in texts()[4]
    bodies = [json.loads(line) for line in lines.read_text().splitlines()]
    assert bodies == inbox.bodies["/secret"]
    [documented], [sent] = (
        json.loads(example(PAGE, "json"))["alerts"],
        bodies[0]["alerts"],
    )
    assert sent.keys() == documented.keys()
    changes = {"node": "ext", "status": "warning", "output": "late"}
    assert sent["checks"] == [documented["checks"][0] | changes]
    is_firing = {
        (alert["labels"]["alertname"], alert["labels"]["severity"]): (
            datetime.fromisoformat(alert["endsAt"]) > datetime.now(UTC)
        )
        for body in inbox.bodies["/api/v2/alerts"]
        for alert in body
        if alert["labels"]["team"] == "shop"
    }
    assert is_firing == {
        ("ConsulServiceFailing", "warning"): False,
        ("ConsulServiceFailing", "critical"): False,
        ("ConsulClusterUnavailable", "critical"): True,
    }
