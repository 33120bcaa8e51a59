"""ACLs outside the primary datacenter: what is copied, and what stays there."""

from __future__ import annotations

import pytest
from acl_clusters import ROOT, Wan, federated, founded, put, settled, token
from endpoints_fakes import Cluster, run
from msgspec.structs import replace

from pyconsul.calls.acl_cache import AclCacheSettings
from pyconsul.endpoints.acl.secondary import SecondaryAclResolver
from pyconsul.endpoints.context import AclOptions
from pyconsul.state.commands import encode_plain
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodDeleteRequest,
    ACLAuthMethodSetRequest,
    ACLPolicyGetRequest,
    ACLToken,
    ACLTokenDeleteRequest,
    ACLTokenGetRequest,
    ACLTokenSetRequest,
)
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryQuery,
    ConfigEntryRequest,
)
from pyconsul.types.errors import AclNotFoundError, ConsulError, PermissionDeniedError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.messages import DCSpecificRequest, EmptyRequest


def test_rights_follow_the_primary_and_outlive_it() -> None:
    async def main() -> None:
        first, second, wan = await federated()
        await settled()
        mine = await token(first, 'key "a" { policy = "write" }')
        gone = await token(first, 'key "a" { policy = "write" }')
        await settled()
        wan.cut = True
        await put(second, "a", mine.secret_id)
        with pytest.raises(PermissionDeniedError):
            await put(second, "b", mine.secret_id)
        with pytest.raises(AclNotFoundError):
            await put(second, "a", "unknown")
        wan.cut = False
        deleted = ACLTokenDeleteRequest(token_id=gone.accessor_id, token=ROOT)
        await second.ask("ACL.TokenDelete", deleted)
        await settled()
        with pytest.raises(AclNotFoundError):
            await put(second, "a", gone.secret_id)
        second.server.stop()

    run(main)


def test_local_tokens_stay_where_they_were_made() -> None:
    async def main() -> None:
        first, second, wan = await federated()
        await settled()
        mine = await token(first, 'key "a" { policy = "write" }')
        theirs = await token(first, 'key "a" { policy = "write" }', local=True)
        await settled()
        with pytest.raises(AclNotFoundError):
            await put(second, "a", theirs.secret_id)
        wan.cut = True
        given = ACLToken(policies=mine.policies, local=True)
        request = ACLTokenSetRequest(acl_token=given, create=True, token=ROOT)
        local: ACLToken = (await second.ask("ACL.TokenSet", request)).value
        await put(second, "a", local.secret_id)
        with pytest.raises(ConsulError, match="cut off"):
            await second.ask("ACL.TokenSet", ACLTokenSetRequest(token=ROOT))
        wan.cut = False
        with pytest.raises(AclNotFoundError):
            await put(first, "a", local.secret_id)
        method = ACLAuthMethod(name="m", type="jwt", token_locality="global")
        with pytest.raises(ConsulError, match='only in the primary datacenter "dc1"'):
            await second.ask(
                "ACL.AuthMethodSet",
                ACLAuthMethodSetRequest(auth_method=method, token=ROOT),
            )
        # A change in the primary takes none of them away.
        await token(first, 'key "b" { policy = "write" }')
        await settled()
        await put(second, "a", local.secret_id)
        other = ACLTokenGetRequest(token_id=local.accessor_id, token=ROOT)
        assert (await first.ask("ACL.TokenRead", other)).value.token is None
        deleted = ACLTokenDeleteRequest(token_id=local.accessor_id, token=ROOT)
        await second.ask("ACL.TokenDelete", deleted)
        with pytest.raises(AclNotFoundError):
            await put(second, "a", local.secret_id)
        second.server.stop()

    run(main)


def test_a_method_deleted_here_takes_no_token_of_one_in_the_primary() -> None:
    async def main() -> None:
        first, second, _ = await federated()
        mine = await token(first, 'key "a" { policy = "write" }')
        by_login = replace(mine, auth_method="m")
        first.log.propose(encode_plain(17, {"Tokens": [to_plain(by_login)]}))
        await settled()
        await put(second, "a", mine.secret_id)
        deleted = ACLAuthMethodDeleteRequest(auth_method_name="m", token=ROOT)
        with pytest.raises(ConsulError, match="auth method does not exist"):
            await second.ask("ACL.AuthMethodDelete", deleted)
        await put(second, "a", mine.secret_id)
        second.server.stop()

    run(main)


