"""Each call, which both clients share, means what it says or raises."""

import asyncio
import logging
import random

import jwt
import pytest
from client_agents import ROOT_TOKEN, new_token
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from real_consul import RealConsul
from scale import scaled

import pyconsul_client
from pyconsul.testing import run_agent
from pyconsul_client import (
    ApiError,
    ArgumentError,
    Client,
    OptionsError,
    Read,
    SyncClient,
    Trust,
    kv_op,
)
from pyconsul_client.arguments import warn_once


@pytest.mark.parametrize("seed", range(scaled(1, 200)))
def test_a_call_touches_exactly_the_key_that_it_names(consul, seed):
    rng, model, rejected = random.Random(seed), {}, 0
    parts = [
        "a",
        "a",
        "b",
        "/",
        "/",
        ".",
        "..",
        "%2F",
        "%2e",
        "?",
        "#",
        " ",
        "é",
        "+",
        "\\",
    ]
    consul.kv.delete("", recurse=True)
    for step in range(200):
        key = "".join(rng.choices(parts, k=rng.randint(1, 4)))
        try:
            if rng.random() < 0.7:
                consul.kv.put(key, str(step))
                *folders, name = key.split("/")
                stored = "/".join([*(f for f in folders if f != "."), name])
                model[stored] = str(step)
                assert consul.kv.get(key).value.key == stored
            else:
                consul.kv.delete(key, recurse=True)
                model = {k: v for k, v in model.items() if not k.startswith(key)}
        except ArgumentError:
            rejected += 1
            assert "//" in f"/{key}" or {".", ".."} & set(key.split("/"))
        assert {pair.key: pair.text for pair in consul.kv.list().value} == model
    assert 0 < rejected < 100


def test_misleading_arguments_raise(consul):
    consul.kv.put("tenants/ann", "5")
    for error, call in [
        (ArgumentError, lambda: consul.kv.delete("tenants/../", recurse=True)),
        (ArgumentError, lambda: consul.kv.delete("tenants/./", recurse=True)),
        (ArgumentError, lambda: consul.queries.kv_prefix("tenants/../")),
        (ArgumentError, lambda: consul.kv.put("/key", "")),
        (ArgumentError, lambda: consul.agent.deregister_service("../../leave")),
        (ArgumentError, lambda: consul.acl.token.update("", {})),
        (ArgumentError, lambda: consul.request("PUT", "/v1/kv/a?cas=0")),
        (TypeError, lambda: consul.kv.put("tenants/ann", 0)),
        (TypeError, lambda: consul.kv.put(None, "")),
        (TypeError, lambda: consul.kv.get(b"tenants/ann")),
        (TypeError, lambda: consul.kv.delete("tenants", recurse="false")),
        (TypeError, lambda: consul.event.fire("deploy", 0)),
        (OptionsError, lambda: SyncClient("127.0.0.1:1", ca_file="ca.pem")),
    ]:
        with pytest.raises(error):
            call()
    assert consul.kv.get("/tenants/ann").value.text == "5"


def test_the_arguments_of_version_0_3_still_work(consul, caplog):
    warn_once.cache_clear()
    assert consul.kv.put("./old/./key", "5")
    assert consul.kv.get("//old//key", Read(filter="Flags == 1")).value.key == "old/key"
    consul.kv.delete("old/./key")
    assert consul.kv.get("old/key").value is None
    consul.catalog.register({"Node": "old", "Address": "127.0.0.2"})
    consul.catalog.deregister("old")
    assert "old" not in [node.node for node in consul.catalog.nodes().value]
    assert "filter does not apply" in caplog.text


def test_none_does_not_widen_a_call(consul):
    consul.catalog.register({"Node": "kept", "Address": "127.0.0.2"})
    for call, first, names in [
        (consul.kv.put, ("kept", "1"), "acquire release"),
        (consul.catalog.deregister, ("kept",), "service_id check_id"),
        (consul.agent.maintenance, (True,), "service_id"),
        (consul.event.fire, ("deploy",), "node service tag"),
        (consul.override.set, ("out",), "service node service_id tag"),
        (consul.override.list, (), "service node"),
        (consul.event.list, (), "name"),
        (consul.agent.services, (), "filter"),
        (consul.queries.checks, (), "service"),
        (lambda **how: consul.catalog.nodes(Read(**how)), (), "filter"),
    ]:
        for name in names.split():
            with pytest.raises(TypeError, match=f"^{name} must be .* not None; omit"):
                call(*first, **{name: None})
    assert consul.kv.get("kept").value is None
    assert "kept" in [node.node for node in consul.catalog.nodes().value]
    consul.catalog.deregister("kept")


