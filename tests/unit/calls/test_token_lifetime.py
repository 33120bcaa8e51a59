"""Caches and blocking queries stop serving a token when it ends.

A real server runs in virtual time. ``Remote`` stands for the network between it and a
client agent's resolver and query cache.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import time

import pytest
from endpoints_fakes import Cluster, run, settle
from jumping_time import now
from msgspec.structs import replace

from pyconsul.calls import acl_cache
from pyconsul.calls.acl_cache import AclCacheSettings, CachingAclResolver
from pyconsul.calls.cache import Version
from pyconsul.calls.query_cache import QueryCache
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.acl.expiry import TokenReaper
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.endpoints.acl.tokens import find_token
from pyconsul.endpoints.context import AclOptions, InitialToken
from pyconsul.lib.system_clock import SystemClock
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types import acl
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import (
    AclNotFoundError,
    NoServersError,
    PermissionDeniedError,
)
from pyconsul.types.messages import KeyRequest, KVSRequest, Reply
from pyconsul.types.records import DirEntry
from pyconsul_support.limits import Limit

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
WIDE = 'key_prefix "" { policy = "read" }'
NARROW = 'key_prefix "" { policy = "read" } key "b" { policy = "deny" }'
TTL_S = 30.0


def unix_time():
    return 1.8e9 + now()


@pytest.fixture(autouse=True)
def virtual_system_clock(monkeypatch):
    real = time.time_ns

    def time_ns():
        try:
            return int(unix_time() * 1e9)
        except RuntimeError:
            return real()

    monkeypatch.setattr(time, "time_ns", time_ns)
    monkeypatch.setattr(SystemClock, "monotonic_ns", lambda _: time_ns())


class World:
    """A server with the keys ``a`` and ``b``, and a token that can read both."""

    async def start(self, lifetime_s=0, **options):
        self.cluster = cluster = Cluster(
            acl=AclOptions(
                enabled=True, default_allow=False, initial_management=ROOT, **options
            )
        )
        self.server = cluster.server
        self.server.resolver = TokenResolver(
            cluster.state, "dc1", default_allow=False, now=unix_time
        )
        AclInitializer(self.server).start()
        await settle()
        for key in "ab":
            entry = DirEntry(key=key)
            await self.ask("KVS.Apply", KVSRequest, op="set", dir_ent=entry)
        self.policy = await self.set_policy(acl.ACLPolicy(name="p", rules=WIDE))
        links = [acl.ACLTokenPolicyLink(id=self.policy.id)]
        self.role = await self.set_role(acl.ACLRole(name="r", policies=links))
        self.token = await self.create_token(lifetime_s)
        self.args = KeyRequest(key="", token=self.token.secret_id)
        return self

    async def ask(self, method, kind, token=ROOT, **fields):
        return (await self.cluster.ask(method, kind(token=token, **fields))).value

    async def set_policy(self, policy):
        return await self.ask("ACL.PolicySet", acl.ACLPolicySetRequest, policy=policy)

    async def set_role(self, role):
        return await self.ask("ACL.RoleSet", acl.ACLRoleSetRequest, role=role)

    async def create_token(self, lifetime_s=0, **fields):
        token = acl.ACLToken(
            roles=[acl.ACLTokenRoleLink(id=self.role.id)],
            expiration_ttl=lifetime_s * SECOND,
            **fields,
        )
        kind = acl.ACLTokenSetRequest
        return await self.ask("ACL.TokenSet", kind, acl_token=token, create=True)

    async def delete_token(self, accessor_id="", token=ROOT):
        token_id = accessor_id or self.token.accessor_id
        kind = acl.ACLTokenDeleteRequest
        await self.ask("ACL.TokenDelete", kind, token, token_id=token_id)

    async def narrow_policy(self):
        await self.set_policy(replace(self.policy, rules=NARROW))

    async def empty_role(self):
        await self.set_role(replace(self.role, policies=None))

    async def expire(self):
        await asyncio.sleep(self.token.expiration_time / 1e9 - unix_time() + 0.01)

    def client(self, down_policy="extend-cache"):
        remote = Remote(self.server)
        settings = AclCacheSettings(
            default_allow=False, down_policy=down_policy, token_ttl_s=TTL_S
        )
        resolver = CachingAclResolver(remote, "dc1", settings, "", now, unix_time)
        return remote, resolver, QueryCache(remote, resolver, now)


class Remote:
    """Like a Consul server, it checks a blocking query's token only at the start."""

    def __init__(self, server):
        self.server = server
        self.is_down = False
        self.calls = []

    def call(self, method, args):
        self.calls.append(method)
        if self.is_down:
            raise NoServersError
        return asyncio.ensure_future(self._call(method, args))

    async def _call(self, method, args):
        untimed = replace(args, min_query_index=0, max_query_time=0)
        reply = await await_call(self.server, method, untimed)
        if reply.index <= args.min_query_index:
            await asyncio.sleep(args.max_query_time / SECOND)
        return Reply(reply.value, reply.index)


