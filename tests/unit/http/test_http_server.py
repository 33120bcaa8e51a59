from __future__ import annotations

import asyncio
import gzip
import os
import ssl
from pathlib import Path

import pytest
from certificates import server_files
from http_connections import Client, Room, run, until

from pyconsul.http.routing import PLAIN, Request, Response, StreamSink
from pyconsul.lib.input_accounts import input_budget
from pyconsul.types.messages import Reply


def test_keep_alive_and_hot_answers_follow_writes() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        assert await client.ask("PUT /v1/kv/a", b"1") == (200, b"true")
        bodies = [(await client.ask("GET /v1/kv/a?raw"))[1] for _ in range(5)]
        assert bodies == [b"1"] * 5
        reads = [method for method, _ in room.caller.calls if method == "KVS.Get"]
        assert len(reads) == 2  # seen once, kept at the second, then answered
        await client.ask("PUT /v1/kv/a", b"2")
        assert await client.ask("GET /v1/kv/a?raw") == (200, b"2")

    run(work)


def test_hot_answers_are_whole() -> None:
    async def work(room: Room) -> None:
        room.caller.put("big", b"v" * 20_000)
        client = await room.connect()
        seen: list[tuple[int, dict[str, str], bytes]] = []
        for _ in range(3):
            client.send(b"GET /v1/kv/big HTTP/1.1\r\nHost: h\r\n\r\n")
            seen.append(await client.answer())
        for answer in seen:
            answer[1].pop("Date")
        assert seen[0] == seen[1] == seen[2]
        assert len(room.caller.calls) == 2

    run(work)


def test_pipelined_requests_keep_their_order_past_a_held_one() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(
            b"GET /v1/kv/a?index=1 HTTP/1.1\r\nHost: h\r\n\r\n"
            b"PUT /v1/kv/b HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\n\r\nx"
            b"GET /v1/status/nope HTTP/1.1\r\nHost: h\r\n\r\n"
        )
        await until(lambda: bool(room.caller.held))
        room.caller.held[0].set_result(Reply(None, 9))
        statuses = [(await client.answer())[0] for _ in range(3)]
        assert statuses == [404, 200, 404]

    run(work)


def test_a_client_that_leaves_cancels_its_query() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(b"GET /v1/kv/a?index=1 HTTP/1.1\r\nHost: h\r\n\r\n")
        await until(lambda: bool(room.caller.held))
        client.writer.close()
        await until(lambda: room.caller.held[0].cancelled())

    run(work)


def test_chunked_bodies_count_against_the_limit() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        head = b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head + b"3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n")
        assert (await client.answer())[0] == 200
        assert await client.ask("GET /v1/kv/a?raw") == (200, b"abcde")
        client.send(head + b"9\r\nabcdefghi\r\n0\r\n\r\n")
        status, _, text = await client.answer()
        assert status == 413
        assert text.startswith(b"Request body too large, max size: 8 bytes.")
        assert await client.ask("GET /v1/kv/a?raw") == (200, b"abcde")

    run(work, kv_max_value_size=8)


def test_a_huge_body_is_refused_before_it_is_read() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(
            b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\nContent-Length: 9999999999\r\n\r\n"
        )
        status, headers, _ = await client.answer()
        assert (status, headers["Connection"]) == (413, "close")
        assert await client.reader.read() == b""

    run(work)


@pytest.mark.parametrize("secured", [False, True])
def test_who_sends_too_much_can_send_it_and_learns_why(
    secured: bool, tmp_path: Path
) -> None:
    files = server_files(tmp_path, "dc1")[0] if secured else None
    trusting = files and ssl.create_default_context(cafile=files.ca_file)

    async def work(room: Room) -> None:
        client = await room.connect(
            ssl=trusting, server_hostname="localhost" if secured else None
        )
        size = 16 << 20
        head = f"PUT /v1/txn HTTP/1.1\r\nHost: h\r\nContent-Length: {size}\r\n\r\n"
        client.send(head.encode())
        for _ in range(size >> 20):
            client.send(bytes(1 << 20))
            await client.writer.drain()
        status, headers, _ = await client.answer()
        assert (status, headers["Connection"]) == (413, "close")

    run(work, files and files.https_context())


