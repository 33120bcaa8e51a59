"""Long answers: the same JSON whole and in pieces, and little memory for them."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import zlib
from collections.abc import Sequence

import pytest
from http_connections import Client, Room, run, until
from http_fakes import make_http_app, opened

from pyconsul.http import compression
from pyconsul.http.bodies import json_stream
from pyconsul.http.bodies.encoding import encode, indented
from pyconsul.http.bodies.json_stream import JsonStream
from pyconsul.http.routing import Response
from pyconsul.http.wire.slow_clients import UNREAD, WriteBacklog

NODE = b'{"Node":{"ID":"x"},"Services":{'


class Sink:
    """Takes a stream."""

    def __init__(self) -> None:
        self.data = b""
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def write(self, data: bytes) -> None:
        self.data += data

    def close(self) -> None:
        self.ended.set_result(None)

    def abort(self) -> None:
        self.ended.set_exception(AssertionError("broken off"))

    async def drain(self) -> None:
        pass

    def on_close(self, callback: object) -> None:
        pass


def numbers(items: Sequence[int]) -> bytes:
    return encode([{"N": item} for item in items])[1:-1]


def by_name(items: Sequence[int]) -> bytes:
    return encode({f"s{item}": {"N": [item]} for item in items})[1:-1]


def ask(made: JsonStream[int], line: str, packed: bool) -> tuple[Response, bytes]:
    """Return an answer, and its body."""
    headers = {b"accept-encoding": b"gzip"} if packed else {}

    async def main() -> tuple[Response, bytes]:
        answer = made.respond(opened(make_http_app(), line, headers=headers))
        response = answer if isinstance(answer, Response) else await answer
        if response.stream is None:
            return response, response.body
        sink = Sink()
        response.stream(sink)
        await sink.ended
        return response, sink.data

    return asyncio.run(main())


@pytest.mark.parametrize("count", [0, 1, 5, 3000])
@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("pretty", [False, True])
@pytest.mark.parametrize("packed", [False, True])
def test_pieces_make_the_same_json(
    monkeypatch: pytest.MonkeyPatch,
    count: int,
    nested: bool,
    pretty: bool,
    packed: bool,
) -> None:
    items = range(count)
    write, opening, closing = (
        (by_name, NODE, b"}}") if nested else (numbers, b"[", b"]")
    )
    expected = opening + write(items) + closing
    if pretty:
        expected = indented(expected) + b"\n"
    line = "GET /v1/kv/?recurse" + "&pretty" * pretty
    whole, body = ask(JsonStream(items, write, opening, closing), line, packed)
    assert (zlib.decompress(body, 31) if whole.gzipped else body) == expected
    assert whole.gzipped == (packed and len(expected) >= 1400)
    if count:
        monkeypatch.setattr(json_stream, "MAX_SINGLE_BODY", 1)
        monkeypatch.setattr(json_stream, "CHUNK_BYTES", 200)
        long, body = ask(JsonStream(items, write, opening, closing), line, packed)
        assert long.stream is not None
        assert long.gzipped == packed
        assert (gzip.decompress(body) if packed else body) == expected


@pytest.mark.parametrize("single_body_max", [1, json_stream.MAX_SINGLE_BODY])
def test_many_watchers_share_one_compression(monkeypatch, single_body_max):
    monkeypatch.setattr(json_stream, "MAX_SINGLE_BODY", single_body_max)
    compression._cache.clear()
    sizes, deflate = [], compression._deflate
    monkeypatch.setattr(
        compression, "_deflate", lambda data: sizes.append(len(data)) or deflate(data)
    )
    expected = b"[" + numbers(range(60_000)) + b"]"
    for _ in range(5):  # Each has its own reply, as with different tokens.
        _, body = ask(JsonStream(range(60_000), numbers), "GET /v1/kv/?recurse", True)
        assert gzip.decompress(body) == expected
    assert len(expected) <= sum(sizes) < 1.1 * len(expected)


def test_a_document_is_indented_alike_wherever_it_is_cut() -> None:
    strings = ['"', "\\", '\\"', "],", "{", "", "é:["]
    document = {text: [[], {}, {text: [text, 1.5, None]}, [[text]]] for text in strings}
    tokens = re.findall(rb'"(?:[^"\\]|\\.)*"|[^"]', encode(document))
    expected = indented(encode(document)) + b"\n"
    for step in range(1, 30):
        pieces = (
            b"".join(tokens[at : at + step]) for at in range(0, len(tokens), step)
        )
        assert b"".join(json_stream._indented(pieces)) == expected


def test_equal_waiters_share_one_body() -> None:
    written: list[int] = []

    def write(items: Sequence[int]) -> bytes:
        written.extend(items)
        return numbers(items)

    async def main() -> None:
        made = JsonStream(range(10_000), write)
        request = opened(make_http_app(), "GET /v1/kv/?recurse")
        answers = [made.respond(request) for _ in range(5)]
        waiting = [one for one in answers if isinstance(one, asyncio.Future)]
        for one in waiting[1:2]:
            one.cancel()  # the others still get theirs
        left = [one for one in waiting if not one.cancelled()]
        bodies = [response.body for response in await asyncio.gather(*left)]
        bodies += [one.body for one in answers if isinstance(one, Response)]
        assert len({id(body) for body in bodies}) == 1
        assert len(json.loads(bodies[0])) == len(written) == 10_000

    asyncio.run(main())


async def body_of(client: Client) -> bytes:
    """Return a chunked body."""
    pieces: list[bytes] = []
    while size := int((await client.reader.readline()).strip(), 16):
        pieces.append(await client.reader.readexactly(size))
        await client.reader.readexactly(2)
    await client.reader.readexactly(2)
    return b"".join(pieces)


def test_long_answers_are_chunked_and_keep_the_connection() -> None:
    async def work(room: Room) -> None:
        for at in range(300):
            room.caller.put(f"a/{at:03}", b"v" * 6000)
        client = await room.connect()
        for _ in range(5):  # answers that are asked for again may be kept
            client.send(b"GET /v1/kv/?recurse HTTP/1.1\r\nHost: h\r\n\r\n")
            status, headers = await client.head()
            assert (status, headers["Transfer-Encoding"]) == (200, "chunked")
            assert headers["X-Consul-Index"] == "1"
            assert len(json.loads(await body_of(client))) == 300
        assert (await client.ask("GET /v1/kv/a/001?raw"))[0] == 200

    run(work)


def test_a_client_that_does_not_read_costs_a_piece() -> None:
    async def work(room: Room) -> None:
        for at in range(500):
            room.caller.put(f"a/{at:03}", b"v" * 100_000)
        client = await room.connect()
        client.send(b"GET /v1/kv/?recurse HTTP/1.1\r\nHost: h\r\n\r\n")
        unread = room.server.write_backlog
        await until(lambda: len(unread) == 1)
        assert unread.size < 1 << 20
        await client.head()
        assert len(json.loads(await body_of(client))) == 500
        await until(lambda: not unread)
        assert unread.size == 0

    run(work)


class Slow:
    def __init__(self) -> None:
        self.gone = False

    def abort(self) -> None:
        self.gone = True


def test_what_is_unread_has_a_limit_and_shared_bytes_count_once() -> None:
    times = UNREAD.times
    unread, clients, shared = (
        WriteBacklog(limit=100),
        [Slow() for _ in range(6)],
        b"x" * 60,
    )
    for client in clients[:4]:
        unread.add(client, 60, shared)
    assert unread.size == 60
    unread.add(clients[4], 30)
    assert not any(client.gone for client in clients)
    unread.add(clients[5], 20)
    # All four had to go before their bytes were free.
    assert [client.gone for client in clients] == [True] * 4 + [False] * 2
    assert unread.size == 50
    assert UNREAD.times == times + 4
    unread.remove(clients[4])
    unread.remove(clients[4])
    assert (len(unread), unread.size) == (1, 20)
