"""The audit log of a server and a client agent with ACLs and TLS."""

from __future__ import annotations

import json
import re
import shutil
import ssl
import subprocess
import sys
from contextlib import closing

import httpx
import public_grpc
import pytest
from certificates import server_files
from running_agent import free_ports
from typed_docs import blocks

from pyconsul.http.audit.sink import Sink
from pyconsul.testing import run_agent, run_cluster

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
UNKNOWN = "11111111-2222-3333-4444-555555555555"
AGENT = "audit-test"


def audit(directory, **sink):
    path = str(directory / "audit.json")
    return {"audit": {"enabled": True, "sink": {"file": {"path": path, **sink}}}}


def text(directory):
    return "".join(one.read_text() for one in sorted(directory.glob("audit-*.json")))


def results(directory, user_agent):
    lines = text(directory).split("\n")[:-1]
    events = [json.loads(line)["payload"] for line in lines]
    return [
        one
        for one in events
        if "response" in one and one["request"]["user_agent"] == user_agent
    ]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("audit")


@pytest.fixture(scope="module")
def cluster(directory):
    settings = audit(directory) | {
        "ui_config": {"enabled": True},
        "acl": {"tokens": {"agent_recovery": "recovery-secret"}},
    }
    with run_cluster(1, 1, settings=settings, token=ROOT, election_timeout=1) as made:
        made.servers[0].request("PUT", "/v1/kv/a", b"1")
        yield made


