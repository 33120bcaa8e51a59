"""Each operation of the agent works under default deny with each token of its row.

Only the token under test has permissions. The tokens that precede it in the row are not
set, and all others are valid but have none.
"""

import contextlib
import json
import subprocess

import pytest
from deployment.releases import Programs
from dnslib import DNSRecord
from scale import scaled
from secure_site import SecureSite, until

from pyconsul.agent.local.identities import Identity
from pyconsul.testing import run_agent

ROOT, GOOD, POWERLESS = (f"00000000-0000-4000-8000-00000000001{n}" for n in range(3))
KINDS = ("default", "agent", "dns", "replication", "config_file_service_registration")
ROWS = {}


def row(tokens, permissions):
    def add(function):
        ROWS[function.__name__.upper()] = tuple(tokens.split()), permissions, function

    return add


class Case(contextlib.ExitStack):
    def __init__(self, order, kind, permissions, path):
        super().__init__()
        self.path = path
        self.own = GOOD if kind == "own" else ""
        chosen = dict.fromkeys(order[: order.index(kind)], "") | {kind: GOOD}
        self.tokens = {name: chosen.get(name, POWERLESS) for name in KINDS}
        rules = "\n".join(
            f'{resource} = "{level}"'
            if resource in ("acl", "operator")
            else f'{resource}_prefix "" {{ policy = "{level}" }}'
            for resource, level in (word.split(":") for word in permissions.split())
        )
        self.first_tokens = [
            {"name": "good", "secret": GOOD, "rules": rules},
            {"name": "powerless", "secret": POWERLESS, "rules": 'keyring = "deny"'},
        ]

    def agent(self, **settings):
        acl = {"tokens": self.tokens, "first_tokens": self.first_tokens}
        return self.enter_context(
            run_agent(token=ROOT, settings={"acl": acl} | settings)
        )


def wait(agent, path, right=bool):
    return agent.wait_for(f"/v1/{path}", right, 30)


@row("own default", "key:write")
def request(case):
    assert case.agent().request("PUT", "/v1/kv/a", b"", token=case.own)


@row("dns default", "node:read service:read")
def dns(case):
    address, query = (
        case.agent().dns_address,
        DNSRecord.question("consul.service.consul"),
    )
    until(lambda: DNSRecord.parse(query.send(*address, timeout=10)).rr)


@row("agent default", "node:write service:read")
def node(case):
    wait(case.agent(node_meta={"rack": "7"}), "catalog/nodes?node-meta=rack:7")


@row("agent default", "node:write")
def coordinates(case):
    patch = case.enter_context(pytest.MonkeyPatch.context())
    patch.setattr("pyconsul.agent.cluster.coordinates.INTERVAL_MIN_S", 0.1)
    wait(case.agent(), "coordinate/nodes")


@row("agent default", "node:write")
def certificate(case):
    site = case.enter_context(SecureSite(case.path))
    site.type("pyconsul secure-init -datacenter=shops 10.0.0.1")
    for folder, acl in (
        (site.local("server-10.0.0.1"), {"first_tokens": case.first_tokens}),
        ("client", {"tokens": case.tokens}),
    ):
        (case.path / "shops" / folder / "z.json").write_text(json.dumps({"acl": acl}))
    site.start("10.0.0.1")
    site.start("10.0.0.9", "client")
    site.wait()


@row("own default", "service:write")
def registration(case):
    case.tokens["config_file_service_registration"] = ""
    wait(case.agent(service={"name": "web", "token": case.own}), "catalog/service/web")


@row("own config_file_service_registration", "service:write")
def file_definition(case):
    wait(case.agent(service={"name": "web", "token": case.own}), "catalog/service/web")


@row("own agent default", "service:write")
def deregistration(case):
    agent = case.agent()
    token = case.own or agent.create_token('service "web" { policy = "write" }')
    agent.request("PUT", "/v1/agent/service/register", {"Name": "web"}, token=token)
    wait(agent, "catalog/service/web")
    if not case.own:
        agent.delete_token(token)
    agent.request("PUT", "/v1/agent/service/deregister/web")
    wait(agent, "catalog/service/web", lambda found: not found)


