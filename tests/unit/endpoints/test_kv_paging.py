"""The pages of a listing add up to the listing, and skip what they do not return."""

from random import Random

import pytest

from pyconsul.acl import rules
from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.kv.paging import Page
from pyconsul.lib.timeslice import run_to_end
from pyconsul.state import commands
from pyconsul.state.store import StateStore
from pyconsul.types.kv.pages import cut_page
from pyconsul.types.messages import TxnKVOp, TxnOp, TxnRequest
from pyconsul.types.records import DirEntry


def store_with(keys):
    state = StateStore()
    ops = [TxnOp(kv=TxnKVOp(verb="set", dir_ent=DirEntry(key=key))) for key in keys]
    state.apply(1, commands.encode_txn(TxnRequest(ops=ops)))
    return state


def authorizer(text, default_allow=False):
    return Authorizer(rules.parse(text), default_allow=default_allow)


@pytest.mark.parametrize("seed", range(20))
def test_pages_add_up_to_the_filtered_listing(seed):
    random = Random(seed)

    def name(letters="ab/é"):
        return "".join(random.choices(letters, k=random.randint(1, 4)))

    state = store_with(
        [*(name("ab/é\udcff\udc80.") for _ in range(150)), ".pyconsul/x"]
    )
    text = "".join(
        f'key{random.choice(["", "_prefix"])} "{name()[:3]}" '
        f'{{ policy = "{random.choice(["read", "deny"])}" }}\n'
        for _ in range(seed % 10)
    )
    authz = authorizer(text, seed % 3 == 0)
    for prefix in ("", "a", "é"):
        for separator in ("", "/", "ab"):
            # As in Consul, the keys are filtered first, and then truncated.
            keys = state.kv_keys(prefix, "").value
            allowed = [key for key in keys if authz.key_read(key)]
            readable = store_with(allowed).kv_keys(prefix, separator).value
            whole = Page(state, authz, prefix, "", None, separator)
            assert run_to_end(whole.work) == readable
            assert whole.removed_any == (allowed != keys)
            names, after, limit = [], "", random.randint(1, 9)
            while True:
                items = run_to_end(
                    Page(state, authz, prefix, after, limit, separator).work
                )
                # An older server returns everything, with the same result.
                assert cut_page(items, after, limit) == cut_page(readable, after, limit)
                page, after = cut_page(items, after, limit)
                names += page
                if not after:
                    break
            assert names == readable


def test_a_page_checks_few_keys_whatever_the_token_cannot_read():
    state = store_with(f"{folder}/{n:04}" for folder in "abc" for n in range(3000))
    authz = authorizer(
        'key_prefix "c/" { policy = "read" } key "a/2000" { policy = "read" }'
    )
    authz.trace = {}
    rows = Page(state, authz, "", "", 2).read().value
    assert [row.record.key for row in rows] == ["a/2000", "c/0000", "c/0001"]
    assert authz.trace["!key:read"] == ["a/0000", "a/2001"]


def test_a_listing_with_a_separator_checks_few_keys_of_each_prefix():
    state = store_with(f"{folder}/{n:04}" for folder in "abc" for n in range(3000))
    authz = authorizer(
        'key_prefix "b/" { policy = "read" } key_prefix "b/0" { policy = "deny" }'
        'key_prefix "c/" { policy = "deny" } key "c/" { policy = "read" }'
    )
    authz.trace = {}
    assert Page(state, authz, "", "", None, "/").read().value == ["b/"]
    assert sum(map(len, authz.trace.values())) == 4