def keys(reply):
    return "".join(row.record.key for row in reply.value)


def virtual(test):
    @functools.wraps(test)
    def main(*args, **kwargs):
        run(lambda: test(*args, **kwargs))

    return main


@pytest.mark.parametrize(
    "change", ["delete_token", "narrow_policy", "empty_role", "expire"]
)
@virtual
async def test_the_cells_of_a_read_fire_only_for_its_own_token(change):
    world = await World().start(lifetime_s=60)
    version = Version((await world.cluster.ask("KVS.List", world.args)).cells)
    other = await world.create_token()
    await world.delete_token(other.accessor_id)
    await world.set_policy(acl.ACLPolicy(name="unrelated"))
    await asyncio.sleep(59)
    assert not version.fired
    await getattr(world, change)()
    assert version.fired
    assert not world.cluster.state.watch.rows.waiting.get(f"acl-roles/{world.role.id}")


@pytest.mark.parametrize("change", ["delete_token", "expire"])
@pytest.mark.parametrize("stale", [False, True])
@virtual
async def test_a_blocking_query_fails_when_its_token_ends(change, stale):
    world = await World().start(lifetime_s=60)
    args = replace(world.args, min_query_index=1 << 40, allow_stale=stale)
    waiting = world.cluster.call("KVS.List", args)
    await getattr(world, change)()
    with pytest.raises(AclNotFoundError):
        await asyncio.wait_for(waiting, 1)


@virtual
async def test_a_blocking_query_returns_when_its_permissions_change():
    world = await World().start()
    waiting = world.cluster.call(
        "KVS.List", replace(world.args, min_query_index=1 << 40)
    )
    await world.set_policy(replace(world.policy, description="the same rules"))
    await settle()
    assert not waiting.done()
    await world.narrow_policy()
    assert keys(await asyncio.wait_for(waiting, 1)) == "a"


@virtual
async def test_a_server_does_not_fall_back_to_a_reply_of_a_deleted_token():
    world = await World().start()
    cache = QueryCache(world.server, world.server.resolver, now)
    assert keys(await cache.read("KVS.List", world.args)) == "ab"
    await world.delete_token()
    world.cluster.log.lead(False)
    with pytest.raises(AclNotFoundError):
        await cache.get("KVS.List", world.args, stale_if_error=True)


@virtual
async def test_a_client_sees_changes_within_the_ttl_and_otherwise_only_hits():
    world = await World().start()
    remote, _, cache = world.client()
    version = Version((await cache.read("KVS.List", world.args)).cells)
    for _ in range(100):
        await asyncio.sleep(1)
        assert cache.get("KVS.List", world.args).age_s == 0
    assert not version.fired
    assert remote.calls.count("KVS.List") == 2  # the fetch and one blocking query
    assert remote.calls.count("ACL.TokenRead") == 4
    await world.narrow_policy()
    await asyncio.sleep(TTL_S)
    assert version.fired
    assert keys(await cache.read("KVS.List", world.args)) == "a"
    await world.delete_token()
    await asyncio.sleep(TTL_S)
    with pytest.raises(AclNotFoundError):
        await cache.read("KVS.List", world.args)


@virtual
async def test_a_client_detects_a_change_that_was_undone():
    world = await World().start()
    await world.narrow_policy()
    _, resolver, cache = world.client()
    await resolver.prepare(world.token.secret_id)
    await world.set_policy(world.policy)
    assert keys(await cache.read("KVS.List", world.args)) == "ab"
    await world.narrow_policy()
    await asyncio.sleep(TTL_S)
    assert keys(await cache.read("KVS.List", world.args)) == "a"


@pytest.mark.parametrize("down_policy", ["extend-cache", "async-cache", "allow"])
@virtual
async def test_a_client_enforces_expiry_while_the_servers_are_down(down_policy):
    world = await World().start(lifetime_s=100)
    remote, resolver, cache = world.client(down_policy)
    version = Version((await cache.read("KVS.List", world.args)).cells)
    remote.is_down = True
    await asyncio.sleep(99)
    assert keys(await cache.read("KVS.List", world.args)) == "ab"
    await world.expire()
    assert version.fired
    for _ in range(3):
        with pytest.raises(AclNotFoundError):
            resolver.get_authorizer(world.token.secret_id)
        with pytest.raises(AclNotFoundError):
            await cache.read("KVS.List", world.args)
        await asyncio.sleep(TTL_S)


@virtual
async def test_down_policy_deny_also_applies_to_cached_replies():
    world = await World().start()
    remote, _, cache = world.client("deny")
    await cache.read("KVS.List", world.args)
    remote.is_down = True
    await asyncio.sleep(TTL_S)
    with pytest.raises(PermissionDeniedError):
        await cache.read("KVS.List", world.args)
    remote.is_down = False
    assert keys(await cache.read("KVS.List", world.args)) == "ab"