def test_without_copies_of_tokens_there_are_no_local_ones() -> None:
    async def main() -> None:
        first, second, _ = await federated(copies_tokens=False)
        await settled()
        mine = await token(first, 'key "a" { policy = "write" }')
        await put(second, "a", mine.secret_id)
        local = ACLTokenSetRequest(acl_token=ACLToken(local=True), token=ROOT)
        method = ACLAuthMethodSetRequest(
            auth_method=ACLAuthMethod(name="m", type="jwt"), token=ROOT
        )
        for name, request in (("ACL.TokenSet", local), ("ACL.AuthMethodSet", method)):
            with pytest.raises(ConsulError, match="Local tokens are disabled"):
                await second.ask(name, request)
        answer = await second.ask("ACL.ReplicationStatus", DCSpecificRequest())
        assert answer.value.replication_type == "policies"
        assert answer.value.replicated_index > 0
        second.server.stop()

    run(main)


def test_a_token_with_too_few_rights_is_named() -> None:
    async def main() -> None:
        first, second, _ = await federated()
        await settled()
        reader = await token(first, 'acl = "read"')
        second.server.replication.use_token(reader.secret_id)
        await token(first, 'key "a" { policy = "write" }')
        await settled()
        answer = await second.ask("ACL.ReplicationStatus", DCSpecificRequest())
        assert 'the replication token needs acl = "write"' in (
            answer.value.last_error_message
        )
        policy = ACLPolicyGetRequest(policy_name="global-management", token=ROOT)
        assert (await second.ask("ACL.PolicyRead", policy)).value is not None
        second.server.stop()

    run(main)


def test_entries_that_a_token_may_not_read_stay() -> None:
    async def main() -> None:
        first, second, _ = await federated()

        async def write(name: str, op: str = "upsert") -> None:
            entry = ConfigEntry(kind="service-defaults", name=name)
            request = ConfigEntryRequest(op=op, entry=entry, token=ROOT)
            method = "Delete" if op == "delete" else "Apply"
            await first.ask(f"ConfigEntry.{method}", request)

        async def names() -> list[str]:
            await settled()
            rows = (await second.ask("ConfigEntry.List", query)).value
            return [row.record.name for row in rows]

        query = ConfigEntryQuery(token=ROOT)
        for name in ("api", "shop", "web"):
            await write(name)
        assert await names() == ["api", "shop", "web"]
        rules = 'acl = "write" service "web" { policy = "read" }'
        rules += ' service "new" { policy = "read" }'
        narrow = await token(first, rules)
        second.server.replication.use_token(narrow.secret_id)
        await settled()
        await write("web", "delete")
        await write("new")
        second.server.replication.retry_now()
        assert await names() == ["api", "new", "shop"]
        copies = second.server.replication.progress
        assert copies["config entries"].error == (
            'the replication token may not read service-defaults "api" and 1 more; '
            "keeping the last replicated version"
        )
        second.server.replication.use_token(ROOT)
        await write("api", "delete")
        assert await names() == ["new", "shop"]
        assert copies["config entries"].up_to_date
        second.server.stop()

    run(main)


def test_a_server_alone_answers_by_the_default_policy() -> None:
    async def main() -> None:
        asked = AclCacheSettings(default_allow=False, token_ttl_s=0)
        options = AclOptions(
            enabled=True, default_allow=False, replicates_tokens=True, cache=asked
        )
        alone = Cluster(datacenter="dc2", primary_datacenter="dc1", acl=options)
        leader = await alone.ask("Status.Leader", EmptyRequest(token=ROOT))
        assert leader.value == "127.0.0.1:8300"
        with pytest.raises(PermissionDeniedError):
            await put(alone, "a", ROOT)
        first = await founded()
        Wan(first, alone)
        resolver = alone.server.resolver
        assert isinstance(resolver, SecondaryAclResolver)
        resolver.expire_all()
        await put(alone, "a", ROOT)

    run(main)
