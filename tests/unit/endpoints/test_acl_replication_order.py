"""A token keeps its deny rule at every Raft index of a secondary."""

import asyncio
import itertools
import os

import idle_time
import pytest
from acl_clusters import ROOT
from ca_clusters import eventually
from endpoints_fakes import Cluster
from federations import federation, snapshot
from msgspec.structs import replace
from scale import scaled

from pyconsul.calls.acl_cache import AclCacheSettings, CachingAclResolver
from pyconsul.endpoints.acl.replication import (
    PolicyReplicator,
    TokenReplicator,
    tokens_are_replicated,
)
from pyconsul.endpoints.federation import replication
from pyconsul.state.tables.declared import POLICIES, ROLES, TOKENS
from pyconsul.types import acl
from pyconsul.types.errors import AclNotFoundError, NoLeaderError
from pyconsul.types.messages import KeyRequest

SEEDS = int(os.environ.get("ACL_ORDER_SEEDS", scaled(12, 200, quick=3)))
READ_ALL = acl.ACLTokenPolicyLink(name="builtin/global-read-only")
SECRET = "5ec7e700-0000-0000-0000-000000000000"
ACCESSOR = "acce5500-0000-0000-0000-000000000000"
NUMBERS = itertools.count()


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    for name in ("RETRY_MIN_S", "RETRY_MAX_S", "DEFERRED_S"):
        monkeypatch.setattr(replication, name, 0.003)


async def restrict(primary, through, name=""):
    """Link the token to a new deny policy, and delete the earlier ones."""

    async def call(method, **fields):
        request = getattr(acl, f"ACL{method}Request")(token=ROOT, **fields)
        return (await primary.ask(f"ACL.{method}", request)).value

    name = name or f"deny-{next(NUMBERS)}"
    old_policies = [p for p in primary.state.table(POLICIES).all() if "deny" in p.name]
    old_roles = list(primary.state.table(ROLES).all())
    rules = 'key "secret" { policy = "deny" }'
    await call("PolicySet", policy=acl.ACLPolicy(name=name, rules=rules))
    links = [acl.ACLTokenPolicyLink(name=name)]
    token = acl.ACLToken(accessor_id=ACCESSOR, secret_id=SECRET, policies=[READ_ALL])
    if through == "token":
        token = replace(token, policies=[READ_ALL, *links])
    else:
        role_id = old_roles.pop().id if old_roles and through == "same role" else ""
        await call("RoleSet", role=acl.ACLRole(id=role_id, name=name, policies=links))
        token = replace(token, roles=[acl.ACLTokenRoleLink(name=name)])
    is_new = primary.state.table(TOKENS).find(ACCESSOR) is None
    await call("TokenSet", acl_token=token, create=is_new)
    for policy in old_policies:
        await call("PolicyDelete", policy_id=policy.id)
    for role in old_roles:
        await call("RoleSet", role=acl.ACLRole(id=role.id, name=role.id))
        await asyncio.sleep(0.002)
        await call("RoleDelete", role_id=role.id)


def observe(cluster, seen):
    """After each command, record what the token may read, and if names are unique."""
    commit = cluster.log._commit

    def commit_and_record(*args):
        commit(*args)
        if cluster.state.table(TOKENS).find(ACCESSOR):
            authz = cluster.server.resolver.resolve(SECRET)
            seen.update(key for key in ("open", "secret") if authz.key_read(key))
        for kind in (POLICIES, ROLES):
            records = list(cluster.state.table(kind).all())
            if len({record.name for record in records}) < len(records):
                seen.add("a duplicate name")

    cluster.log._commit = commit_and_record


def contents(cluster):
    return {
        (kind.key(record), getattr(record, "name", ""), record.hash)
        for kind in (POLICIES, ROLES, TOKENS)
        for record in cluster.state.table(kind).all()
    }


