"""Tokens and what they may do, through a server's endpoints."""

from __future__ import annotations

import asyncio
import time
import uuid
from typing import Any

import pytest
from acl_clusters import ROOT, founded, put, token
from endpoints_fakes import Cluster, run, settle, waits
from routing_fakes import FakePool

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.cache import Version
from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.acl.common import propose
from pyconsul.endpoints.acl.legacy import assign_accessors
from pyconsul.endpoints.acl.resolver import SERVER_TOKEN_KEY, TokenResolver
from pyconsul.endpoints.context import AclOptions, InitialToken
from pyconsul.state.commands import encode_plain
from pyconsul.state.tables.declared import SYSTEM_METADATA, TOKENS
from pyconsul.types.acl import (
    ACL,
    ACLAuthorizationRequest,
    ACLExplainRequest,
    ACLExplanation,
    ACLRequest,
    ACLRole,
    ACLRoleSetRequest,
    ACLServiceIdentity,
    ACLSpecificRequest,
    ACLToken,
    ACLTokenDeleteRequest,
    ACLTokenGetRequest,
    ACLTokenRoleLink,
    ACLTokenSetRequest,
    TokenResponse,
)
from pyconsul.types.errors import AclNotFoundError, ConsulError, PermissionDeniedError
from pyconsul.types.messages import KeyRequest, Reply


def test_rules_decide_and_changes_count_at_once() -> None:
    async def main() -> None:
        cluster = await founded()
        mine = await token(cluster, 'key_prefix "a/" { policy = "write" }')
        await put(cluster, "a/b", mine.secret_id)
        for key, op in (("b", "set"), ("a", "delete-tree")):
            with pytest.raises(PermissionDeniedError):
                await put(cluster, key, mine.secret_id, op)
        with pytest.raises(AclNotFoundError):
            await put(cluster, "a/b", "unknown")
        gone = ACLTokenDeleteRequest(token_id=mine.accessor_id, token=ROOT)
        await cluster.ask("ACL.TokenDelete", gone)
        with pytest.raises(AclNotFoundError):
            await put(cluster, "a/b", mine.secret_id)

    run(main)


def test_a_token_of_this_agent_that_is_stored_has_the_rights_stored() -> None:
    """As when one secret is the first token and that for emergencies."""

    async def main() -> None:
        cluster = await founded()
        resolver = TokenResolver(cluster.state, "dc1", default_allow=False)
        resolver.local_tokens = dict.fromkeys(
            (ROOT, "own"), Authorizer((), default_allow=False)
        )
        assert resolver.resolve(ROOT).operator_write()
        assert not resolver.resolve("own").operator_write()
        version = Version(resolver.cells("own"))
        resolver.local_tokens = {}
        assert version.fired
        with pytest.raises(AclNotFoundError):
            resolver.resolve("own")

    run(main)


def test_the_log_names_the_right_that_is_missing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        cluster = await founded()
        mine = await token(
            cluster,
            'key_prefix "a/" { policy = "write" } key "a/b c" { policy = "read" }',
        )
        for key, op in (("b", "set"), ("a/", "delete-tree"), ("b", "set")):
            with pytest.raises(PermissionDeniedError):
                await put(cluster, key, mine.secret_id, op)
        head = "permission denied: method=KVS.Apply missing=key:write:"
        why = f" accessorID={mine.accessor_id}; for details, run with the same token: "
        assert caplog.messages == [
            f"{head}b{why}pyconsul acl explain key:write:b",
            f"{head}a/b c{why}pyconsul acl explain 'key:write:a/b c'",
        ]
        with pytest.raises(PermissionDeniedError):
            await put(cluster, "b" * 100_000, mine.secret_id, "set")
        assert caplog.messages[2].endswith(f" key:write:{'b' * 8182}...{'b' * 8192}")

    run(main)


def test_a_follower_hears_of_a_token_made_a_moment_ago() -> None:
    async def main() -> None:
        cluster = await founded()
        cluster.server.forwarder = pool = FakePool()
        cluster.log.lead(False)
        cluster.log.leader_address = "10.0.0.1:8300"
        late = str(uuid.uuid4())
        args = KeyRequest(key="a", token=late, allow_stale=True)
        first, second = (waits(cluster.call("KVS.Get", args)) for _ in range(2))
        (asked,) = pool.asked
        assert (asked.method, asked.args.token_id) == ("ACL.TokenRead", late)
        made = ACLToken(accessor_id="x", secret_id=late)
        asked.answer(TokenResponse(token=made))
        await settle()
        assert not first.done(), "the log has to come here first"
        cluster.log.is_leader = True
        propose(cluster.server, TOKENS, made)
        cluster.log.is_leader = False
        for reply in (first, second):
            with pytest.raises(PermissionDeniedError, match="Permission denied"):
                await reply
        # One that the leader does not know, either.
        args = KeyRequest(key="a", token=str(uuid.uuid4()), allow_stale=True)
        reply = waits(cluster.call("KVS.Get", args))
        pool.asked[-1].answer(TokenResponse())
        with pytest.raises(AclNotFoundError):
            await reply

    run(main)