def test_expect_continue() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(
            b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\n"
            b"Content-Length: 2\r\n\r\n"
        )
        assert (await client.head())[0] == 100
        client.send(b"ok")
        assert (await client.answer())[0] == 200

    run(work)


def test_who_expects_something_always_gets_an_answer() -> None:
    async def ask(room: Room, path: str, expected: str, size: int) -> int:
        client = await room.connect()
        client.send(
            f"PUT {path} HTTP/1.1\r\nHost: h\r\nExpect: {expected}\r\n"
            f"Content-Length: {size}\r\n\r\n".encode()
        )
        return (await client.head())[0]

    async def work(room: Room) -> None:
        assert await ask(room, "/v1/kv/a", "100-Continue", 8) == 100
        assert await ask(room, "/v1/kv/a", "100-continue", 9) == 413
        assert await ask(room, "/v1/nowhere", "100-continue", 1) == 404
        assert await ask(room, "/v1/kv/a", "wonders", 1) == 417
        # Also behind a request that is held.
        client = await room.connect()
        client.send(
            b"GET /v1/kv/a?index=1 HTTP/1.1\r\nHost: h\r\n\r\n"
            b"PUT /v1/kv/b HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\n"
            b"Content-Length: 1\r\n\r\n"
        )
        await until(lambda: bool(room.caller.held))
        room.caller.held[0].set_result(Reply(None, 9))
        assert (await client.answer())[0] == 404
        assert (await client.head())[0] == 100
        client.send(b"x")
        assert (await client.answer())[0] == 200

    run(work, kv_max_value_size=8)


@pytest.mark.parametrize(
    ("headers", "status", "text"),
    [
        ("", 400, b"missing required Host header"),
        ("Host: a\r\nHost: a\r\n", 400, b"too many Host headers"),
        ("Host: a b\r\n", 400, b"malformed Host header"),
        ("Host: a/b\r\n", 400, b"malformed Host header"),
        ("Host: h\r\nTransfer-Encoding: gzip, chunked\r\n", 501, b"Unsupported"),
        ("Host: h\r\nTransfer-Encoding: gzip\r\n", 501, b"Unsupported"),
        (
            "Host: h\r\nTransfer-Encoding: gzip\r\nTransfer-Encoding: chunked\r\n",
            501,
            b"Unsupported",
        ),
    ],
)
def test_heads_that_leave_host_or_body_unclear_are_refused(
    headers: str, status: int, text: bytes
) -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        head = f"PUT /v1/kv/a HTTP/1.1\r\n{headers}\r\n".encode()
        client.send(head + b"3\r\nabc\r\n0\r\n\r\n")
        found, given, body = await client.answer()
        assert (found, given["Connection"]) == (status, "close")
        assert text in body
        assert await client.reader.read() == b""
        assert room.caller.calls == []

    run(work)


def test_who_asks_for_http_2_is_answered_in_http_1_1_with_its_body() -> None:
    """As Java's client does, with each new connection."""
    upgrade = (
        b"Host: h\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
        b"HTTP2-Settings: AAEAAEAAAAIAAAABAAMAAABkAAQBAAAAAAUAAEAA\r\n"
    )
    put = b"PUT /v1/kv/a HTTP/1.1\r\n" + upgrade
    chunked = b"Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"

    async def work(room: Room) -> None:
        client = await room.connect()
        for body in (b"Content-Length: 3\r\n\r\nabc", chunked):
            for cut in (0, len(put) - 9, len(put) + len(body) - 2):
                client.send((put + body)[:cut])
                for _ in range(3):
                    await asyncio.sleep(0)
                client.send((put + body)[cut:])
                assert (await client.answer())[2] == b"true"
                assert room.caller.calls[-1][1].dir_ent.value == b"abc"
        get = b"GET /v1/kv/a?raw HTTP/1.1\r\n"
        client.send(get + upgrade + b"\r\n" + get + b"Host: h\r\n\r\n")
        for _ in range(2):
            assert (await client.answer())[2] == b"abc"
        client.send(get + upgrade.replace(b"Upgrade,", b"close, Upgrade,") + b"\r\n")
        assert (await client.answer())[1]["Connection"] == "close"

    run(work)


def test_http_1_0_needs_no_host() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(b"GET /v1/kv/a HTTP/1.0\r\n\r\n")
        assert (await client.answer())[0] == 404

    run(work)