@pytest.mark.parametrize("kind", ["servers", "clients"])
def test_the_log_says_who_did_what_with_what_result(cluster, directory, kind):
    agent = getattr(cluster, kind)[0]
    body = {"Description": "Alice", "Policies": [{"Name": "builtin/global-read-only"}]}
    token = agent.request("PUT", "/v1/acl/token", body)
    secret, accessor = token["SecretID"], token["AccessorID"]
    header = {"X-Consul-Token": secret}
    cookie = {"Cookie": f"consul-ui-token={secret}"}
    requests = [
        *[("GET", "/v1/kv/a", header, accessor, 200)] * 4,
        *[("GET", "/v1/health/service/consul?cached", header, accessor, 200)] * 4,
        ("PUT", f"/v1/kv/a?token={secret}", {}, accessor, 403),
        ("GET", "/v1/kv/a", {"Authorization": f"Bearer {secret}"}, accessor, 200),
        ("GET", f"/v1/acl/info/{secret}", header, accessor, 200),
        ("GET", "/ui/dc1/overview", cookie, accessor, 200),
        ("PUT", "/v1/kv/a", {}, "00000000-0000-0000-0000-000000000002", 403),
        ("GET", "/v1/kv/a", {"X-Consul-Token": UNKNOWN}, "", 403),
        ("GET", "/v1/agent/self?token=recovery-secret", {}, "", 200),
    ]
    with httpx.Client(
        base_url=agent.url, headers={"User-Agent": kind}, trust_env=False, timeout=60
    ) as client:
        for method, path, headers, _, status in requests:
            assert client.request(method, path, headers=headers).status_code == status
    agent.wait_for(
        "/v1/status/leader", lambda _: len(results(directory, kind)) >= len(requests)
    )
    found = sorted(results(directory, kind), key=lambda one: one["timestamp"])
    assert [
        (one["request"]["operation"], one["auth"]["accessor_id"], one["response"])
        for one in found
    ] == [(one[0], one[3], {"status": str(one[4])}) for one in requests]
    first = found[0]
    assert first["auth"] == {
        "accessor_id": accessor,
        "description": "Alice",
        "create_time": token["CreateTime"],
    }
    assert first["request"]["endpoint"] == "/v1/kv/a"
    assert first["request"]["host"] == agent.address
    assert re.fullmatch(r"127\.0\.0\.1:\d+", first["request"]["remote_addr"])
    assert found[-1]["auth"]["description"] == "Agent recovery token"
    for hidden in (secret, ROOT, UNKNOWN, "recovery-secret"):
        assert hidden not in text(directory)


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not installed")
def test_the_manual_lists_denied_requests(cluster, directory):
    agent = cluster.servers[0]
    httpx.put(f"{agent.url}/v1/kv/b", headers={"User-Agent": "jq"}, trust_env=False)
    agent.wait_for("/v1/status/leader", lambda _: results(directory, "jq"))
    ((_, command),) = blocks("docs/how-to/secure/audit-log.md", "Search the log")
    done = subprocess.run(
        ["sh", "-c", command.replace("/var/log/pyconsul/", "")],
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "\tPUT\t/v1/kv/b\n" in done.stdout
    assert "/v1/status/leader" not in done.stdout


def test_enforced_delivery_over_tls_and_http2(tmp_path):
    files = server_files(tmp_path, "dc1")[0]
    (port,) = free_ports(1)
    settings = audit(tmp_path, delivery_guarantee="enforced") | {
        "ports": {"https": port},
        "tls": {"https": {"cert_file": files.cert_file, "key_file": files.key_file}},
    }
    with (
        run_agent(settings=settings, token=ROOT),
        httpx.Client(
            base_url=f"https://localhost:{port}/v1/",
            headers={"User-Agent": AGENT, "X-Consul-Token": ROOT},
            verify=ssl.create_default_context(cafile=files.ca_file),
            http2=True,
            trust_env=False,
            timeout=60,
        ) as client,
    ):
        assert client.put("kv/saved", content=b"1").http_version == "HTTP/2"
        assert '"/v1/kv/saved"' in text(tmp_path)
        snapshot = client.get("snapshot").content
        client.delete("kv/saved")
        assert client.put("snapshot", content=snapshot).status_code == 200
        assert client.get("kv/saved?raw").text == "1"
    # Stopping the agent writes the last completion event.
    statuses = [one["response"]["status"] for one in results(tmp_path, AGENT)]
    assert statuses == ["200"] * 5


@pytest.mark.parametrize("delivery", ["best-effort", "enforced"])
def test_public_grpc_calls_are_logged(tmp_path, monkeypatch, delivery):
    (port,) = free_ports(1)
    settings = audit(tmp_path, delivery_guarantee=delivery) | {"ports": {"grpc": port}}
    with (
        run_agent(settings=settings, token=ROOT) as agent,
        closing(public_grpc.Client(f"127.0.0.1:{port}")) as client,
    ):
        agent.request("PUT", "/v1/acl/auth-method", public_grpc.AUTH_METHOD)
        agent.request("PUT", "/v1/acl/binding-rule", public_grpc.BINDING_RULE)
        accessor, secret = client.login("web")
        client.call(public_grpc.SERVERS, token=secret)
        client.call(public_grpc.FEATURES, token=UNKNOWN)
        client.call(public_grpc.SIGN, token=secret)
        client.call(public_grpc.LOGOUT, {1: secret})
        if delivery == "enforced":
            with monkeypatch.context() as patch:
                patch.setattr(Sink, "is_available", False)
                login = {1: "m", 2: public_grpc.bearer("web")}
                assert client.call(public_grpc.LOGIN, login)[0] == "UNAVAILABLE"
            assert not agent.request("GET", "/v1/acl/tokens?authmethod=m")
    events = [json.loads(line)["payload"] for line in text(tmp_path).splitlines()]
    calls = [
        (
            event["request"]["endpoint"].removeprefix(public_grpc.PREFIX),
            event["auth"]["accessor_id"],
            event["response"]["status"],
        )
        for event in events
        if "response" in event
        and event["request"]["user_agent"].startswith("grpc-")
        and event["request"]["host"] == f"127.0.0.1:{port}"
        and event["request"]["remote_addr"].startswith("127.0.0.1:")
    ]
    assert calls[:5] == [
        (public_grpc.LOGIN, "00000000-0000-0000-0000-000000000002", "200"),
        (public_grpc.SERVERS, accessor, "200"),
        (public_grpc.FEATURES, "", "403"),
        (public_grpc.SIGN, accessor, "400"),
        (public_grpc.LOGOUT, accessor, "200"),
    ]
    assert secret not in text(tmp_path)
    assert UNKNOWN not in text(tmp_path)


def test_a_sink_that_cannot_be_opened_stops_the_agent(tmp_path):
    (tmp_path / "file").touch()
    settings = json.dumps(audit(tmp_path / "file" / "logs"))
    done = subprocess.run(
        [sys.executable, "-m", "pyconsul.cli.main", "agent", "-dev", "-hcl", settings],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 1
    assert re.search(
        r"audit\.sink\[file\]\.path: .* not a directory", done.stdout + done.stderr
    )