def test_first_tokens_are_made_once() -> None:
    first = InitialToken("agents", ROOT[:-1] + "2", 'key "a" { policy = "write" }')

    async def main() -> None:
        cluster = await founded(initial_tokens=[first])
        await put(cluster, "a", first.secret)
        args = ACLTokenGetRequest(token_id=first.secret, token_id_type="secret")
        found = (await cluster.ask("ACL.TokenRead", args)).value.token
        gone = ACLTokenDeleteRequest(token_id=found.accessor_id, token=ROOT)
        await cluster.ask("ACL.TokenDelete", gone)
        AclInitializer(cluster.server).start()
        await settle()
        with pytest.raises(AclNotFoundError):
            await put(cluster, "a", first.secret)

    run(main)


def test_a_token_ends_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        cluster = await founded()
        rules = 'key "a" { policy = "write" }'
        mine = await token(cluster, rules, expiration_ttl=60 * 10**9)
        await put(cluster, "a", mine.secret_id)
        now = time.time()
        monkeypatch.setattr(time, "time", lambda: now + 61)
        monkeypatch.setattr(time, "time_ns", lambda: int((now + 61) * 1e9))
        cluster.server.resolver._now = time.time  # type: ignore[attr-defined]
        with pytest.raises(AclNotFoundError):
            await put(cluster, "a", mine.secret_id)
        asked = ACLTokenGetRequest(token_id=mine.accessor_id, token=ROOT)
        assert (await cluster.ask("ACL.TokenRead", asked)).value.token is None

    run(main)


def test_secrets_are_for_who_may_change_tokens() -> None:
    async def main() -> None:
        cluster = await founded()
        reader = await token(cluster, 'acl = "read"')
        asked = ACLTokenGetRequest(token_id=reader.accessor_id, token=reader.secret_id)
        answer = (await cluster.ask("ACL.TokenRead", asked)).value
        assert (answer.token.secret_id, answer.redacted) == ("<hidden>", True)
        request = ACLTokenSetRequest(create=True, token=reader.secret_id)
        with pytest.raises(PermissionDeniedError):
            await cluster.ask("ACL.TokenSet", request)

    run(main)


def test_secondary_datacenters_ask_the_primary() -> None:
    async def main() -> None:
        primary = await founded()
        mine = await token(primary, 'key "a" { policy = "write" }')
        acl = AclOptions(enabled=True, default_allow=False)
        other = Cluster(datacenter="dc2", primary_datacenter="dc1", acl=acl)
        other.server.wan = primary.server
        await put(other, "a", mine.secret_id)
        with pytest.raises(PermissionDeniedError):
            await put(other, "b", mine.secret_id)
        with pytest.raises(AclNotFoundError):
            await put(other, "a", "unknown")

        class Gone:
            def call(self, method: str, args: Any) -> asyncio.Future[Reply]:
                raise ConsulError("cut off")

        other.server.wan = Gone()
        await put(other, "a", mine.secret_id)
        with pytest.raises(PermissionDeniedError):
            await put(other, "a", "another")

    run(main)


