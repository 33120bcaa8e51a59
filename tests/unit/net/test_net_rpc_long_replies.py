"""Lists in RPC replies are encoded and decoded in pieces, and the pieces are reused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from net_rpc_fakes import FakeCaller
from slice_clock import limit_slices

from pyconsul.calls.cache import Signal
from pyconsul.net.rpc import reply_decoder, reply_encoder
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.reply_decoder import ReplyDecoder
from pyconsul.net.rpc.reply_encoder import ReplyEncoder
from pyconsul.net.rpc.server import RpcServer
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gomsgpack import pack
from pyconsul.types.internal import NodeInfo, ServiceDump
from pyconsul.types.messages import (
    DCSpecificRequest,
    KeyListRequest,
    KeyRequest,
    Reply,
    Row,
)
from pyconsul.types.records import (
    CheckServiceNode,
    DirEntry,
    HealthCheck,
    Node,
    NodeService,
)
from pyconsul_support.limits import Limit

HEALTH = METHODS["Health.ServiceNodes"]


def instance(number: int, status: str = "passing") -> Row:
    service = NodeService(id=f"web-{number}", service="web")
    return Row(CheckServiceNode(service=service, checks=[HealthCheck(status=status)]))


def encode(method: Any, reply: Reply) -> bytes:
    body = ReplyEncoder().encode(method, reply, method.kind())
    return body if isinstance(body, bytes) else b"".join(body)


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
@pytest.mark.parametrize("count", [0, 1, 15, 16, 32, 33, 64, 501])
def test_the_pieces_equal_the_whole_encoding(
    name: str, count: int, monkeypatch
) -> None:
    monkeypatch.setattr(reply_encoder, "CHUNK_BYTES", 2000)
    monkeypatch.setattr(reply_decoder, "SMALL_BODY_BYTES", 1000)
    method = METHODS[name]
    args = method.kind()
    reply = Reply(values(name, count), 5, known_leader=False, last_contact_ms=3)
    body = encode(method, reply)
    assert body == pack(method.reply_to_plain(reply, args))
    again = ReplyDecoder().decode(method, memoryview(body), args)
    assert (again.index, again.known_leader, again.last_contact_ms) == (5, False, 3)
    shown = [row.record if isinstance(row, Row) else row for row in again.value]
    sent = [row.record if isinstance(row, Row) else row for row in reply.value]
    assert shown == sent


def test_a_name_that_looks_like_the_list_field_stays_a_name() -> None:
    method, decoder = METHODS["Internal.ServiceDump"], ReplyDecoder()
    rows = [instance(1)]
    for name in ("\udca5Nodes\udcc0", "other"):
        dump = ServiceDump(rows, [GatewayService(gateway="g", service=name)])
        found = decoder.decode(method, encode(method, Reply(dump)), method.kind())
        assert found.value.gateways == dump.gateways
        assert found.value.rows[0].record == rows[0].record
        assert found.encoded is None
        found.encoded = "the body with the old gateway"


def test_unchanged_rows_and_lists_are_reused_but_metadata_is_current() -> None:
    decoder = ReplyDecoder()

    def receive(status: str, index: int, **args: Any) -> Reply:
        sent = Reply([instance(1), instance(2, status)], index, last_contact_ms=index)
        return decoder.decode(HEALTH, encode(HEALTH, sent), HEALTH.kind(**args))

    first = receive("critical", 1)
    first.encoded = "body"
    same = receive("critical", 2, allow_stale=True)
    assert (same.index, same.last_contact_ms, same.consistency) == (2, 2, "stale")
    assert (same.value, same.encoded) == (first.value, "body")
    passing = receive("critical", 2, passing_only=True)
    assert (passing.value, passing.encoded) == (first.value[:1], None)
    changed = receive("warning", 3)
    assert changed.encoded is None
    assert changed.value[0] is first.value[0]
    assert changed.value[1].record.checks[0].status == "warning"
    assert first.value[1].record.checks[0].status == "critical"


def test_an_identical_body_is_decoded_once_per_filter_and_mode() -> None:
    decoder = ReplyDecoder()
    body = encode(HEALTH, Reply([instance(1), instance(2, "critical")], 4))
    first = decoder.decode(HEALTH, body, HEALTH.kind(token="a"))
    assert decoder.decode(HEALTH, body, HEALTH.kind(token="b")) is first
    assert len(decoder.decode(HEALTH, body, HEALTH.kind(passing_only=True)).value) == 1
    consistent = decoder.decode(HEALTH, body, HEALTH.kind(require_consistent=True))
    assert (first.consistency, consistent.consistency) == ("leader", "consistent")


def test_decoded_rows_are_limited_in_size_and_time(monkeypatch) -> None:
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(reply_decoder, "DECODED_BYTES", Limit(50_000, "test"))
    decoder = ReplyDecoder()

    def receive(number: int) -> Row:
        body = encode(HEALTH, Reply([instance(number)]))
        return decoder.decode(HEALTH, body, HEALTH.kind()).value[0]

    used, unused = receive(0), receive(1)
    for number in range(2, 30):
        receive(number)
        assert receive(0) is used
    assert receive(1) is not unused
    for rotations in (1, 2):
        decoder.tick(rotations * reply_decoder.ROTATION_S)
    assert receive(0) is not used


@pytest.mark.parametrize(
    ("plain", "message"),
    [
        ({"Nodes": [{"Service": {"ID": []}}]}, r"NodeService\.ID"),
        ({"Nodes": [7]}, "Nodes: int for map"),
        ({"Nodes": "x"}, "Nodes: str for list"),
        ({"Nodes": [], "Index": -1}, "Index"),
        ([], "reply: list for map"),
    ],
)
def test_a_malformed_list_is_reported(plain: Any, message: str) -> None:
    with pytest.raises(BadRequestError, match=message):
        ReplyDecoder().decode(HEALTH, pack(plain), HEALTH.kind())


def test_equal_lists_share_one_encoding_until_their_data_changes(monkeypatch) -> None:
    limit_slices(monkeypatch)
    rows = [instance(number) for number in range(100)]
    encoder, changed = ReplyEncoder(), Signal()

    def start(rows: list[Row], index: int = 1) -> Any:
        return encoder.encode(HEALTH, Reply(rows, index, (changed,)), HEALTH.kind())

    async def main() -> None:
        cancelled, one, two = (start(rows.copy(), index) for index in (1, 2, 3))
        cancelled.cancel()
        one, two = await one, await two
        assert one[1] is two[1] is start(rows)[1]
        assert b"".join(two) == pack(HEALTH.reply_to_plain(Reply(rows, 3), None))
        rows[50] = instance(50, "critical")
        other = await start(rows)
        assert b"critical" in other[1]
        changed.fire()
        assert (await start(rows))[1] is not other[1]

    asyncio.run(main())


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


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_dump_of_a_few_large_nodes_is_sliced(monkeypatch) -> None:
    limit_slices(monkeypatch)
    method, args = METHODS["Internal.NodeDump"], DCSpecificRequest()
    services = [NodeService(id=f"web-{n}", service="web") for n in range(100)]
    reply = Reply([NodeInfo(node=f"n{n}", services=services) for n in range(4)], 7)
    encoding = ReplyEncoder().encode(method, reply, args)
    assert isinstance(encoding, asyncio.Future)
    body = b"".join(await encoding)
    assert body == pack(method.reply_to_plain(reply, args))
    sizes = []

    def read(plain, args):
        sizes.append(len(plain.get("Dump") or ()))
        return method.reply_from_plain(plain, args)

    counted = msgspec.structs.replace(method, reply_from_plain=read)
    decoded = await ReplyDecoder().decode(counted, body, args)
    assert decoded.value == method.decode_reply(body, args).value
    assert max(sizes) == 1