def test_plain_arguments_mean_what_they_say(consul):
    service = {"Service": "web", "Tags": ["v1"]}
    node = {"Node": "far", "Address": "127.0.0.2", "NodeMeta": {"rack": "7"}}
    consul.catalog.register(node | {"Service": service})
    assert len(consul.health.service("web", "v1").value) == 1
    assert len(consul.catalog.service("web", "v1").value) == 1
    assert consul.queries.service("web", "v1") == consul.queries.service("web", ["v1"])
    found = consul.catalog.nodes(Read(node_meta={"rack": "7"}))
    assert [node.node for node in found.value] == ["far"]
    assert consul.catalog.nodes(Read(index=found.index, wait=0)).value
    session = consul.session.info(consul.session.create(ttl=30, lock_delay=0)).value
    assert (session.ttl, session.lock_delay) == ("30s", 0)
    assert not consul.txn.apply([kv_op("set", "text", "é")]).errors
    assert consul.request("GET", "/v1/kv/text", params={"raw": ""}) == "é".encode()
    assert consul.request("GET", "/v1/operator/raft/configuration")["Servers"]
    with pytest.raises(ApiError, match="413"):
        consul.kv.put("large", bytes(5 << 20))


def test_a_token_argument_overrides_the_environment(tmp_path):
    (tmp_path / "token").write_text("other")
    environ = {"CONSUL_HTTP_TOKEN_FILE": str(tmp_path / "token")}
    assert Client(token="mine", environ=environ).options.token == "mine"
    assert Client(environ=environ).options.token == "other"


def test_acl_objects(server, consul):
    acl, rules = consul.acl, 'key_prefix "" { policy = "read" }'
    policy = acl.policy.create({"Name": "reader", "Rules": rules})
    role = acl.role.create({"Name": "readers", "Policies": [{"ID": policy.id}]})
    token = acl.token.create({"Roles": [{"Name": "readers"}], "ExpirationTTL": "1h"})
    assert token.secret_id not in repr(token)
    with pytest.raises(ApiError, match="no token has this accessor ID"):
        acl.token.delete(token.secret_id)
    assert acl.token.clone(token.accessor_id).roles == token.roles
    objects = [
        (acl.token, token.accessor_id),
        (acl.role, role.id),
        (acl.policy, policy.id),
    ]
    for group, id in objects:
        group.update(id, {"description": "changed"})
        assert group.get(id).value.description == "changed"
        assert "changed" in [one.description for one in group.list().value]
    assert acl.role.get_by_name("readers").value.policies == role.policies
    with SyncClient(server.address, token.secret_id) as reader:
        assert reader.acl.token.self().accessor_id == token.accessor_id
        assert reader.kv.get("missing").value is None
        for group, id in objects:
            group.delete(id)
            assert group.get(id).value is None
        with pytest.raises(ApiError, match="ACL not found"):
            reader.acl.policy.get(policy.id)
    with pytest.raises(ApiError, match="bootstrap no longer allowed"):
        acl.bootstrap()
    if type(server) is not RealConsul:  # Consul 1.7 lacks these features.
        check_newer_acl_calls(server, consul)


