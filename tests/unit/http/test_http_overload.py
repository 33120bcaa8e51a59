"""HTTP requests on an agent that is overloaded or belongs to a large pool."""

import asyncio
import json
from types import SimpleNamespace

import idle_time
from http_fakes import FakeCaller
from slice_clock import limit_slices

from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.agent import members
from pyconsul.http.routes.all import build_routes
from pyconsul.http.wire import connection
from pyconsul.http.wire.server import HttpServer
from pyconsul.lib.futures import succeed
from pyconsul.lib.request_queue import request_queue
from pyconsul.serf.member import Member
from pyconsul.types.messages import Reply


def new_server(caller):
    options = HttpOptions(node_name="n", datacenter="dc1")
    return HttpServer(caller, build_routes(options), options)


def test_a_delayed_blocking_query_ends_if_its_client_has_gone(monkeypatch):
    monkeypatch.setattr(connection, "LINGER_SECONDS", 0.01)

    async def main():
        caller = FakeCaller()
        server = new_server(caller)
        address = await server.start("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*address)
        queue = request_queue(asyncio.get_running_loop())
        queue.limit(0)  # One request per iteration.
        for _ in range(200):
            queue.run(int)
        writer.write(b"GET /v1/kv/a?index=1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        writer.write_eof()
        try:
            assert await asyncio.wait_for(reader.read(), 20) == b""
            assert [query.cancelled() for query in caller.held] == [True]
        finally:
            writer.close()
            await server.stop()

    idle_time.run(main())


def test_a_long_member_list_is_filtered_and_encoded_in_slices(monkeypatch):
    limit_slices(monkeypatch)
    pool = [
        Member(name=f"n{at}", host="127.0.0.1", port=8301, tags={"odd": str(at % 2)})
        for at in range(2000)
    ]
    agent, viewed, view = (
        SimpleNamespace(members=lambda *_: pool),
        [],
        members.member_dict,
    )
    monkeypatch.setattr(members, "member_dict", lambda m: viewed.append(m) or view(m))

    async def main():
        target = b"/v1/agent/members?filter=Tags.odd==1"
        request = new_server(FakeCaller()).app.open("GET", target, {}, "127.0.0.1")
        response = members.list_members(agent, request, ALLOW_ALL)
        while not response.done():
            assert len(viewed) < 500
            viewed.clear()
            await asyncio.sleep(0)
        listed = json.loads(response.result().body)
        assert [one["Name"] for one in listed] == [one.name for one in pool[1::2]]

    idle_time.run(main())


def half_closed_write(reply_after_s):
    """Return what a client reads that stops sending after a write, and the call."""

    async def main():
        loop = asyncio.get_running_loop()
        applied = loop.create_future()
        server = new_server(SimpleNamespace(call=lambda *_: applied))
        address = await server.start("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv")
        writer.write_eof()
        loop.call_later(reply_after_s, succeed, applied, Reply(True))
        try:
            return await asyncio.wait_for(reader.read(), 20), applied
        finally:
            writer.close()
            await server.stop()

    return idle_time.run(main())


def test_a_client_that_has_stopped_sending_gets_its_response(monkeypatch):
    monkeypatch.setattr(connection, "HALF_CLOSED_SECONDS", 60)
    response, _ = half_closed_write(0.05)
    assert response.startswith(b"HTTP/1.1 200 ")
    assert response.endswith(b"Connection: close\r\n\r\ntrue")


def test_a_slow_request_ends_if_its_client_has_stopped_sending(monkeypatch):
    monkeypatch.setattr(connection, "HALF_CLOSED_SECONDS", 0.01)
    response, applied = half_closed_write(60)
    assert response == b""
    assert applied.cancelled()


def test_reads_over_tls_run_after_all_sockets_were_read():
    async def main():
        caller, sent = FakeCaller(), []
        server = new_server(caller)
        server.loop = asyncio.get_running_loop()
        transport = SimpleNamespace(
            get_extra_info={"ssl_object": object()}.get,
            is_closing=lambda: False,
            write=sent.append,
        )
        for key in (b"a", b"b"):
            client = connection.Connection(server)
            client.connection_made(transport)
            client.data_received(b"GET /v1/kv/%b HTTP/1.1\r\n" % key)
            client.data_received(b"Host: x\r\n\r\n")
        assert not caller.calls
        await asyncio.sleep(0)
        assert [args.key for _, args in caller.calls] == ["a", "b"]
        assert [response[9:12] for response in sent] == [b"404", b"404"]

    idle_time.run(main())
