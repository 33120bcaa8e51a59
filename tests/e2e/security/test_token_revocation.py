"""Deleted, expired and narrowed tokens stop working in every cache of every agent."""

from __future__ import annotations

import contextlib
import http.client
import math
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial

import httpx
import polling
import pytest
from dnslib import DNSRecord

from pyconsul.endpoints.acl import tokens
from pyconsul.testing import run_agent, run_cluster

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
READ = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
ADDRESS = "127.0.9.1"
PAYMENTS = {"Node": "n1", "Address": ADDRESS, "Service": {"Service": "payments"}}


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "acl": {"token_ttl": "1s"},
        "dns_config": {"use_cache": True},
        "ui_config": {"enabled": True},
        "services": [{"name": "local", "port": 1}],
    }
    with run_cluster(1, 1, settings=settings, token=ROOT, election_timeout=1) as made:
        made.servers[0].request("PUT", "/v1/catalog/register", PAYMENTS)
        yield made


@pytest.fixture(params=["servers", "clients"])
def agent(cluster, request):
    return getattr(cluster, request.param)[0]


class Token:
    def __init__(self, agent, rules=READ, **fields):
        self._agent = agent
        body = {"Name": uuid.uuid4().hex, "Rules": rules}
        self._policy = agent.request("PUT", "/v1/acl/policy", body)
        links = {"Policies": [{"ID": self._policy["ID"]}]}
        token = agent.request("PUT", "/v1/acl/token", links | fields)
        self.secret, self._accessor = token["SecretID"], token["AccessorID"]
        end = token.get("ExpirationTime")
        self.expires = datetime.fromisoformat(end).timestamp() if end else math.inf

    def delete(self):
        self._agent.request("DELETE", f"/v1/acl/token/{self._accessor}")

    def narrow(self):
        self.set_rules("")

    def set_rules(self, rules):
        path = f"/v1/acl/policy/{self._policy['ID']}"
        self._agent.request("PUT", path, self._policy | {"Rules": rules})


def get(agent, path, token):
    connection = http.client.HTTPConnection(agent.address, timeout=60)
    try:
        connection.request("GET", path, headers={"X-Consul-Token": token.secret})
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()
    finally:
        connection.close()


def dig(agent):
    question = DNSRecord.question("payments.service.consul")
    return str(DNSRecord.parse(question.send(*agent.dns_address, timeout=30)))


until = partial(polling.until, seconds=30)


@pytest.mark.parametrize("change", ["delete", "narrow"])
def test_cached_responses_end_with_their_token(cluster, agent, change):
    token = Token(agent)
    agent.request("PUT", "/v1/agent/token/dns", {"Token": token.secret})
    paths = (
        "/v1/health/service/payments",
        "/v1/health/service/payments?cached",
        "/v1/catalog/service/payments?cached&stale",
        "/ui/dc1/nodes",
        "/ui/dc1/nodes?index=old",
    )

    def visible():
        bodies = [get(agent, path, token)[2] for path in paths]
        return [ADDRESS in body for body in (*bodies, dig(agent))]

    for _ in range(4):
        assert all(visible())
    getattr(token, change)()
    if agent in cluster.clients:
        until(lambda: not any(visible()))
    assert not any(visible())


HEALTH = "/v1/health/service/payments"
VIEW_READS = (f"{HEALTH}?cached", f"{HEALTH}?stale", f"{HEALTH}?index=1")
CATALOG = "/v1/catalog/service/payments"
FORWARDED_READS = (HEALTH, CATALOG, f"{CATALOG}?stale")
"""A server answers these from its RPC reply cache when they repeat."""


@pytest.mark.parametrize("version", ["HTTP/1.1", "HTTP/2"])
@pytest.mark.parametrize("change", ["delete", "expire"])
def test_views_and_cached_replies_end_with_their_token(
    cluster, monkeypatch, change, version
):
    monkeypatch.setattr(tokens, "TTL_MIN", 0)
    (server,), (agent,) = cluster.servers, cluster.clients
    paths = (*VIEW_READS, *FORWARDED_READS)

    def read(path):
        return client.get(path, headers={"X-Consul-Token": token.secret})

    def is_served_from_caches():
        responses = [read(path) for path in paths for _ in range(4)]
        assert {one.http_version for one in responses} == {version}
        backends = {
            read(one).headers.get("X-Consul-Query-Backend") for one in VIEW_READS
        }
        return backends == {"streaming"} and all(ADDRESS in r.text for r in responses)

    def statuses():
        return {path: read(path).status_code for path in paths}

    protocols = {"http1": version == "HTTP/1.1", "http2": version == "HTTP/2"}
    options = {"base_url": agent.url, "timeout": 90, "trust_env": False, **protocols}
    with httpx.Client(**options) as client, httpx.Client(**options) as blocking:
        index = blocking.get(HEALTH, params={"token": ROOT}).headers["X-Consul-Index"]
        # On a busy machine, a short-lived token can expire before the caches are warm.
        for ttl in ("2s", "8s", "30s"):
            token = Token(server, ExpirationTTL=ttl if change == "expire" else "1h")
            until(
                lambda one=token: is_served_from_caches() or time.time() > one.expires
            )
            if time.time() < token.expires:
                break
        assert time.time() < token.expires
        with ThreadPoolExecutor() as pool:
            query = {"index": index, "wait": "10m", "token": token.secret}
            waiting = pool.submit(blocking.get, HEALTH, params=query)
            read(f"{HEALTH}?index={index}&wait=200ms")  # The other query now blocks.
            if change == "delete":
                token.delete()
                assert {read(path).status_code for path in FORWARDED_READS} == {403}
                until(lambda: set(statuses().values()) == {403})
            else:
                while time.time() <= token.expires:
                    statuses()  # Keep every cache in use until the last moment.
                    time.sleep(0.01)
            assert statuses() == dict.fromkeys(paths, 403)
            assert waiting.result().status_code == 403


