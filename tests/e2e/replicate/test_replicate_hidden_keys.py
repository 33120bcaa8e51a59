"""The search for hidden keys gets the same answers from pyconsul and from Consul."""

import asyncio

import pytest
from acl_agent import KINDS, AclAgent
from typed_docs import ROOT

from pyconsul_client.options import resolve
from pyconsul_replicate.agent_client import Agent
from pyconsul_replicate.hidden_keys import HiddenKeys
from pyconsul_replicate.store import Store

PAGE = ROOT / "docs/how-to/tools/kv-sync.md"
NAMES = "secret/a/b", "secrets", "other/a", "sub/a", "sub/b", ".a", ".b", "se%20a", "é"


# The older Consul does not report filtering.
@pytest.fixture(scope="module", params=[KINDS[0], KINDS[-1]])
def cluster(request, tmp_path_factory):
    with AclAgent(request.param, tmp_path_factory.mktemp("agent"), PAGE) as cluster:
        for name in NAMES:
            assert cluster.call("PUT", f"kv/app/{name}", b"1")
        yield cluster


def has_problem(cluster, token, excluded):
    async def main():
        agent = Agent(resolve({}, address=cluster.address, token=token))
        try:
            store = Store(agent)
            hidden = HiddenKeys(store, "app/", excluded)
            return bool(await hidden.problem(await store.entries("app/")))
        finally:
            await agent.aclose()

    return asyncio.run(main())


@pytest.mark.parametrize("other", ["", "secrets", "other/", "sub/b", ".a"])
def test_only_a_hidden_key_outside_the_excludes_is_a_problem(cluster, other):
    rules = 'key_prefix "app/" { policy = "read" }\n'
    for name in filter(None, ("secret/", other)):
        rules += f'key_prefix "app/{name}" {{ policy = "deny" }}\n'
    token = cluster.new_token(rules)
    assert has_problem(cluster, token, [])
    assert has_problem(cluster, token, ["app/secret/"]) == bool(other)
    assert not has_problem(cluster, token, ["app/secret/", f"app/{other or '.'}"])


def test_a_source_without_a_token_is_not_taken_for_empty(cluster):
    assert has_problem(cluster, "", [])
