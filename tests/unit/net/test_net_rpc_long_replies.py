"""Long replies are the same bytes, and nobody waits for them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from net_rpc_fakes import FakeCaller

from pyconsul.lib.timeslice import SlicedWork
from pyconsul.net.rpc import large_replies
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.framing import PairReader, encode_pair
from pyconsul.net.rpc.large_replies import decode_large, encode_large, is_large
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.server import RpcServer
from pyconsul.types.messages import KeyListRequest, KeyRequest, Reply, Row
from pyconsul.types.records import DirEntry, HealthCheck, Node

HEADER = {"Error": "", "Seq": 7, "ServiceMethod": "KVS.List"}


def result(work: SlicedWork[Any]) -> Any:
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value


def values(method: str, count: int) -> list[Any]:
    if method == "KVS.ListKeys":
        return [f"key/{number}" for number in range(count)]
    records: dict[str, Callable[[int], Any]] = {
        "KVS.List": lambda n: DirEntry(key=f"k{n}", value=b"v" * n, modify_index=n),
        "Catalog.ListNodes": lambda n: Node(node=f"n{n}", address="10.0.0.1"),
        "Health.NodeChecks": lambda n: HealthCheck(check_id=f"c{n}", node="n"),
    }
    return [Row(records[method](number)) for number in range(count)]


@pytest.mark.parametrize(
    "name", ["KVS.List", "KVS.ListKeys", "Catalog.ListNodes", "Health.NodeChecks"]
)
@given(count=st.integers(1, 450), piece=st.sampled_from([1, 2000, 1 << 20]))
def test_the_bytes_are_those_of_any_reply(name: str, count: int, piece: int) -> None:
    method = METHODS[name]
    args = method.kind()
    reply = Reply(values(name, count), 5, known_leader=False, last_contact_ms=3)
    usual = encode_pair(HEADER, method.reply_to_plain(reply, args))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_replies, "CHUNK_BYTES", piece)
        pieces = result(encode_large(HEADER, method, reply, args))
    assert b"".join(pieces) == usual
    reader = PairReader(1 << 30)
    pair = reader.feed(usual)
    assert pair is not None
    again = result(decode_large(method, pair[1], args))
    assert (again.index, again.known_leader, again.last_contact_ms) == (5, False, 3)
    shown = [row.record if isinstance(row, Row) else row for row in again.value]
    sent = [row.record if isinstance(row, Row) else row for row in reply.value]
    assert shown == sent


def test_what_is_short_or_no_list_is_dealt_with_at_once() -> None:
    method = METHODS["KVS.List"]
    assert not is_large(method, [1] * large_replies.LARGE_REPLY_ITEMS)
    assert is_large(method, [1] * (large_replies.LARGE_REPLY_ITEMS + 1))
    assert not is_large(method, None)
    assert not is_large(METHODS["Status.Peers"], ["a"] * 1000)


def test_a_long_reply_arrives_between_others() -> None:
    class Caller(FakeCaller):
        def call(self, method: str, args: Any) -> Reply:
            keys = values("KVS.ListKeys", 5000)
            if method == "KVS.ListKeys":
                return Reply(keys, 9)
            return Reply(values("KVS.List", 2000 if args.key == "many" else 1), 9)

    async def main() -> None:
        server, pool = RpcServer(Caller()), RpcPool()
        await server.start("127.0.0.1", 0)
        address = f"127.0.0.1:{server.address[1]}"
        try:
            calls = [
                pool.call(address, name, args, timeout_s=30)
                for name, args in (
                    ("KVS.List", KeyRequest(key="many")),
                    ("KVS.ListKeys", KeyListRequest()),
                    ("KVS.List", KeyRequest(key="one")),
                    ("KVS.List", KeyRequest(key="many")),
                )
            ]
            calls[3].cancel()
            replies = await asyncio.gather(*calls[:3])
            assert [len(reply.value) for reply in replies] == [2000, 5000, 1]
            assert replies[0].value[1999].record.key == "k1999"
        finally:
            await pool.close()
            await server.stop()
        assert server.service.running == 0

    asyncio.run(main())