@virtual
async def test_a_query_that_waits_on_a_clients_cache_fails_at_expiry():
    world = await World().start(lifetime_s=60)
    _, _, cache = world.client()
    waiting = cache.get("KVS.List", replace(world.args, min_query_index=1 << 40))
    await world.expire()
    with pytest.raises(AclNotFoundError):
        await asyncio.wait_for(waiting, 1)


@virtual
async def test_a_client_stops_looking_up_a_token_that_nothing_uses():
    world = await World().start()
    remote, _, cache = world.client()
    await cache.read("KVS.List", world.args)
    await asyncio.sleep(1000)
    calls = len(remote.calls)
    await asyncio.sleep(1000)
    assert (len(cache), len(remote.calls)) == (0, calls)


@pytest.mark.parametrize("primary", ["dc1", "other"])
@virtual
async def test_the_leader_deletes_the_expired_tokens_that_it_owns(primary):
    world = await World().start()
    short = await world.create_token(60)
    local = await world.create_token(60, local=True)
    long = await world.create_token(200, local=True)
    server = world.server
    server.options = dataclasses.replace(server.options, primary_datacenter=primary)
    reaper = TokenReaper(server)
    reaper.start()

    def stored():
        table = world.cluster.state.table(TOKENS)
        tokens = (world.token, short, local, long)
        return [table.find(one.accessor_id) is not None for one in tokens]

    await asyncio.sleep(59)
    assert stored() == [True, True, True, True]
    await asyncio.sleep(3)
    assert stored() == [True, primary != "dc1", False, True]
    reaper.stop()
    await asyncio.sleep(300)
    assert stored()[3]


@virtual
async def test_a_clock_that_is_briefly_fast_deletes_no_token():
    world = await World().start()
    token = await world.create_token(3600)
    reaper = TokenReaper(world.server)
    reaper.start()
    world.server.clock.system.step(7200)
    await asyncio.sleep(1000)
    assert find_token(world.server, token.accessor_id) is None
    world.server.clock.system.step(-7200)
    assert find_token(world.server, token.accessor_id) is not None
    reaper.stop()


@pytest.mark.parametrize("secure_init", [True, False])
@virtual
async def test_only_a_plain_initial_management_token_is_recreated(secure_init):
    initial = [InitialToken("agents", ROOT[:-1] + "2", "")] if secure_init else []
    world = await World().start(initial_tokens=initial)
    await world.set_policy(replace(world.policy, rules='acl = "write"'))
    table = world.cluster.state.table(TOKENS)
    (root,) = table.where("SecretID", ROOT)
    await world.delete_token(root.accessor_id, world.token.secret_id)
    AclInitializer(world.server).start()
    await settle()
    assert bool(table.where("SecretID", ROOT)) != secure_init


@virtual
async def test_a_client_agent_keeps_only_the_newest_stale_tokens(monkeypatch):
    monkeypatch.setattr(acl_cache, "_STALE_MAX", 8)
    world = await World().start()
    remote, resolver, _ = world.client()
    secrets = [(await world.create_token()).secret_id for _ in range(40)]
    for secret in secrets[:20]:
        await resolver.get_authorizer(secret)
    # Tokens within their TTL are not evicted.
    assert all(resolver.prepare(secret) is None for secret in secrets[:20])
    for secret in secrets[20:]:
        await asyncio.sleep(TTL_S + 1)
        await resolver.get_authorizer(secret)
    remote.is_down = True
    await asyncio.sleep(TTL_S + 1)
    assert (await resolver.get_authorizer(secrets[-8])).key_read("a")
    assert not (await resolver.get_authorizer(secrets[-11])).key_read("a")


@virtual
async def test_a_flood_of_unknown_tokens_evicts_no_valid_token(monkeypatch):
    monkeypatch.setattr(Limit, "known", {})
    world, limit = await World().start(), Limit(100_000, "test")
    remote, settings = Remote(world.server), AclCacheSettings(default_allow=False)
    resolver = CachingAclResolver(remote, "dc1", settings, "", now, unix_time, limit)
    await resolver.get_authorizer(world.token.secret_id)
    for number in range(100):
        with pytest.raises(AclNotFoundError):
            await resolver.get_authorizer(f"{number}" + "t" * 8000)
        assert resolver.size_bytes < limit + 10_000
    remote.is_down = True
    assert resolver.resolve(world.token.secret_id).key_read("a")
    assert limit.times


@virtual
async def test_the_agent_cache_serves_but_does_not_keep_what_is_too_large():
    world = await World().start()
    _, _, cache = world.client()
    cache.max_bytes = 100_000
    entry = DirEntry(key="large", value=b"v" * 200_000)
    await world.ask("KVS.Apply", KVSRequest, op="set", dir_ent=entry)
    for key, expected in ("a", "a"), ("large", "large"), ("k" * 10_000, ""):
        assert (
            keys(await cache.read("KVS.List", replace(world.args, key=key))) == expected
        )
        assert len(cache) == 1
    assert 0 < cache.size_bytes < 10_000
    cache.clear()
    assert cache.size_bytes == 0
