"""Advice in a cluster: applied to real programs, through caches, and across servers."""

import json
import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from dnslib import DNSRecord
from polling import until

from pyconsul.testing import run_agent, run_cluster
from pyconsul_client import ApiError

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
BIN = Path(sys.executable).parent
ADVICE = {"enabled": True, "shadow": "next-${accessor}"}
TEMPLATE = """{{ key "app/web/url" }} {{ range service "db" }}{{ .Port }}{{ end }}"""


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "acl": {"advice": ADVICE, "token_ttl": "100ms"},
        "connect": {"enabled": True},
    }
    with run_cluster(
        3, 1, settings=settings, token=ROOT, process=True, election_timeout=3
    ) as made:
        put = made.leader.request
        for key in ("app/web/url", "env/web/PORT", "payroll/secret"):
            put("PUT", f"/v1/kv/{key}", b"8080")
        service = {"Service": "db", "Port": 5432}
        body = {"Node": "db-1", "Address": "127.0.9.1", "Service": service}
        put("PUT", "/v1/catalog/register", body)
        yield made


@pytest.fixture
def client(cluster):
    return cluster.clients[0]


def new_token(agent, policy="global-management"):
    body = {"Policies": [{"Name": policy}], "Description": "under test"}
    return agent.request("PUT", "/v1/acl/token", body)