def check_newer_acl_calls(server, consul):
    acl, key = consul.acl, ec.generate_private_key(ec.SECP256R1())
    assert acl.policy.get_by_name("global-management").value.rules
    assert "builtin/service" in acl.templated_policies()
    assert '"web"' in acl.preview("builtin/service", {"Name": "web"}).rules
    pem = key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    config = {"JWTValidationPubKeys": [pem.decode()], "JWTSupportedAlgs": ["ES256"]}
    acl.auth_method.create({"Name": "ci", "Type": "jwt", "Config": config})
    assert "PUBLIC KEY" not in repr(acl.auth_method.update("ci", {"Description": "CI"}))
    rule = acl.binding_rule.create(
        {"AuthMethod": "ci", "BindType": "service", "BindName": "a"}
    )
    acl.binding_rule.update(rule.id, {"BindName": "web"})
    token = acl.login(
        "ci", jwt.encode({"sub": "a", "iat": 1, "exp": 1 << 32}, key, "ES256")
    )
    assert token.service_identities[0]["ServiceName"] == "web"
    with SyncClient(server.address, token.secret_id) as job:
        job.acl.logout()
    assert acl.token.get(token.accessor_id).value is None
    for name in ("seen", "hidden"):
        consul.kv.put(f"trust/{name}", "")
    narrow = new_token(server, 'key "trust/seen" { policy = "read" }')
    with SyncClient(server.address, narrow["SecretID"]) as reader:
        how = Read(on_denied="accept")
        trusts = [reader.kv.list(f"trust/{s}", how).trust for s in ("s", "", "h")]
    assert trusts == [Trust.COMPLETE, Trust.PARTIAL, Trust.UNKNOWN]


def test_prepared_queries(consul):
    queries = consul.prepared_query
    id = queries.create({"Name": "servers", "Service": {"Service": "none"}})
    assert not queries.execute("servers").value.nodes
    queries.replace(id, {"Name": "servers", "Service": {"Service": "consul"}})
    assert queries.execute(id, limit=1).value.nodes[0].node.node == "n1"
    assert (
        queries.list().value == [queries.get(id).value] == [queries.explain("servers")]
    )
    queries.delete(id)
    assert queries.get(id).value is None


def test_config_entries(server, consul):
    config, name = consul.config, ("service-defaults", "web")
    entry = {"Kind": name[0], "Name": name[1], "Protocol": "http"}
    assert config.put(entry, cas=0)
    assert not config.put(entry | {"Protocol": "tcp"}, cas=0)
    assert config.list(name[0]).value == [config.get(*name).value]
    assert config.get(*name).value["Protocol"] == "http"
    if type(server) is not RealConsul:
        assert not config.delete(*name, cas=1)
    assert config.delete(*name)
    assert config.get(*name).value is None


def test_a_client_changes_its_event_loop_only_after_it_was_closed(server):
    client = Client(server.address, ROOT_TOKEN)
    for _ in range(2):
        with asyncio.Runner() as runner:
            assert runner.run(client.status.leader())
            with pytest.raises(RuntimeError, match="use SyncClient"):
                asyncio.run(client.status.leader())
            runner.run(client.aclose())


def test_every_public_name_can_be_imported():
    for name in pyconsul_client.__all__:
        assert getattr(pyconsul_client, name).__name__ == name


def test_a_test_agent_leaves_the_root_log_level_alone(caplog):
    caplog.set_level(logging.ERROR)
    with run_agent() as agent:
        assert logging.getLogger().level == logging.ERROR
        assert "[INFO]" in agent.log


def test_a_leader_returns_after_a_policy_is_corrected(server, consul, caplog):
    rules = 'key "chief" { policy = "write" } session_prefix "" { policy = "write" }'
    policy = consul.acl.policy.create({"Name": "chief", "Rules": rules})
    token = consul.acl.token.create({"Policies": [{"ID": policy.id}]})
    terms = []

    def work(lock):
        terms.append(lock.fence)
        if len(terms) == 1:
            consul.acl.policy.update(policy.id, {"Rules": ""})
            consul.kv.delete("chief")
            raise pyconsul_client.LockLostError
        return len(terms)

    def correct(record):
        if "cannot compete" in record.getMessage():
            consul.acl.policy.update(policy.id, {"Rules": rules})
        return True

    with SyncClient(server.address, token.secret_id) as job:
        with pytest.raises(ApiError, match="403"):
            job.lead("forbidden", work)
        caplog.handler.addFilter(correct)
        try:
            assert job.lead("chief", work) == 2
        finally:
            caplog.handler.removeFilter(correct)
        with pytest.raises(ApiError, match="403"):
            job.lead("chief", lambda _: job.kv.get("forbidden"))
    assert "cannot compete for leadership" in caplog.text
