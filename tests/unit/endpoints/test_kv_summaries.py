"""The outline of key names agrees with the whole listing, for any token."""

from collections import Counter
from random import Random

import pytest
from scale import scaled

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.endpoints.kv.summaries import read_outline
from pyconsul.lib.timeslice import LazyValue, run_to_end
from pyconsul.state import commands
from pyconsul.state.key_outline import MAX_DEPTH, MAX_SIBLINGS, outline
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.state.store import StateStore
from pyconsul.types.kv.outline import Entry, OutlineQuery, TreeRow
from pyconsul.types.messages import KVSRequest
from pyconsul.types.records import DirEntry

PARTS = ["a", "a0", "b", "", "é", "\udcff", ".pyconsul"]


def tree(keys, folder):
    return run_to_end(outline(keys, OutlineQuery(folder=folder))).tree


def children(keys, folder):
    cut = ("".join(key[len(folder) :].partition("/")[:2]) for key in keys)
    return [
        Entry(folder + name, count if name.endswith("/") else 0)
        for name, count in Counter(cut).items()
    ]


@pytest.mark.parametrize("seed", range(scaled(60, 2000)))
def test_an_outline_has_the_readable_keys_of_its_page(seed):
    random = Random(seed)

    def path(parts=PARTS):
        return "/".join(random.choices(parts, k=random.randint(1, 3)))

    keys = {path() for _ in range(60)} - {""}
    keys |= {f"a/{number}" for number in range(random.choice([0, 600]))}
    state = StateStore()
    for index, key in enumerate(keys, 1):
        request = KVSRequest(op="set", dir_ent=DirEntry(key=key))
        state.apply(index, commands.encode_kvs(request))
    rules = "\n".join(
        f'{random.choice(["key", "key_prefix"])} "{name}" '
        f'{{ policy = "{random.choice(["read", "deny"])}" }}'
        for name in sorted({path(PARTS[:5]) for _ in range(6)})
    )
    authz = Authorizer(parse(rules), default_allow=bool(seed % 2))
    visible = [k for k in keys if authz.key_read(k) and not k.startswith(".pyconsul/")]
    visible.sort(key=to_byte_key)
    for folder in "", "a/", "a/b/", "é/", "\udcff/", "/", "none/":
        below = [key for key in visible if key.startswith(folder)]
        for deep_up_to, expected in (
            (-1, children(below, folder)),
            (999, [*map(Entry, below)]),
        ):
            page = random.randint(1, 3)
            query = OutlineQuery(
                folder=folder, page_size=4, page=page, deep_up_to=deep_up_to
            )
            found = read_outline(state, authz, "", query).value
            found = run_to_end(found.work) if isinstance(found, LazyValue) else found
            first = min(page - 1, max(len(expected) - 1, 0) // 4) * 4
            assert found.entries == expected[first : first + 4]
            assert (found.key_count, found.entry_count) == (len(below), len(expected))
            assert found.after == (below[first - 1] if first and deep_up_to > 0 else "")
            for row in found.tree:
                assert row.count == sum(key.startswith(row.key) for key in visible)


def test_the_tree_is_expanded_down_to_the_prefix():
    assert tree(["a/b/c", "a/d/e", "a/f", "g/h"], "a/b/") == [
        TreeRow("a/", 0, 3),
        TreeRow("a/b/", 1, 1),
        TreeRow("a/d/", 1, 1),
        TreeRow("g/", 0, 1),
    ]
    assert [row.key for row in tree(["a/x", "b/x"], "new/")] == ["a/", "b/", "new/"]
    assert len(tree([], "/" * 10_000)) == MAX_DEPTH


def test_the_tree_shows_some_prefixes_and_always_the_open_one():
    shown = tree([f"{n:03}/x" for n in range(100)], "070/")
    assert len(shown) == MAX_SIBLINGS + 1
    assert shown[-2].key == "070/"
    assert shown[-1].more == 100 - MAX_SIBLINGS