def run(agent, *command, token=ROOT, status=0):
    environ = os.environ | agent.environ | {"CONSUL_HTTP_TOKEN": token}
    done = subprocess.run(
        [str(BIN / command[0]), *command[1:]],
        env=environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == status, done.stderr
    return done.stdout


def uses(agent, accessor):
    """Return the number of uses of each proposed rule."""
    try:
        advice = agent.request("GET", f"/v1/acl/advice/{accessor}")
    except ApiError as error:
        if error.status != 404:
            raise
        return {}
    return {
        (one["Resource"], one["Segment"]): one["Uses"] for one in advice["Evidence"]
    }


def test_the_tools_keep_working_with_the_advice_and_other_keys_are_refused(
    client, tmp_path
):
    (tmp_path / "in.ctmpl").write_text(TEMPLATE)
    rendered = tmp_path / "out"

    def run_everything(secret, port):
        rendered.unlink(missing_ok=True)
        template = f"-template={tmp_path / 'in.ctmpl'}:{rendered}"
        run(client, "pyconsul-template", "-once", template, token=secret)
        assert rendered.read_text() == "8080 5432"
        environ = run(
            client, "envconsul", "-once", "-prefix=env/web", "env", token=secret
        )
        assert "PORT=8080" in environ.split()
        locked = run(client, "pyconsul", "lock", "locks/web", "echo held", token=secret)
        assert locked == "held\n"
        register = ("services", "register", "-name=web", f"-port={port}")
        run(client, "pyconsul", *register, token=secret)
        until(
            lambda: [
                one
                for one in client.request("GET", "/v1/catalog/service/web")
                if one["ServicePort"] == port
            ]
        )

    token = new_token(client)
    accessor = f"-accessor-id={token['AccessorID']}"
    run_everything(token["SecretID"], 81)
    # Wait for the agent's report of the requests that it served by itself.
    until(lambda: uses(client, token["AccessorID"])[("service", "web")] > 1)
    policy = tmp_path / "web.hcl"
    policy.write_text(run(client, "pyconsul", "acl", "advice", "read", accessor))
    assert "seen by 3 of 3 servers" in policy.read_text()
    assert "deny" not in policy.read_text()
    read = ("pyconsul", "acl", "advice", "read", accessor)
    assert 'operator = "deny"' in run(client, *read, "-deny-rest", "-window=48h")
    assert run(client, *read, "-min-days=3", status=1) == ""
    assert token["AccessorID"] in run(client, "pyconsul", "acl", "advice", "list")
    check = ("pyconsul", "acl", "advice", "check", accessor)
    run(client, *check, f"-rules=@{policy}")
    narrower = run(
        client, *check, '-rules=node_prefix "" { policy = "read" }', status=2
    )
    assert ["refused", "key:read", '"app/web/url"'] in [
        line.split()[:3] for line in narrower.splitlines()
    ]
    assert client.request("GET", f"/v1/acl/token/{token['AccessorID']}") == token

    run(client, "pyconsul", "acl", "policy", "create", "-name=web", f"-rules=@{policy}")
    narrow = new_token(client, "web")["SecretID"]
    run_everything(narrow, 82)
    for method, key in ("GET", "payroll/secret"), ("PUT", "app/web/url"):
        with pytest.raises(ApiError, match="Permission denied"):
            client.request(method, f"/v1/kv/{key}", token=narrow)


@pytest.mark.parametrize(
    ("where", "path", "rule"),
    [
        ("leader", "kv/app/web/url", ("key", "app/web/url")),
        ("leader", "health/service/db?cached", ("service", "db")),
        ("client", "kv/app/web/url", ("key", "app/web/url")),
        ("client", "health/service/db?cached", ("service", "db")),
        ("client", "health/service/db?stale", ("service", "db")),
        ("client", "catalog/service/db?cached", ("service", "db")),
    ],
)
def test_requests_that_a_cache_answers_are_counted(cluster, where, path, rule):
    agent = cluster.leader if where == "leader" else cluster.clients[0]
    token = new_token(agent)
    for _ in range(40):
        agent.request("GET", f"/v1/{path}", token=token["SecretID"])
    count = until(
        lambda: (found := uses(agent, token["AccessorID"]).get(rule, 0)) >= 40 and found
    )
    assert count <= 45


def test_dns_queries_count_for_the_dns_token(client):
    token = new_token(client)
    client.request("PUT", "/v1/agent/token/dns", {"Token": token["SecretID"]})
    question = DNSRecord.question("db.service.consul")
    for _ in range(40):
        assert DNSRecord.parse(question.send(*client.dns_address, timeout=30)).rr
    until(lambda: uses(client, token["AccessorID"]).get(("service", "db"), 0) >= 40)


def test_refused_and_anonymous_requests_are_listed_by_node_but_not_advised(client):
    with pytest.raises(ApiError, match="Permission denied"):
        client.request("GET", "/v1/kv/payroll/secret", token="")
    [row] = until(
        lambda: [
            one
            for one in client.request("GET", "/v1/acl/advice")
            if one["Node"] == client.name and one["Refused"]
        ]
    )
    advice = client.request("GET", f"/v1/acl/advice/{row['AccessorID']}")
    assert "payroll" not in advice["Rules"]
    assert "payroll/secret" in [one["Segment"] for one in advice["Refused"]]


def test_the_shadow_policy_logs_new_uses_that_it_would_refuse(cluster):
    leader = cluster.leader
    token = new_token(leader)
    rules = 'key_prefix "jobs/" { policy = "read" }'
    name = f"next-{token['AccessorID']}"
    leader.request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    for _ in range(2):
        leader.request("PUT", "/v1/kv/jobs/x", b"1", token=token["SecretID"])
        leader.request("GET", "/v1/kv/jobs/x", token=token["SecretID"])
    wanted = f'would be refused: accessor={token["AccessorID"]} key:write "jobs/x"'
    until(lambda: wanted in leader.log)
    assert leader.log.count("would be") == 1


def test_intentions_are_proposed_from_upstreams_and_connections(client):
    upstreams = [
        {"DestinationName": name, "LocalBindPort": 9000 + at}
        for at, name in enumerate(("db", "legacy"))
    ]
    proxy = {"DestinationServiceName": "shop", "Upstreams": upstreams}
    service = {"Service": "shop-proxy", "Kind": "connect-proxy", "Port": 1}
    body = {"Node": "n", "Address": "127.0.9.2", "Service": service | {"Proxy": proxy}}
    secret = new_token(client)["SecretID"]
    client.request("PUT", "/v1/catalog/register", body, token=secret)
    client.request("GET", "/v1/health/connect/db", token=secret)
    run(client, "pyconsul", "intention", "create", "-allow", "*", "db")
    uri = f"spiffe://{uuid.uuid4()}.consul/ns/default/dc/dc1/svc/reports"
    asked = {"Target": "db", "ClientCertURI": uri}
    assert client.request("POST", "/v1/agent/connect/authorize", asked)["Authorized"]

    until(lambda: len(client.request("GET", "/v1/connect/intentions/advice")) == 4)
    lines = run(client, "pyconsul", "intention", "advice", "-window=24h").splitlines()
    assert [line.split(", last seen")[0] for line in lines] == [
        "pyconsul intention create -allow reports db  # authorized",
        "pyconsul intention create -allow shop db  # declared, looked up",
        "pyconsul intention create -allow shop legacy  # UNUSED, declared",
        "pyconsul intention create -deny '*' '*'  # everything else",
    ]
    assert client.request("GET", "/v1/connect/intentions/advice", token="") == []


@pytest.mark.parametrize(
    ("query", "error"),
    [
        ("window=28", "window must be a duration"),
        ("window=9000h", "window must be between 24h and 1512h"),
        ("min-days=many", "min-days must be a whole number"),
        ("min-days=0", "min-days must be between"),
    ],
)
def test_a_bad_parameter_is_named(client, query, error):
    with pytest.raises(ApiError, match=error) as raised:
        client.request("GET", f"/v1/acl/advice?{query}")
    assert raised.value.status == 400


def test_advice_is_off_by_default():
    with (
        run_agent(token=ROOT) as agent,
        pytest.raises(ApiError, match="Advice is off"),
    ):
        agent.request("GET", "/v1/acl/advice")


def test_without_acls_tokens_are_listed_by_hash_and_survive_a_restart(tmp_path):
    settings = {"acl": {"advice": {"enabled": True}}}
    with run_cluster(1, settings=settings, election_timeout=1) as made:
        [server] = made.servers
        server.request("PUT", "/v1/kv/a", b"1", token="forgotten-secret")

        def tokens():
            rows = server.request("GET", "/v1/acl/advice")
            assert "forgotten-secret" not in json.dumps(rows)
            return [
                row["Node"] for row in rows if row["AccessorID"].startswith("token-")
            ]

        until(lambda: tokens() == ["", server.name])
        server.kill()
        server.start()
        assert tokens() == ["", server.name]


def test_taking_over_a_virtual_ip_counts_as_a_write_to_its_service(cluster):
    def register(name, token=None, **fields):
        service = {"Service": name, "Port": 1, "Connect": {"Native": True}, **fields}
        body = {"Node": "vip", "Address": "127.0.9.2", "Service": service}
        leader.request("PUT", "/v1/catalog/register", body, token=token)

    leader = cluster.leader
    register("owner")
    chain = leader.wait_for(
        "/v1/discovery-chain/owner", lambda one: one["Chain"]["AutoVirtualIPs"]
    )
    tags = {"virtual": {"Address": chain["Chain"]["AutoVirtualIPs"][0]}}
    token = new_token(leader)
    register("taker", token["SecretID"], TaggedAddresses=tags)
    assert uses(leader, token["AccessorID"]) == {
        ("service", "owner"): 1,
        ("service", "taker"): 1,
    }


def test_anonymous_queries_that_a_view_answers_are_listed_by_node(client):
    path = "/v1/health/service/only-streamed?index=1&wait=1ms"
    client.request("GET", path, token="")

    def recorded():
        rows = client.request("GET", "/v1/acl/advice")
        return any(
            "only-streamed" in json.dumps(client.request("GET", advice))
            for advice in (
                f"/v1/acl/advice/{row['AccessorID']}"
                for row in rows
                if row["Node"] == client.name
            )
        )

    until(recorded)
