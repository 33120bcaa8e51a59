"""A server calls a token unknown only if the leader or its own current state does."""

import asyncio

import jumping_time
import pytest
from acl_clusters import ROOT, founded
from endpoints_fakes import run

from pyconsul.calls.acl_cache import AclCacheSettings, CachingAclResolver
from pyconsul.endpoints.acl.leader_lookup import LeaderTokenLookup
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.endpoints.acl.secondary import SecondaryAclResolver
from pyconsul.state.store import StateStore
from pyconsul.types.acl import ACLToken, TokenResponse
from pyconsul.types.errors import AclNotFoundError, NoLeaderError
from pyconsul.types.messages import Reply


@pytest.mark.parametrize(
    ("leader", "has_caught_up", "error"),
    [
        ("has it", False, NoLeaderError),
        ("has it", True, NoLeaderError),
        ("silent", False, NoLeaderError),
        ("unknown", False, NoLeaderError),
        ("lacks it", False, AclNotFoundError),
        ("denies it", False, AclNotFoundError),
        ("silent", True, AclNotFoundError),
        ("unknown", True, AclNotFoundError),
    ],
)
def test_the_error_for_a_token_that_is_not_stored(leader, has_caught_up, error):
    def ask_leader(method, args):
        reply = asyncio.Future()
        if leader == "denies it":
            reply.set_exception(AclNotFoundError())
        elif leader != "silent":
            token = ACLToken() if leader == "has it" else None
            reply.set_result(Reply(TokenResponse(token=token)))
        return None if leader == "unknown" else reply

    async def main():
        state = StateStore()
        resolver = TokenResolver(state, "dc1", default_allow=False)
        lookup = LeaderTokenLookup(state, resolver, ask_leader, lambda: has_caught_up)
        pending = lookup.find("secret")
        return await pending if pending else resolver.resolve("secret")

    with pytest.raises(error):
        jumping_time.run(main)


@pytest.mark.parametrize(
    ("has_caught_up", "error"), [(False, NoLeaderError), (True, AclNotFoundError)]
)
def test_the_error_in_a_secondary_that_has_other_tokens(has_caught_up, error):
    async def main():
        server = (await founded()).server
        own = TokenResolver(server.state, "dc2", default_allow=False)
        settings = AclCacheSettings(default_allow=False)
        remote = CachingAclResolver(server, "dc2", settings, "dc1")
        both = SecondaryAclResolver(server.state, own, remote, lambda: has_caught_up)
        assert both.prepare(ROOT) is both.prepare("") is None
        with pytest.raises(error):
            both.prepare("secret") or both.resolve("secret")

    run(main)