@pytest.mark.parametrize("seed", range(SEEDS))
def test_replacing_a_deny_policy_never_grants_access(seed):
    async def main():
        async with federation(seed) as wan:
            seen, random, empty = set(), wan.random, snapshot(wan.primary)
            observe(wan.secondary, seen)
            for _ in range(12):
                through = random.choice(("token", "new role", "same role"))
                if random.random() < 0.3:  # The same names come back with other IDs.
                    rebuilt = wan.cluster(empty)
                    await restrict(rebuilt, through, "deny")
                    rebuilt.server.stop()
                    await wan.start_primary(snapshot(rebuilt))
                else:
                    await restrict(wan.primary, through)
                if random.random() < 0.2:
                    wan.start_secondary()
                    observe(wan.secondary, seen)
                await asyncio.sleep(random.choice((0, 0.002, 0.01, 0.03)))
            await wan.converged()
            await eventually(lambda: contents(wan.secondary) == contents(wan.primary))
            assert seen == {"open"}

    idle_time.run(main())


def test_tokens_that_are_no_longer_replicated_delay_no_deletion():
    async def main():
        async with federation() as wan:
            await restrict(wan.primary, "new role")
            await wan.converged()
            wan.replicates_tokens = False
            wan.start_secondary()
            await restrict(wan.primary, "token")
            await eventually(lambda: not len(wan.secondary.state.table(ROLES)))

    idle_time.run(main())


@pytest.mark.parametrize("through", ["token", "new role", "same role"])
def test_a_client_agent_rereads_a_token_that_changes_during_the_lookup(through):
    async def main():
        async with federation() as wan:
            await restrict(wan.primary, through)
            changes = [through]

            class Caller:
                async def call(self, method, args):
                    if method != "ACL.TokenRead" and changes:
                        await restrict(wan.primary, changes.pop())
                    return await wan.primary.ask(method, args)

            settings = AclCacheSettings(default_allow=False)
            authz = await CachingAclResolver(Caller(), "dc1", settings).prepare(SECRET)
            assert (authz.key_read("open"), authz.key_read("secret")) == (True, False)

    idle_time.run(main())


def test_a_restarted_server_does_not_call_a_token_unknown_before_it_has_its_data():
    async def main():
        async with federation() as wan:
            restarted = wan.cluster(datacenter="dc2", primary_datacenter="dc1")
            restarted.log.lead(False)
            restarted.log.has_leader_contact = False
            calls = {
                "KVS.Get": KeyRequest(key="a", token=SECRET),
                "ACL.TokenRead": acl.ACLTokenGetRequest(
                    token_id=SECRET, token_id_type="secret", token=SECRET
                ),
            }
            for method, args in [*calls.items()] * 2:
                with pytest.raises(NoLeaderError):
                    await restarted.ask(method, args)
            assert (await restarted.server.resolver.prepare(ROOT)).acl_write()
            restarted.log.has_leader_contact = True
            with pytest.raises(AclNotFoundError):
                await restarted.ask("KVS.Get", calls["KVS.Get"])
            restarted.server.stop()

    idle_time.run(main())


def test_the_first_replication_is_incomplete_while_a_token_waits_for_its_policy():
    async def main():
        async with federation() as wan:
            await restrict(wan.primary, "token")
            empty = Cluster()

            async def ask(method, args):
                return (await wan.primary.ask(method, replace(args, token=ROOT))).value

            async def replicate(replicator):
                remote = await ask(*replicator.list_call)
                try:
                    commands = await replicator.changes(empty.state, remote, ask)
                except replication.DeferredError as error:
                    commands = error.commands
                for command in commands:
                    await empty.log.propose(command)
                return tokens_are_replicated(empty.state)

            empty.log.lead(True)
            steps = (TokenReplicator(), PolicyReplicator(), TokenReplicator())
            assert [await replicate(step) for step in steps] == [False, False, True]
            empty.server.stop()

    idle_time.run(main())