@row("own default", "service:read")
def service_config(case):
    case.tokens["config_file_service_registration"] = ""
    proxy = {"kind": "connect-proxy", "proxy": {"destination_service_name": "web"}}
    agent = case.agent(service={"name": "p", "port": 1, "token": case.own} | proxy)
    entry = {"Kind": "service-defaults", "Name": "web", "Protocol": "http2"}
    agent.request("PUT", "/v1/config", entry)
    wait(agent, "agent/service/p", lambda found: "http2" in str(found))


def agent_with_alias(case, **target):
    case.tokens["config_file_service_registration"] = ""
    return case.agent(check={"name": "alias", "token": case.own} | target)


@row("own default", "service:read node:read")
def local_alias(case):
    agent = agent_with_alias(case, alias_service="db")
    service = {"Name": "db", "Check": {"TTL": "1h"}}
    agent.request("PUT", "/v1/agent/service/register", service)
    agent.request("PUT", "/v1/agent/check/warn/service:db?note=slow")
    wait(agent, "agent/checks", lambda found: "slow" in found["alias"]["Output"])


@row("own agent default", "service:read node:read")
def remote_alias(case):
    agent = agent_with_alias(case, alias_node="db")
    check = {"Name": "disk", "Status": "warning", "Output": "slow"}
    body = {"Node": "db", "Address": "127.0.0.1", "Check": check}
    agent.request("PUT", "/v1/catalog/register", body)
    wait(agent, "agent/checks", lambda found: "slow" in found["alias"]["Output"])


def run_watch(case):
    seen = case.path / "seen"
    plan = {"type": "key", "key": "watched", "args": ["tee", str(seen)]}
    agent = case.agent(watches=[plan | {"token": case.own}])
    agent.request("PUT", "/v1/kv/watched", b"1")
    until(lambda: "watched" in seen.read_text())


@row("own default", "key:read")
def watch(case):
    run_watch(case)


@row("agent default", "key:read")
def watch_fallback(case):
    run_watch(case)


@row("agent default", "key:write")
def remote_exec(case):
    environ = case.agent(disable_remote_exec=False).environ
    words = Programs().command(["pyconsul", "exec", "echo $((6 * 7))"])
    until(
        lambda: (
            b": 42" in subprocess.run(words, env=environ, capture_output=True).stdout
        )
    )


@row("replication", "acl:write operator:write service:read")
def replication(case):
    primary = case.agent(connect={"enabled": True})
    secondary = case.agent(
        connect={"enabled": True},
        datacenter="dc2",
        primary_datacenter="dc1",
        retry_join_wan=[f"127.0.0.1:{primary.ports['serf_wan']}"],
        acl={"tokens": case.tokens, "enable_token_replication": True},
    )
    primary.request("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web"})
    wait(secondary, "acl/replication", lambda found: found["ReplicatedTokenIndex"])
    wait(secondary, "config/service-defaults/web")
    wait(secondary, "agent/connect/ca/leaf/web")


@row("internal", "key:deny")
def bootstrap_entries(case):
    entries = {"bootstrap": [{"kind": "proxy-defaults", "name": "global"}]}
    wait(case.agent(config_entries=entries), "config/proxy-defaults/global")


def test_the_table_has_the_tested_rows():
    tested = {name: order for name, (order, *_) in ROWS.items()}
    assert {identity.name: identity.tokens for identity in Identity} == tested


def cases():
    for name, (order, *_) in ROWS.items():
        for kind in sorted(order, key="own".__eq__)[: scaled(1, 3)]:
            yield name, kind


@pytest.mark.parametrize(("name", "kind"), list(cases()))
def test_an_operation_uses_its_token(name, kind, tmp_path):
    order, permissions, operate = ROWS[name]
    with Case(order, kind, permissions, tmp_path) as case:
        operate(case)
