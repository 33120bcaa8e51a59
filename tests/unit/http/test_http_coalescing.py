"""Equal reads that wait share one answer, and none misses what came before it."""

from __future__ import annotations

import pytest
from http_connections import Client, Room, Slow, run, turns, until

from pyconsul.http.wire import coalescing
from pyconsul.types.errors import NoLeaderError
from pyconsul.types.messages import Reply

KEY = b"GET /v1/kv/a?raw HTTP/1.1\r\nHost: h\r\n\r\n"


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine every round would be a slow one."""
    monkeypatch.setattr(coalescing, "SLOW_S", 30.0)


async def several(room: Room, count: int) -> list[Client]:
    """Return connections that have sent the same request."""
    clients = [await room.connect() for _ in range(count)]
    for client in clients:
        client.send(KEY)
    await turns(room)
    return clients


def test_those_who_come_later_share_the_next_round() -> None:
    async def work(room: Room) -> None:
        slow = Slow(room)
        first = (await several(room, 1))[0]
        later = await several(room, 3)
        assert len(slow.asked) == 1
        slow.asked[0].set_result(Reply(None, 7))
        status, headers, _ = await first.answer()
        assert (status, headers["X-Consul-Index"]) == (404, "7")
        await until(lambda: len(slow.asked) == 2)
        last = (await several(room, 1))[0]
        slow.asked[1].set_result(Reply(None, 8))
        for client in later:
            status, headers, _ = await client.answer()
            assert (status, headers["X-Consul-Index"]) == (404, "8")
        await until(lambda: len(slow.asked) == 3)
        slow.asked[2].set_result(Reply(None, 9))
        assert (await last.answer())[1]["X-Consul-Index"] == "9"
        assert not room.server.coalescer

    run(work)


def test_when_the_asker_leaves_another_asks() -> None:
    async def work(room: Room) -> None:
        slow = Slow(room)
        first = (await several(room, 1))[0]
        other = (await several(room, 1))[0]
        first.writer.close()
        await until(lambda: len(slow.asked) == 2)
        await until(slow.asked[0].cancelled)
        slow.asked[1].set_result(Reply(None, 8))
        assert (await other.answer())[0] == 404

    run(work)


def test_who_leaves_gets_nothing_and_holds_up_nobody() -> None:
    async def work(room: Room) -> None:
        slow = Slow(room)
        first, gone, other = await several(room, 3)
        gone.writer.close()
        await turns(room)
        slow.asked[0].set_result(Reply(None, 7))
        await first.answer()
        await until(lambda: len(slow.asked) == 2)
        slow.asked[1].set_result(Reply(None, 8))
        assert (await other.answer())[0] == 404

    run(work)


def test_a_slow_round_holds_nobody_up(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(room: Room) -> None:
        slow = Slow(room)
        await several(room, 3)
        assert len(slow.asked) == 1
        monkeypatch.setattr(coalescing, "SLOW_S", 0.0)
        await until(lambda: len(slow.asked) == 3)

    run(work)


def test_pipelined_requests_keep_their_order() -> None:
    async def work(room: Room) -> None:
        slow = Slow(room)
        await several(room, 1)
        other = (await several(room, 1))[0]
        other.send(b"GET /v1/nothing HTTP/1.1\r\nHost: h\r\n\r\n")
        await until(lambda: len(slow.asked) == 2)
        slow.asked[1].set_result(Reply(None, 8))
        assert (await other.answer())[1]["X-Consul-Index"] == "8"
        assert "X-Consul-Index" not in (await other.answer())[1]

    run(work)


def test_an_error_is_shared_too() -> None:
    async def work(room: Room) -> None:
        slow = Slow(room)
        first, *others = await several(room, 3)
        slow.asked[0].set_exception(NoLeaderError())
        assert (await first.answer())[0] == 500
        await until(lambda: len(slow.asked) == 2)
        slow.asked[1].set_exception(NoLeaderError())
        for client in others:
            assert (await client.answer())[0] == 500

    run(work)
