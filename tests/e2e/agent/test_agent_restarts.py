"""What a client agent's services keep across check updates and restarts."""

import json
import socket
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from random import Random

import pytest
from polling import eventually
from scale import scaled
from site_certificates import SiteCa

from pyconsul.testing import run_cluster

WAIT_S = 50


@pytest.fixture
def agents():
    with run_cluster(1, 1, token="root") as cluster:
        yield cluster.agents


def test_services_return_without_waiting_for_their_intervals(agents):
    server, client = agents
    with socket.create_server(("127.0.0.1", 0)) as target:
        tcp = {"tcp": f":{target.getsockname()[1]}", "interval": "1000h"}
        service = {"name": "web", "checks": [tcp, {"id": "ttl", "ttl": "1h"}]}
        client.restart(settings={"service": service})
        client.request("PUT", "/v1/agent/check/pass/ttl")
        added = tcp | {"name": "added", "service_id": "web"}
        client.request("PUT", "/v1/agent/check/register", added)
        client.restart()
        client.wait_for(
            "/v1/agent/checks",
            lambda checks: [c["Status"] for c in checks.values()] == ["passing"] * 3,
            WAIT_S,
        )
        server.wait_for("/v1/health/service/web?passing", seconds=WAIT_S)


def test_expectations_stay_on_the_agent(agents):
    server, client = agents
    check = {"http": f"{server.url}/v1/kv/a", "interval": "1s"}
    check |= {"expected_status": [403], "expected_body": "Permission denied"}
    path = "/v1/agent/check/register"
    for wrong, text in (
        ({"expected_status": [42]}, "from 200 to 599"),
        ({"method": "head"}, "other than HEAD"),
        ({"http": "", "tcp": ":1"}, "need an HTTP check"),
    ):
        with pytest.raises(Exception, match=text):
            client.request("PUT", path, check | {"name": "api"} | wrong)
    client.request("PUT", path, check | {"name": "api", "expected_body": "absent"})
    client.restart(settings={"check": check | {"name": "file"}})
    checks = client.wait_for(
        "/v1/agent/checks", lambda all_: all(c["Output"] for c in all_.values()), WAIT_S
    )
    assert [checks[name]["Status"] for name in ("file", "api")] == [
        "passing",
        "critical",
    ]
    assert "expected_body is not in the body" in checks["api"]["Output"]
    # Consul drops a stored check whose definition has an unknown field.
    [file] = Path(client._spec.data_dir, "checks").glob("?" * 64)
    assert "Expected" not in str(json.loads(file.read_text())["ChkType"])


@pytest.fixture
def gateway(tmp_path):
    """The application at web.test is down, and other TLS names get a default site."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response_only(503 if self.connection.sni == "web.test" else 200)
            self.end_headers()

    (tmp_path / "site.pem").write_text("".join(SiteCa().issue("web.test")))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "site.pem")
    context.sni_callback = lambda sock, name, _: setattr(sock, "sni", name)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"https://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_a_default_site_hides_no_outage_even_after_a_restart(agents, gateway):
    _, client = agents

    def first_result():
        checks = client.wait_for("/v1/agent/checks", lambda c: c["c"]["Output"], WAIT_S)
        return checks["c"]["Status"], ": 503 " in checks["c"]["Output"]

    check = {"name": "c", "http": gateway, "interval": "1s"}
    check |= {"tls_server_name": "web.test.", "tls_skip_verify": True}
    client.request("PUT", "/v1/agent/check/register", check)
    before = first_result()
    client.restart()
    assert [before, first_result()] == [("critical", True)] * 2


def test_a_shared_check_id_is_logged_with_both_services(agents):
    _, client = agents
    services = [{"name": name, "check": {"id": "c", "ttl": "1h"}} for name in "ab"]
    client.restart(settings={"services": services})
    body = {"Name": "d", "Check": {"CheckID": "c", "TTL": "1h"}}
    for _ in range(2):
        client.request("PUT", "/v1/agent/service/register", body)
    eventually(lambda: 'both service "b" and service "d"' in client.log)
    assert 'both service "a" and service "b"' in client.log
    assert client.log.count("is used by both") == 2


@pytest.mark.parametrize("seed", range(scaled(4, 40, quick=2)))
def test_overridden_tags_never_return(agents, seed):
    server, client = agents
    random = Random(seed)
    check = {"id": "c", "ttl": "1h", "allowed_weights": [1, 2]}
    service = {"name": "db", "tags": ["own"], "enable_tag_override": True}
    # With an odd seed, only the service's token can read the service.
    rules = 'node_prefix "" { policy = "write" }'
    tokens = {"agent": server.create_token(rules) if seed % 2 else "root"}
    client.restart(
        settings={"service": service | {"check": check}, "acl": {"tokens": tokens}}
    )

    def update(status, weight):
        body = {"Status": status, "Output": f"set-weights={weight}"}
        client.request("PUT", "/v1/agent/check/update/c", body)

        def is_synced(rows):
            return any(
                (c["CheckID"], c["Status"], row["Service"]["Weights"]["Passing"])
                == ("c", status, weight)
                for row in rows
                for c in row["Checks"]
            )

        return server.wait_for("/v1/health/service/db", is_synced, WAIT_S)[0]["Service"]

    node = {"Node": client.name}
    stored = update("warning", weight := 1)
    for number, step in enumerate(
        random.sample(["check", "weight", "restart"] * 4, 12)
    ):
        tags = random.choice([None, [f"t{number}"]])
        body = node | {"SkipNodeUpdate": True, "Service": stored | {"Tags": tags}}
        server.request("PUT", "/v1/catalog/register", body)
        if step == "restart":
            client.restart()
        weight = 3 - weight if step == "weight" else weight
        stored = update(("passing", "warning")[number % 2], weight)
        assert (stored["Tags"] or None) == tags, step

    # A check's update still restores a service that the catalog has lost.
    server.request("PUT", "/v1/catalog/deregister", node | {"ServiceID": "db"})
    update("passing", weight)
