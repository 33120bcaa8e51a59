"""Records of network areas: keys that listings hide, with rules of their own."""

from __future__ import annotations

import pytest
from endpoints_fakes import Cluster, run

from pyconsul.endpoints.federation.areas import PREFIX
from pyconsul.types.areas import Area, AreaQuery, AreaRequest
from pyconsul.types.errors import ConsulError, NotFoundError
from pyconsul.types.messages import (
    KeyListRequest,
    KeyRequest,
    TxnKVOp,
    TxnOp,
    TxnRequest,
)
from pyconsul.types.records import DirEntry


async def create(cluster: Cluster, peer: str, **fields: object) -> str:
    area = Area(peer_datacenter=peer, **fields)  # type: ignore[arg-type]
    return (await cluster.ask("Area.Apply", AreaRequest(op="create", area=area))).value


async def areas(cluster: Cluster) -> dict[str, Area]:
    found = (await cluster.ask("Area.List", AreaQuery())).value
    return {area.peer_datacenter: area for area in found}


def test_an_area_is_created_changed_and_deleted():
    async def main() -> None:
        cluster = Cluster()
        area_id = await create(cluster, "dc2", retry_join=["10.0.0.1"])
        await create(cluster, "dc3")
        changed = AreaRequest(op="update", area=Area(id=area_id, use_tls=True))
        assert (await cluster.ask("Area.Apply", changed)).value == area_id
        found = (await areas(cluster))["dc2"]
        assert (found.id, found.retry_join, found.use_tls) == (
            area_id,
            ["10.0.0.1"],
            True,
        )
        one = (await cluster.ask("Area.List", AreaQuery(id=area_id))).value
        assert one == [found]
        gone = AreaRequest(op="delete", area=Area(id=area_id))
        assert (await cluster.ask("Area.Apply", gone)).value == area_id
        assert list(await areas(cluster)) == ["dc3"]
        with pytest.raises(NotFoundError, match=area_id):
            await cluster.ask("Area.Apply", gone)

    run(main)


@pytest.mark.parametrize(
    ("peer", "text"),
    [
        ("", "PeerDatacenter must be set"),
        ("dc1", "Cannot create an area with the local datacenter"),
        ("dc2", 'Area with peer datacenter "dc2" already exists'),
        ("a/b", 'received: "a/b"'),
    ],
)
def test_what_no_area_can_be_made_of(peer: str, text: str):
    async def main() -> None:
        cluster = Cluster()
        await create(cluster, "dc2")
        with pytest.raises(ConsulError, match=text):
            await create(cluster, peer)

    run(main)


def test_listings_of_keys_leave_the_records_out():
    async def main() -> None:
        cluster = Cluster()
        for key in ("!", ".a", "a"):
            await cluster.put(key)
        await create(cluster, "dc2")

        async def listed(prefix: str) -> list[str]:
            rows = (await cluster.ask("KVS.List", KeyRequest(key=prefix))).value
            keys = [row.record.key for row in rows]
            names = await cluster.ask("KVS.ListKeys", KeyListRequest(prefix=prefix))
            assert names.value == keys
            return keys

        assert await listed("") == ["!", ".a", "a"]
        assert await listed(".") == [".a"]
        assert await listed(".pyconsul/") == [PREFIX + "dc2"]

        async def cut(prefix: str, separator: str) -> list[str]:
            args = KeyListRequest(prefix=prefix, seperator=separator)
            return (await cluster.ask("KVS.ListKeys", args)).value

        assert await cut("", "/") == ["!", ".a", "a"]
        assert await cut("", "c") == ["!", ".a", "a"]
        assert await cut("", "|") == ["!", ".a", "a"]
        await cluster.put(".pyc")
        assert await cut("", "c") == ["!", ".a", ".pyc", "a"]
        assert await cut(".pyconsul/", "/") == [PREFIX]

    run(main)


@pytest.mark.parametrize("prefix", ["", ".py"])
def test_deleting_all_keys_leaves_the_areas(prefix: str):
    async def main() -> None:
        cluster = Cluster()
        await cluster.put(".python")
        await create(cluster, "dc2")
        before = (await areas(cluster))["dc2"]
        assert await cluster.put(prefix, op="delete-tree") is True
        assert (await areas(cluster))["dc2"].id == before.id
        assert (await cluster.ask("KVS.List", KeyRequest())).value == []

        ops = [
            TxnOp(kv=TxnKVOp(verb="delete-tree", dir_ent=DirEntry(key=prefix))),
            TxnOp(kv=TxnKVOp(verb="set", dir_ent=DirEntry(key="a"))),
        ]
        done = (await cluster.ask("Txn.Apply", TxnRequest(ops=ops))).value
        assert [result.kv.key for result in done.results] == ["a"]
        assert list(await areas(cluster)) == ["dc2"]
        assert await cluster.put(".pyconsul/", op="delete-tree") is True
        assert await areas(cluster) == {}

    run(main)