def test_head_has_no_body_and_close_closes() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(b"HEAD /v1/kv/a HTTP/1.1\r\nHost: h\r\n\r\n")
        status, headers, _ = await client.answer(body=False)
        assert (status, headers["Content-Length"]) == (405, "23")
        client.send(b"GET /v1/kv/a HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
        status, headers, _ = await client.answer()
        assert (status, headers["Connection"]) == (404, "close")
        assert await client.reader.read() == b""

    run(work)


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"nonsense\r\n\r\n", b"400"),
        (b"GET /v1/kv/a HTTP/1.1\r\nX: " + b"x" * (1100 << 10), b"431"),
    ],
)
def test_bad_heads_are_refused(sent: bytes, status: bytes) -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(sent)
        assert (await client.reader.readline()).split()[1] == status

    run(work)


def test_the_size_of_heads_is_configurable() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        status, _ = await client.ask("GET /v1/kv/a HTTP/1.1\r\nX: " + "x" * 900)
        assert status == 404
        client.send(b"GET /v1/kv/a HTTP/1.1\r\nX: " + b"x" * 1100)
        assert (await client.reader.readline()).split()[1] == b"431"

    run(work, max_head_bytes=1000)


class Times:
    """Counts answered requests, as an agent's metrics do."""

    def __init__(self) -> None:
        self.alone = 0
        self.kept: list[tuple[int, float]] = []

    def __call__(self, request: Request, began: float) -> None:
        self.alone += 1

    def tally(self, request: Request) -> Times:
        return self

    def add_many(self, count: int, value: float) -> None:
        self.kept.append((count, value))


def test_requests_with_a_kept_answer_are_counted() -> None:
    async def work(room: Room) -> None:
        times = room.server.measure = Times()
        room.caller.put("a", b"v")
        client = await room.connect()
        for _ in range(10):
            await client.ask("GET /v1/kv/a?raw")
        room.server.app.response_cache.report_hits()
        assert times.alone == 2
        ((count, milliseconds),) = times.kept
        assert count == 8
        assert milliseconds > 0

    run(work)


def test_connections_of_a_client_are_limited() -> None:
    async def work(room: Room) -> None:
        first, second = await room.connect(), await room.connect()
        await first.ask("GET /v1/kv/a")
        await second.ask("GET /v1/kv/a")
        third = await room.connect()
        answer = await third.reader.read()
        assert answer.startswith(b"HTTP/1.1 429 ")
        assert answer.endswith(b"\r\n\r\n")
        first.writer.close()
        await first.writer.wait_closed()
        status = 0
        while status != 404:
            fourth = await room.connect()
            try:
                status, _ = await fourth.ask("GET /v1/kv/a")
            except asyncio.IncompleteReadError, ConnectionError:
                continue

    run(work, max_conns_per_client=2)


