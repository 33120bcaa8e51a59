"""A team can keep an operator's Envoy overrides, but cannot add or change one."""

from __future__ import annotations

import asyncio

import pytest
from endpoints_fakes import Cluster, run

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level, Rule
from pyconsul.endpoints.connect import config_entry
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import PermissionDeniedError

OWN = Rule("service", "shop", Level.WRITE)
TEAM = Authorizer([OWN], default_allow=False)
OPERATOR = Authorizer([OWN, Rule("mesh", "", Level.WRITE)], default_allow=False)


def lua(script, **more):
    arguments = {"ProxyType": "connect-proxy", "Listener": "inbound", "Script": script}
    return {"Name": "builtin/lua", "Arguments": arguments} | more


def extensions(*listed):
    return {"EnvoyExtensions": list(listed)}


def upstreams(*overrides):
    return {"UpstreamConfig": {"Overrides": list(overrides)}}


A, B = lua("-- a"), lua("-- b")
DB = {"Name": "db", "EnvoyClusterJSON": '{"name": "db"}'}
API = {"Name": "api", "EnvoyListenerJSON": '{"name": "api"}'}
STORED = extensions(A, B) | upstreams(DB, API)


def request(fields, op="upsert", index=0):
    entry = ConfigEntry(
        kind="service-defaults", name="shop", fields=fields, modify_index=index
    )
    return ConfigEntryRequest(op=op, entry=entry)


def write(cluster, authz, fields, op="upsert", index=0):
    handler = config_entry.delete if op == "delete" else config_entry.apply
    return handler(cluster.server, request(fields, op, index), authz)


async def is_allowed(cluster, fields):
    try:
        return (await write(cluster, TEAM, fields)).value
    except PermissionDeniedError:
        return False


async def cluster_with(fields):
    cluster = Cluster()
    await write(cluster, OPERATOR, fields)
    return cluster


def stored(cluster):
    return cluster.server.state.config_entry("service-defaults", "shop").value.record


KEPT = {
    "another setting": STORED | {"Protocol": "http"},
    "an upstream's timeout": upstreams(DB | {"ConnectTimeoutMs": 5}, API),
    "reordered upstreams": upstreams(API, {"Name": "new"}, DB),
    "reordered keys": extensions(
        A | {"Arguments": dict(reversed(A["Arguments"].items()))}
    ),
    "one extension removed": extensions(B),
    "all removed": {},
}
CHANGED = {
    "added": extensions(A, B, lua("-- c")),
    "arguments": extensions(lua("-- c"), B),
    "required": extensions(A | {"Required": True}, B),
    "reordered extensions": extensions(B, A),
    "repeated": extensions(A, A, B),
    "JSON": upstreams(DB | {"EnvoyClusterJSON": '{"name": "other"}'}),
    "another upstream": upstreams(DB | {"Name": "payments"}),
    "a peer's upstream": upstreams(DB | {"Peer": "far"}),
    "another key": upstreams(
        {"Name": "db", "EnvoyListenerJSON": DB["EnvoyClusterJSON"]}
    ),
    "all upstreams": {"UpstreamConfig": {"Defaults": DB | {"Name": ""}}},
}


@pytest.mark.parametrize("case", KEPT | CHANGED)
def test_only_unchanged_overrides_need_no_mesh_write(case):
    async def main():
        cluster = await cluster_with(STORED)
        assert await is_allowed(cluster, (KEPT | CHANGED)[case]) == (case in KEPT)

    run(main)


def test_an_extension_that_consul_has_stored_can_be_kept():
    """Consul stores numbers as floats, and its older versions have fewer fields."""

    def authz(status):
        target = {"Target": {"URI": "127.0.0.1:9191"}}
        config = {"GrpcService": target, "StatusOnError": status}
        return {"Name": "builtin/ext-authz", "Arguments": {"Config": config}}

    async def main():
        cluster = Cluster()
        fields = {"Kind": "service-defaults", "Name": "shop"} | extensions(authz(503.0))
        await cluster.log.propose(encode_config_entry(request(fields)))
        assert not await is_allowed(cluster, extensions(authz(200)))
        assert await is_allowed(cluster, extensions(authz(503)))

    run(main)


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([({}, "upsert")], False),
        ([({}, "delete")], False),
        ([(extensions(B), "upsert")], False),
        ([({}, "upsert"), (extensions(A), "upsert")], False),
        ([(extensions(A) | {"Protocol": "http"}, "upsert")], True),
        ([(extensions(A, B), "upsert")], True),
    ],
)
def test_an_uncommitted_removal_is_not_undone(earlier, expected):
    async def main():
        cluster = await cluster_with(extensions(A))
        pending = [write(cluster, OPERATOR, *one) for one in earlier]
        assert await is_allowed(cluster, extensions(A)) == expected
        await asyncio.gather(*pending)
        assert not cluster.server.pending

    run(main)


def test_an_uncommitted_addition_does_not_count():
    async def main():
        cluster = await cluster_with({})
        pending = write(cluster, OPERATOR, extensions(A), "upsert-cas", 11)
        assert not await is_allowed(cluster, extensions(A))
        await pending

    run(main)


def test_a_check_and_set_from_an_outdated_copy_is_a_conflict():
    async def main():
        cluster = await cluster_with(extensions(A))
        old = stored(cluster).modify_index
        assert (await write(cluster, TEAM, extensions(A), "upsert-cas", old)).value
        await write(cluster, OPERATOR, extensions(B))
        now = stored(cluster).modify_index
        assert write(cluster, TEAM, extensions(A), "upsert-cas", old).value is False
        with pytest.raises(PermissionDeniedError):
            write(cluster, TEAM, extensions(A), "upsert-cas", now)
        nobody = Authorizer([], default_allow=False)
        with pytest.raises(PermissionDeniedError):
            write(cluster, nobody, extensions(A), "upsert-cas", old)
        # The operator's uncommitted write will outdate the current index.
        pending = write(cluster, OPERATOR, extensions(A))
        assert write(cluster, TEAM, extensions(B), "upsert-cas", now).value is False
        await pending
        now = stored(cluster).modify_index
        # The index of an uncommitted write is easy to guess.
        pending = write(cluster, OPERATOR, {})
        assert write(cluster, TEAM, extensions(A), "upsert-cas", now + 1).value is False
        await pending
        await asyncio.sleep(1)
        assert stored(cluster).modify_index == now + 1
        assert not stored(cluster).fields.get("EnvoyExtensions")

    run(main)
