"""The stored fields and calls that Consul 1.21 to 2.1 added."""

import asyncio
import json

import jwt
import pytest
from auth_method_clusters import NEW, ROOT, cluster_with
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from endpoints_fakes import Cluster, run
from msgspec.structs import replace
from newer_snapshots import instance, record, state_of
from server_versions import server

from pyconsul.calls.methods import METHODS
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.net.rpc.codec.requests import argument_codec
from pyconsul.serf.member import MemberEvent
from pyconsul.state.features import stored_features
from pyconsul.state.snapshot import without_skipped_records
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import record_body
from pyconsul.state.tables.declared import AUTH_METHODS
from pyconsul.types import acl
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.gomsgpack import pack
from pyconsul.types.mesh import ServiceConfigRequest
from pyconsul.types.operator import FeatureGateQuery


def add_earlier_release(cluster):
    member = server("old", "1.22.0", current=True)
    member.tags["ft_nf"] = "4"
    cluster.server.older_servers.on_members(MemberEvent(kind="join", members=[member]))


async def write(cluster, kind, *, is_forwarded=False, sender="", **fields):
    name = {} if kind == "mesh" else {"Name": "a"}
    entry = decode_entry(json.dumps({"Kind": kind, **name, **fields}).encode())
    args = ConfigEntryRequest(op="upsert", entry=entry)
    codec = argument_codec(METHODS["ConfigEntry.Apply"])
    if sender == "consul":
        entry.fields["Status"] = {"Conditions": None}
    if sender:
        args = codec.decode(record_body(args))
    for _ in range(2 if is_forwarded else 0):  # To a follower, and then to the leader
        args = codec.decode(pack(codec.write(args)))
    await cluster.ask("ConfigEntry.Apply", args)
    return cluster.state.config_entries(kind).value[0].record.fields


@pytest.mark.parametrize("path", ["direct", "forwarded", "mixed"])
@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ([3, 0, None, -1], [3, 0, 1, 1]),
        ([0, 0], [1, 1]),
        ([0, None], [1, 1]),
    ],
)
def test_only_an_explicit_0_beside_a_positive_weight_is_kept(path, given, stored):
    async def main():
        cluster = Cluster()
        if path == "mixed":
            add_earlier_release(cluster)
        rule = {"Services": [{"Name": "web", "Weight": weight} for weight in given]}
        fields = await write(
            cluster, "http-route", is_forwarded=path != "direct", Rules=[rule]
        )
        return [service["Weight"] for service in fields["Rules"][0]["Services"]]

    assert run(main) == ([n or 1 for n in stored] if path == "mixed" else stored)


@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize(
    ("build", "had_zero", "stored"),
    [("1.22.5", False, 1), ("1.22.5", True, 0), ("1.22.6", False, 0)],
)
@pytest.mark.parametrize("sender", ["consul", "earlier release"])
def test_another_agents_0_is_an_omitted_weight(
    sender, is_forwarded, build, had_zero, stored
):
    async def main():
        cluster = Cluster()
        agent = replace(server("client", build), tags={"role": "node", "build": build})
        cluster.server.older_servers.on_members(
            MemberEvent(kind="join", members=[agent])
        )
        rules = [{"Services": [{"Name": "web", "Weight": n} for n in (3, 0)]}]
        if had_zero:
            await write(cluster, "http-route", Rules=rules)
        fields = await write(
            cluster,
            "http-route",
            is_forwarded=is_forwarded,
            sender=sender,
            Rules=rules,
        )
        return fields["Rules"][0]["Services"][1]["Weight"]

    assert run(main) == stored


INVERTED = {"Headers": [{"Match": "present", "Name": "a", "Invert": True}]}
WITH_SNI = {"Remote": {"URI": "https://localhost/", "UseSNI": True}}
ENTRIES = {
    "service-defaults": {"MaxRequestHeadersKB": 96},
    "jwt-provider": {"JSONWebKeySet": WITH_SNI},
    "mesh": {"TLS": {"Incoming": {"ECDHCurves": ["X25519"]}}},
    "http-route": {"Rules": [{"Matches": [INVERTED]}]},
    "api-gateway": {"Listeners": [{"Name": "a", "Port": 1, "Protocol": "GRPC"}]},
}