def test_http_1_0_keeps_alive_only_on_request() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        client.send(b"GET /v1/kv/a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert (await client.answer())[1]["Connection"] == "keep-alive"
        client.send(b"GET /v1/kv/a HTTP/1.0\r\n\r\n")
        assert (await client.answer())[1]["Connection"] == "close"
        assert await client.reader.read() == b""

    run(work)


def test_gzip_over_the_wire() -> None:
    async def work(room: Room) -> None:
        room.caller.put("a", b"v" * 3000)
        client = await room.connect()
        for _ in range(3):
            client.send(
                b"GET /v1/kv/a?raw HTTP/1.1\r\nHost: h\r\nAccept-Encoding: gzip\r\n\r\n"
            )
            _, headers, body = await client.answer()
            assert headers["Content-Encoding"] == "gzip"
            assert gzip.decompress(body) == b"v" * 3000

    run(work)


def test_streams_are_chunked_and_end_with_either_side() -> None:
    async def work(room: Room) -> None:
        sinks: list[StreamSink] = []
        ended: list[bool] = []

        def begin(sink: StreamSink) -> None:
            sinks.append(sink)
            sink.on_close(lambda: ended.append(True))
            sink.write(b"hello")

        def monitor(request: Request) -> Response:
            return Response(200, content_type=PLAIN, stream=begin)

        room.server.app.routes.add("agent/monitor", GET=monitor)
        client = await room.connect()
        client.send(b"GET /v1/agent/monitor HTTP/1.1\r\nHost: h\r\n\r\n")
        _, headers = await client.head()
        assert headers["Transfer-Encoding"] == "chunked"
        assert "Content-Length" not in headers
        assert await client.reader.readexactly(10) == b"5\r\nhello\r\n"
        sinks[0].close()
        assert await client.reader.readexactly(5) == b"0\r\n\r\n"
        assert ended == [True]
        assert (await client.ask("GET /v1/kv/a"))[0] == 404
        client.send(b"GET /v1/agent/monitor HTTP/1.1\r\nHost: h\r\n\r\n")
        await client.head()
        client.writer.close()
        await until(lambda: len(ended) == 2)
        sinks[1].write(b"into the void")

    run(work)


def test_a_taken_port_raises() -> None:
    async def work(room: Room) -> None:
        other = Room()
        with pytest.raises(OSError, match=r"(?i)address already in use"):
            await other.server.start("127.0.0.1", room.port)
        await other.server.stop()

    run(work)


def test_unix_socket(tmp_path: Path) -> None:
    async def work(room: Room) -> None:
        path = str(tmp_path / "http.sock")
        await room.server.start_unix(path, 0o600)
        assert os.stat(path).st_mode & 0o777 == 0o600
        client = Client(*await asyncio.open_unix_connection(path))
        room.clients.append(client)
        assert (await client.ask("GET /v1/kv/a"))[0] == 404

    run(work)


def test_any_word_is_a_method_and_paths_may_be_sent_as_typed() -> None:
    async def work(room: Room) -> None:
        client = await room.connect()
        assert await client.ask("FOO /v1/kv/a", b"x") == (
            405,
            b"method FOO not allowed",
        )
        assert await client.ask("get /v1/kv/a") == (405, b"method get not allowed")
        assert (await client.ask("GET /v1/kv/a"))[0] == 404
        status, _ = await client.ask("PUT /v1/kv/caf\u00e9?x=\u00e9", b"v")
        assert status == 200
        rows = room.caller.rows
        assert list(rows) == ["caf\u00e9"]
        client.send(b"GET /v1//kv/(a)'!*?b=<%3E> HTTP/1.1\r\nHost: h\r\n\r\n")
        status, headers, body = await client.answer()
        location = "/v1/kv/%28a%29%27%21%2A?b=<%3E>"
        assert (status, headers["Location"]) == (301, location)
        assert b'href="/v1/kv/%28a%29%27%21%2A?b=&lt;%3E&gt;"' in body
        client.send(b"GET /v1/./query HTTP/1.1\r\nHost: h\r\n\r\n")
        assert (await client.answer())[1]["Location"] == "/v1/query"
        client.send(b"G\xc3T /v1/kv/a HTTP/1.1\r\nHost: h\r\n\r\n")
        assert (await client.head())[0] == 400

    run(work)


@pytest.mark.parametrize("rest", [b"", b"Content-Length: 9\r\n\r\nhalf"])
def test_an_unfinished_request_times_out(monkeypatch, rest: bytes) -> None:
    monkeypatch.setattr("pyconsul.http.wire.connection._COUNT_AFTER_S", 0)

    async def work(room: Room) -> None:
        budget, client = input_budget(room.server.loop), await room.connect()
        client.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\n" + rest)
        await until(lambda: budget.size > 0)
        now = room.server.loop.time()
        budget.expire(now)
        budget.expire(now + 600.5)
        status, _, body = await client.answer()
        assert (status, budget.size) == (408, 0)
        assert b"input_seconds" in body

    run(work)


def test_the_connection_with_the_most_unfinished_input_is_refused() -> None:
    async def work(room: Room) -> None:
        budget = input_budget(room.server.loop)
        budget.max_anonymous_bytes = 200_000
        large, small = await room.connect(), await room.connect()
        start = b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\nA: "
        large.send(start + b"a" * 80_000)
        await until(lambda: budget.size > 160_000)
        small.send(start + b"a" * 30_000)
        status, _, body = await large.answer()
        assert status == 429
        assert b"input_anonymous_bytes" in body
        small.send(b"\r\n\r\n1")
        assert (await small.answer())[0] == 200
        assert budget.size == 0

    run(work)
