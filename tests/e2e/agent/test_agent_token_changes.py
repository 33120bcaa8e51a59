"""Registrations and their queries follow a change of the agent's tokens."""

import hashlib
import json

import pytest
from polling import eventually
from running_agent import RunningAgent

ROOT = "11111111-2222-3333-4444-555555555555"
WEB = {"ServiceIdentities": [{"ServiceName": "web"}]}


@pytest.fixture
def agent(tmp_path):
    tokens = {"initial_management": ROOT, "agent": ROOT}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    acl["enable_token_persistence"] = True
    config = json.dumps({"acl": acl, "performance": {"raft_multiplier": 1}})
    data = f"-data-dir={tmp_path}/data"
    agent = RunningAgent(tmp_path, "-server", "-bootstrap", data, f"-hcl={config}")
    agent.management_token = ROOT
    agent.eventually("/v1/acl/token/self", bool)
    yield agent
    agent.stop()


def install(agent, kind, fields):
    secret = agent.put("/v1/acl/token", fields)["SecretID"]
    agent.put(f"/v1/agent/token/{kind}", {"Token": secret})
    return secret


def test_a_registration_without_a_token_is_stored_with_the_new_one(agent, tmp_path):
    def stored():
        files = [*tmp_path.glob("data/services/[0-9a-f]*")]
        files += filter(lambda path: path.is_file(), tmp_path.glob("data/checks/[!.]*"))
        return [json.loads(path.read_text())["Token"] for path in files]

    first = install(agent, "default", WEB)
    agent.management_token = ""
    agent.put("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "1h"}})
    agent.management_token = ROOT
    assert stored() == [first] * 2
    second = install(agent, "default", WEB)
    eventually(stored, lambda tokens: tokens == [second] * 2)


def test_a_token_that_reads_less_is_used_only_after_the_old_one_is_deleted(
    agent, tmp_path
):
    def stored():
        (path,) = tmp_path.glob("data/services/[0-9a-f]*")
        return json.loads(path.read_text())["Token"]

    first = agent.put("/v1/acl/token", WEB)
    agent.put("/v1/agent/token/default", {"Token": first["SecretID"]})
    agent.management_token = ""
    agent.put("/v1/agent/service/register", {"Name": "web"})
    agent.management_token = ROOT
    rules = 'service_prefix "" { policy = "write" }'  # It can read no node.
    agent.put("/v1/acl/policy", {"Name": "narrow", "Rules": rules})
    second = install(agent, "default", {"Policies": [{"Name": "narrow"}]})
    for number in range(20):  # A move would have been saved before these writes end.
        agent.put("/v1/kv/a", b"%d" % number)
    assert stored() == first["SecretID"]
    agent.request("DELETE", f"/v1/acl/token/{first['AccessorID']}")
    eventually(stored, lambda token: token == second)


@pytest.mark.parametrize("restarts", [False, True])
def test_an_own_token_that_was_the_default_one_stays_while_it_exists(
    agent, tmp_path, restarts
):
    def stored(name):
        paths = filter(lambda path: path.is_file(), tmp_path.glob("data/[sc]*s/[!.]*"))
        texts = [path.read_text() for path in paths]
        return [json.loads(text)["Token"] for text in texts if f'"{name}"' in text]

    def register(name, token, **fields):
        agent.management_token = token
        body = {"ID": name, "Name": "web", "Check": {"TTL": "1h"}} | fields
        agent.put("/v1/agent/service/register", body)
        if not fields:
            check = {"Name": f"{name}-ttl", "ServiceID": name, "TTL": "1h"}
            agent.put("/v1/agent/check/register", check)
            agent.put(f"/v1/agent/service/maintenance/{name}?enable=true", b"")
        agent.management_token = ROOT

    first = agent.put("/v1/acl/token", WEB)
    old = first["SecretID"]
    agent.put("/v1/agent/token/default", {"Token": old})
    register("in-header", old)
    register("in-body", "", Token=old)
    register("inherited", "")
    if restarts:
        agent.stop()
        record = {"Token": old, "Service": {"ID": "unknown", "Service": "web"}}
        name = hashlib.sha256(b"unknown").hexdigest()
        (tmp_path / "data/services" / name).write_text(json.dumps(record))
        agent.start()
        agent.eventually("/v1/acl/token/self", bool)
        agent.put("/v1/agent/token/default", {"Token": old})
    new = install(agent, "default", WEB)
    eventually(lambda: stored("inherited") == [new] * 4)
    assert stored("in-header") + stored("in-body") == [old] * 6
    assert stored("unknown") == [old] * restarts
    register("late", old)  # The token is no longer the default one.
    agent.request("DELETE", f"/v1/acl/token/{first['AccessorID']}")
    eventually(lambda: stored("unknown") == [new] * restarts)
    eventually(lambda: stored("in-header") + stored("in-body") == [new] * 6)
    third = install(agent, "default", WEB)
    eventually(lambda: stored("in-header") == [third] * 4)
    assert stored("late") == [old] * 4


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_failure_reaches_the_catalog_after_a_rotation(agent, tmp_path, is_recorded):
    def restart():
        agent.stop()
        for path in () if is_recorded else tmp_path.glob("data/[sc]*s/" + "?" * 64):
            record = json.loads(path.read_text())
            record.pop("WasDefaultToken", None)  # 0.7 did not write it.
            del record["Checksum"]
            path.write_text(json.dumps(record))
        agent.start()
        agent.eventually("/v1/acl/token/self", bool)

    first = agent.put("/v1/acl/token", WEB)
    agent.put("/v1/agent/token/default", {"Token": first["SecretID"]})
    check = {"TTL": "1h", "Status": "passing"}
    body = {"Name": "web", "Token": first["SecretID"], "Check": check}
    agent.put("/v1/agent/service/register", body)
    restart()
    install(agent, "default", WEB)
    (path,) = tmp_path.glob("data/checks/" + "?" * 64)
    eventually(lambda: "HasEarlierDefault" in path.read_text())
    restart()
    agent.request("DELETE", f"/v1/acl/token/{first['AccessorID']}")
    agent.put("/v1/agent/check/fail/service:web", b"")
    agent.eventually("/v1/health/checks/web", lambda c: c[0]["Status"] == "critical")


@pytest.mark.parametrize(
    "revocation",
    [
        ("DELETE",),
        ("PUT", {"Description": "unused"}),
        ("PUT", {"Policies": [{"Name": "writes-web"}]}),
    ],
)
def test_a_pending_move_survives_a_restart(agent, tmp_path, revocation):
    def restart():
        agent.stop()
        agent.start()
        agent.eventually("/v1/acl/token/self", bool)

    def stored(name):
        return json.loads(paths[name].read_text())

    rules = 'service "web" { policy = "write" }'
    agent.put("/v1/acl/policy", {"Name": "writes-web", "Rules": rules})
    tokens = {name: agent.put("/v1/acl/token", WEB) for name in ("own", "default")}
    agent.put("/v1/agent/token/default", {"Token": tokens["default"]["SecretID"]})
    (directory := tmp_path / "data/services").mkdir(exist_ok=True)
    paths = {n: directory / hashlib.sha256(n.encode()).hexdigest() for n in tokens}
    for name, token in tokens.items():  # These files lack the token's origin.
        record = {"Token": token["SecretID"], "Service": {"ID": name, "Service": "web"}}
        paths[name].write_text(json.dumps(record))
    restart()
    new = install(agent, "default", WEB)
    eventually(lambda: "HadSameReads" in stored("default"))
    restart()
    method, *body = revocation
    for token in tokens.values():
        agent.request(method, f"/v1/acl/token/{token['AccessorID']}", *body)
    eventually(lambda: stored("default")["Token"] == new)
    assert stored("own")["Token"] == tokens["own"]["SecretID"]
