"""Keys as folders, and changes of many keys that leave no half."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from http_fakes import FakeCaller, make_http_app, opened

from pyconsul.state import commands
from pyconsul.state.store import StateStore
from pyconsul.types.errors import ConsulError, NoLeaderError
from pyconsul.types.messages import TxnRequest
from pyconsul.types.records import DirEntry
from pyconsul.ui.kv.edits import Edit, StaleError, apply_edits, delete_tree
from pyconsul.ui.kv.search import search
from pyconsul.ui.routes import add_routes


def test_a_search_finds_names_and_values_and_ends() -> None:
    entries = [DirEntry(key=f"web/{n}", value=b"Port 80") for n in range(300)]
    entries.append(DirEntry(key="db/PORT"))
    assert [one.key for one in search(entries, "db/p", 0).entries] == ["db/PORT"]
    found = search(entries, "port", 0)
    assert found.entries[0].key == "db/PORT"
    assert (len(found.entries), found.is_full) == (100, True)
    assert not search(entries, "web", len("web/")).entries


class Cluster:
    """Applies transactions as the servers do; fails from the ``n``th on."""

    def __init__(self, fails_at: int = 99, returns_at: int = 99) -> None:
        self.state = StateStore()
        self.options = SimpleNamespace(txn_max_req_len=500_000)
        self.index = 0
        self.fails = range(fails_at, returns_at)

    async def write(self, method: str, ops: Any) -> Any:
        assert method == "Txn.Apply"
        self.index += 1
        if self.index in self.fails:
            raise NoLeaderError
        command = commands.encode_txn(TxnRequest(ops=ops))
        return self.state.apply(self.index, command)

    def keys(self) -> list[str]:
        return list(self.state.kv_keys("", "").value)


def write(cluster: Any, *keys: str) -> Any:
    edits = [Edit(key, None, DirEntry(key=key, value=b"1", flags=7)) for key in keys]
    return asyncio.run(apply_edits(cluster, edits))


def entry(cluster: Any, key: str) -> DirEntry:
    return cluster.state.kv_get(key).value.record


KEYS = [f"a/{n:03}" for n in range(300)]


def test_many_keys_go_and_come_back_as_they_were() -> None:
    cluster: Any = Cluster()
    back = write(cluster, *KEYS)
    assert cluster.keys() == KEYS
    assert cluster.index == 3
    asyncio.run(apply_edits(cluster, back))
    assert cluster.keys() == []
    write(cluster, *KEYS)
    again = [Edit(key, None, entry(cluster, key)) for key in KEYS]
    assert asyncio.run(delete_tree(cluster, "a/", again)) == again
    assert (cluster.keys(), cluster.index) == ([], 10)
    asyncio.run(apply_edits(cluster, again))
    assert entry(cluster, "a/299").flags == 7


def test_what_somebody_else_wrote_stays_and_nothing_is_half_done() -> None:
    cluster: Any = Cluster()
    write(cluster, "a/299")
    with pytest.raises(StaleError, match="a/299"):
        write(cluster, *KEYS)
    assert cluster.keys() == ["a/299"]


def test_a_step_that_fails_takes_the_others_back_or_says_how_far_it_came() -> None:
    cluster: Any = Cluster(3, 4)
    with pytest.raises(NoLeaderError):
        write(cluster, *KEYS)
    assert cluster.keys() == []
    cluster = Cluster(3, 99)
    with pytest.raises(ConsulError, match=r"^Only 256 of 300 changes were applied"):
        write(cluster, *KEYS)


def test_a_text_outlives_servers_that_are_away() -> None:
    caller = FakeCaller()
    caller.answers |= {"Internal.Changes": None, "KVS.Get": NoLeaderError()}
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")
    fields = b"form=f&index=7&base=&do=save&value=my+work"
    headers = {
        b"cookie": b"consul-ui-form=f",
        b"content-type": b"application/x-www-form-urlencoded",
    }

    async def save() -> Any:
        line = "POST /ui/dc1/kv/a/edit?do=edit"
        return await app.handle(opened(app, line, fields, headers))  # type: ignore[misc]

    page = asyncio.run(save())
    assert page.status == 500
    assert b"No cluster leader" in page.body
    assert b"\nmy work</textarea>" in page.body
    assert b'name="index" value="7"' in page.body