def test_what_decided_is_named() -> None:
    async def main() -> None:
        cluster = await founded()

        async def why(right: str, secret: str) -> ACLExplanation:
            resource, access, name = right.split(":")
            asked = ACLAuthorizationRequest(
                resource=resource, access=access, segment=name
            )
            args = ACLExplainRequest(question=asked, token=secret)
            return (await cluster.ask("ACL.Explain", args)).value

        role = ACLRole(
            name="r", service_identities=[ACLServiceIdentity(service_name="web")]
        )
        args = ACLRoleSetRequest(role=role, token=ROOT)
        made: ACLRole = (await cluster.ask("ACL.RoleSet", args)).value
        rules = 'key_prefix "a/" { policy = "read" } key "b" { policy = "deny" }'
        mine = await token(cluster, rules, roles=[ACLTokenRoleLink(id=made.id)])
        policy = f'policy "{(mine.policies or [])[0].name}"'
        assert await why("key:write:a/x", mine.secret_id) == ACLExplanation(
            rule='key_prefix "a/" { policy = "read" }',
            decided_by=[policy],
            needs='key "a/x" { policy = "write" }',
        )
        assert await why("key:read:b", mine.secret_id) == ACLExplanation(
            rule='key "b" { policy = "deny" }',
            decided_by=[policy],
            needs='key "b" { policy = "read" }',
            replaces=True,
        )
        assert await why("service:write:web", mine.secret_id) == ACLExplanation(
            allow=True,
            rule='service "web" { policy = "write" }',
            decided_by=['service identity "web" of role "r"'],
        )
        assert await why("operator:read:", mine.secret_id) == ACLExplanation(
            decided_by=[], needs='operator = "read"'
        )
        everything = await why("key:write:a", ROOT)
        assert everything.allow
        assert everything.decided_by == ['policy "global-management"']
        with pytest.raises(ConsulError, match="Invalid ACL resource"):
            await why("keys:read:b", ROOT)

    run(main)


def test_tokens_with_rules_of_their_own() -> None:
    async def main() -> None:
        cluster = await founded()

        async def apply(op: str = "set", **fields: Any) -> str:
            acl = ACL(**{"type": "client"} | fields)
            args = ACLRequest(op=op, acl=acl, token=ROOT)
            return (await cluster.ask("ACL.Apply", args)).value

        async def info(secret: str) -> list[ACL]:
            return (await cluster.ask("ACL.Get", ACLSpecificRequest(acl=secret))).value

        secret = await apply(rules='key "a" { policy = "write" }')
        await put(cluster, "ab", secret)
        with pytest.raises(PermissionDeniedError):
            await put(cluster, "b", secret)
        await apply(id=secret, rules='key "b" { policy = "write" }')
        await put(cluster, "b", secret)
        # A token of today has this form only if it may do everything.
        assert [one.type for one in await info(ROOT)] == ["management"]
        today = await token(cluster, 'key "a" { policy = "write" }')
        assert await info(today.secret_id) == []
        for fields, error in (
            ({"type": "x"}, "Invalid ACL Type"),
            ({"rules": 'key "a" {'}, "ACL rule compilation failed"),
            ({"id": today.secret_id}, "to modify a non-legacy token"),
            # Its record would take the place of the other.
            ({"id": today.accessor_id}, "AccessorID of another token"),
            ({"op": "x"}, 'use "set" or "delete"'),
            ({"op": "delete", "id": "anonymous"}, "Cannot delete anonymous token"),
        ):
            with pytest.raises(ConsulError, match=error):
                await apply(**fields)
        boss = await apply(type="management")
        deleted = await apply()
        assign_accessors(cluster.server)
        args = ACLRequest(op="delete", acl=ACL(id=deleted), token=ROOT)
        await cluster.ask("ACL.Apply", args)
        await settle()
        found: dict[str, ACLToken] = {}
        for one in (secret, boss):
            query = ACLTokenGetRequest(token_id=one, token_id_type="secret", token=one)
            found[one] = (await cluster.ask("ACL.TokenRead", query)).value.token
            assert found[one].accessor_id
            assert found[one].create_index < found[one].modify_index
        assert found[secret].rules == 'key "b" { policy = "write" }'
        await put(cluster, "b", secret)
        await put(cluster, "c", boss)
        assert [one.id for one in await info(secret)] == [secret]
        assert await info(deleted) == []
        await apply("delete", id=secret)
        with pytest.raises(AclNotFoundError):
            await put(cluster, "b", secret)

    run(main)


def test_consuls_server_token_is_valid_until_the_next_leader_starts(caplog) -> None:
    async def main() -> None:
        caplog.set_level("DEBUG")
        cluster = await founded()
        metadata = cluster.state.table(SYSTEM_METADATA)
        assert metadata.find(SERVER_TOKEN_KEY) is None
        body = {"Op": "upsert", "Entry": {"Key": SERVER_TOKEN_KEY, "Value": "first"}}
        await cluster.log.propose(encode_plain(SYSTEM_METADATA.number, body))
        assert cluster.server.resolver.resolve("first").acl_write()
        await put(cluster, "a", "first")
        AclInitializer(cluster.server).start()
        await settle()
        with pytest.raises(AclNotFoundError):
            await put(cluster, "a", "first")
        second = metadata.find(SERVER_TOKEN_KEY)["Value"]
        await put(cluster, "a", second)
        assert second not in caplog.text

    run(main)