@pytest.mark.parametrize("kind", ENTRIES)
def test_a_new_setting_is_rejected_while_a_server_would_ignore_it(kind):
    async def main():
        cluster = Cluster()
        await write(cluster, kind, **ENTRIES[kind])
        assert 5 in [feature.level for feature in stored_features(cluster.state)]
        add_earlier_release(cluster)
        with pytest.raises(BadRequestError, match='server "old" runs an earlier'):
            await write(cluster, kind, **ENTRIES[kind])

    run(main)


def test_a_services_header_limit_reaches_its_proxies():
    async def main():
        cluster = Cluster()
        await write(cluster, "service-defaults", MaxRequestHeadersKB=96)
        request = ServiceConfigRequest(name="a")
        return (await cluster.ask("ConfigEntry.ResolveServiceConfig", request)).value

    assert run(main).proxy_config == {"max_request_headers_kb": 96}


def test_a_login_token_is_named_by_its_auth_method():
    key = NEW.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    config = {"JWTValidationPubKeys": [key.decode()], "ClaimMappings": {"sub": "app"}}
    bearer = jwt.encode({"sub": "shop", "exp": 1 << 33, "nbf": 1}, NEW, "ES256")
    auth = acl.ACLLoginParams(auth_method="m", bearer_token=bearer)

    async def main():
        cluster = await cluster_with("jwt", "web", config)

        async def name_with(text):
            stored = cluster.state.table(AUTH_METHODS).find("m")
            method = replace(stored, token_name_format=text)
            request = acl.ACLAuthMethodSetRequest(auth_method=method, token=ROOT)
            await cluster.ask("ACL.AuthMethodSet", request)
            reply = await cluster.ask("ACL.Login", acl.ACLLoginRequest(auth=auth))
            return reply.value.name

        assert (await name_with(""), stored_features(cluster.state)) == ("", [])
        assert await name_with("${auth_method_name}-${value.app}") == "m-shop"
        listed = await cluster.ask("ACL.TokenList", acl.ACLTokenListRequest(token=ROOT))
        assert "m-shop" in [token.name for token in listed.value]
        with pytest.raises(ConsulError, match=r"TokenNameFormat.*value\.other"):
            await name_with("${value.other}")

    asyncio.run(main())


def test_feature_gates_are_off_and_an_agents_poll_blocks():
    async def main():
        cluster, method = Cluster(), "Operator.FeatureGateGet"
        gates = (await cluster.ask(method, FeatureGateQuery())).value.features
        assert [gate.effective_enabled for gate in gates] == [False] * 3
        with pytest.raises(ConsulError, match="unknown feature gate"):
            await cluster.ask(method, FeatureGateQuery(name="other"))
        start = asyncio.get_running_loop().time()
        poll = FeatureGateQuery(min_query_index=1, max_query_time=60 * 10**9)
        await cluster.ask(method, poll)
        assert asyncio.get_running_loop().time() - start >= 60

    run(main)


def test_census_and_feature_gate_data_is_skipped():
    skipped, kept = [record(n, {"ID": "a"}) for n in (44, 45)], instance("n", "web")
    state = StateStore()
    state.restore([state_of(*skipped, kept)])
    assert [state.apply(60, command) for command in skipped] == [None, None]
    assert state.get_service("n", "web")
    stripped = without_skipped_records([state_of(*skipped, kept)])
    assert b"".join(stripped) == state_of(kept)


def test_a_service_that_consul_logs_with_port_0_has_its_default_port():
    state, ports = StateStore(), [{"Name": "a", "Port": 80, "Default": True}]
    state.apply(1, instance("n", "web", Port=0, Ports=ports))
    assert state.get_service("n", "web").port == 80