def test_cached_reads_of_a_client_do_not_reach_the_server(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    token, path = Token(server), "/v1/health/service/orders?cached"
    _, headers, body = get(client, path, token)
    assert (headers["X-Cache"], body.strip()) == ("MISS", "[]")
    with ThreadPoolExecutor() as pool:
        blocking = f"{path}&index={headers['X-Consul-Index']}"
        waiting = pool.submit(get, client, blocking, token)
        orders = {
            "Node": "n2",
            "Address": "127.0.9.2",
            "Service": {"Service": "orders"},
        }
        server.request("PUT", "/v1/catalog/register", orders)
        assert "127.0.9.2" in waiting.result()[2]
    for _ in range(4):
        _, headers, body = get(client, path, token)
        assert (headers["X-Cache"], headers["Age"]) == ("HIT", "0")
        assert "127.0.9.2" in body


def test_waits_on_the_agent_check_their_token_again(agent):
    token = Token(agent, READ + ' event "deploy" { policy = "read" }')
    for name in ("deploy", "payroll"):
        fired = agent.request("PUT", f"/v1/event/fire/{name}")
        agent.wait_for("/v1/event/list", lambda all, one=fired: one["ID"] in str(all))
    index = get(agent, "/v1/event/list", token)[1]["X-Consul-Index"]
    known = get(agent, "/v1/agent/service/local", token)[1]["X-Consul-ContentHash"]
    paths = (f"/v1/event/list?index={index}", f"/v1/agent/service/local?hash={known}")
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(get, agent, f"{path}&wait=3s", token) for path in paths]
        # A round trip with a wait, so that both requests are blocking by now.
        get(agent, f"{paths[0]}&wait=200ms", token)
        token.delete()
        assert [wait.result()[0] for wait in waits] == [403, 403]


def test_a_wait_for_events_ends_when_its_token_gains_access(agent):
    token, name = Token(agent), uuid.uuid4().hex
    agent.request("PUT", f"/v1/event/fire/{name}")
    agent.wait_for(f"/v1/event/list?name={name}")
    path = f"/v1/event/list?name={name}&index=1"
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(get, agent, f"{path}&wait=5m", token)
        assert name not in get(agent, f"{path}&wait=200ms", token)[2]
        token.set_rules('event_prefix "" { policy = "read" }')
        assert name in waiting.result()[2]


def test_a_log_stream_ends_with_its_token(agent):
    token = Token(agent, 'agent_prefix "" { policy = "read" }')
    connection = http.client.HTTPConnection(agent.address, timeout=30)
    try:
        connection.request("GET", f"/v1/agent/monitor?token={token.secret}")
        response = connection.getresponse()
        assert response.status == 200
        token.narrow()
        response.read()
        assert response.isclosed()
    finally:
        connection.close()


def test_the_registration_token_can_be_set_on_a_running_agent():
    settings = {
        "acl": {"tokens": {"config_file_service_registration": str(uuid.uuid4())}},
        "services": [{"name": "web", "port": 1, "check": {"ttl": "1h"}}],
        "checks": [{"name": "disk", "ttl": "1h"}],
    }
    with run_agent(token=ROOT, settings=settings) as agent:
        token = Token(agent, READ.replace('"read"', '"write"'))
        assert not agent.request("GET", "/v1/catalog/service/web")
        path = "/v1/agent/token/config_file_service_registration"
        agent.request("PUT", path, {"Token": token.secret})
        agent.wait_for(
            "/v1/health/state/critical",
            lambda checks: (
                {one["CheckID"] for one in checks} == {"service:web", "disk"}
            ),
            30,
        )


def test_a_prepared_query_uses_its_token_in_a_secondary_datacenter():
    primary = {"primary_datacenter": "dc1"}
    acl = {"enabled": True, "default_policy": "deny", "token_ttl": "1s"}
    acl["tokens"] = {"agent": ROOT, "replication": ROOT}
    with contextlib.ExitStack() as stack:
        one = stack.enter_context(run_agent(token=ROOT, settings=primary))
        join = f"-retry-join-wan=127.0.0.1:{one.ports['serf_wan']}"
        settings = primary | {"acl": acl}
        two = stack.enter_context(
            run_agent(
                "-datacenter=dc2", join, name="two", settings=settings, token=ROOT
            )
        )
        for agent in (one, two):
            agent.wait_for("/v1/catalog/datacenters", lambda names: len(names) > 1)
        two.request("PUT", "/v1/catalog/register", PAYMENTS)
        near, far = Token(one), Token(one)
        anonymous = type("Anonymous", (), {"secret": ""})
        service = {"Service": "payments"}
        query = {"Name": "near", "Token": near.secret, "Service": service}
        one.request("POST", "/v1/query?dc=dc2", query)
        failover = service | {"Failover": {"Datacenters": ["dc2"]}}
        query = {"Name": "far", "Token": far.secret, "Service": failover}
        one.request("POST", "/v1/query", query)
        for agent, name, token in ((two, "near", near), (one, "far", far)):

            def visible(agent=agent, name=name):
                return ADDRESS in get(agent, f"/v1/query/{name}/execute", anonymous)[2]

            until(visible)  # The token's policy must be replicated first.
            token.delete()
            until(lambda: not visible())
