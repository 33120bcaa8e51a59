"""HTTP/2 flow control, unknown methods and dead clients in the gRPC server."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import socket
import struct

import idle_time
import pytest
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived
from h2.settings import SettingCodes
from system_features import needs

from pyconsul.lib.grpc import framed
from pyconsul.net.rpc.streaming import grpc_server
from pyconsul.net.rpc.streaming.grpc_server import GrpcConnection
from pyconsul_support.keepalive import enable_keepalive


class Greeter:
    def __init__(self, call):
        call.send(b"hello")

    def identify(self, start):
        raise ValueError("field 1 is truncated")

    def receive(self, message):
        pass

    def close(self):
        pass


@contextlib.asynccontextmanager
async def open_call(path, window=65535, idle_s=None):
    """Yield the client's connection and a function that waits for an event type."""
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    _, server = await asyncio.get_running_loop().connect_accepted_socket(
        lambda: GrpcConnection(bidi_methods={"/a/Greet": Greeter}, idle_s=idle_s),
        theirs,
    )
    client = H2Connection()
    client.initiate_connection()
    client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
    headers = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": path}
    client.send_headers(1, list(headers.items()))

    async def next_event(kind):
        while True:
            writer.write(client.data_to_send())
            data = await asyncio.wait_for(reader.read(65536), 30)
            assert data, "the server closed the connection"
            for event in client.receive_data(data):
                if isinstance(event, kind):
                    return event

    try:
        yield client, next_event
    finally:
        server.abort()
        writer.close()
        await asyncio.sleep(0)


def test_a_window_that_settings_opens_is_used():
    async def main():
        async with open_call("/a/Greet", window=0) as (client, next_event):
            await next_event(ResponseReceived)
            client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100})
            assert (await next_event(DataReceived)).data == framed(b"hello")

    idle_time.run(main())


def test_an_unknown_method_is_rejected_before_the_request_ends():
    async def main():
        async with open_call("/a/Other") as (_, next_event):
            assert dict((await next_event(TrailersReceived)).headers) == {
                b"grpc-status": b"12",
                b"grpc-message": b"unknown method /a/Other",
            }

    idle_time.run(main())


@pytest.mark.parametrize(
    ("size", "status", "text"),
    [(2000, b"8", b"grpc_pending_call_bytes"), (500, b"3", b"field 1 is truncated")],
)
def test_a_client_that_is_identified_too_late_learns_the_limit(
    monkeypatch, size, status, text
):
    async def main():
        async with open_call("/a/Greet") as (client, next_event):
            client.send_data(1, framed(bytes(size))[:1500])
            trailers = dict((await next_event(TrailersReceived)).headers)
            assert trailers[b"grpc-status"] == status
            assert text in trailers[b"grpc-message"]

    monkeypatch.setattr(grpc_server, "_IDENTITY_BYTES", 1000)
    idle_time.run(main())


def test_a_connection_whose_call_sends_no_message_is_closed():
    async def main():
        async with open_call("/a/Greet", idle_s=0.05) as (_, next_event):
            with pytest.raises((AssertionError, ConnectionError)):
                await next_event(TrailersReceived)

    idle_time.run(main())


def drop_all_packets(sock):
    """Make a socket behave like a host that has vanished without a FIN or a reset."""
    attach_filter, return_constant = 26, 0x06
    program = ctypes.create_string_buffer(struct.pack("HBBI", return_constant, 0, 0, 0))
    argument = struct.pack("HP", 1, ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, attach_filter, argument)


@needs("socket.TCP_USER_TIMEOUT")
@pytest.mark.parametrize("has_unacknowledged_data", [False, True])
def test_the_connection_of_a_vanished_client_is_closed(
    monkeypatch, has_unacknowledged_data
):
    try:
        with socket.socket() as probe:
            drop_all_packets(probe)
    except PermissionError:
        pytest.skip("a filter on a TCP socket needs root on this kernel")
    monkeypatch.setattr(grpc_server, "_UNACKNOWLEDGED_MS", 2000)

    async def connect(listener):
        closed = asyncio.Event()
        client = socket.create_connection(listener.getsockname())
        accepted, _ = listener.accept()
        enable_keepalive(accepted, 1)
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: GrpcConnection(on_close=closed.set), accepted
        )
        await asyncio.to_thread(client.recv, 1024)
        return client, transport, closed

    async def main():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            idle, idle_transport, idle_closed = await connect(listener)
            gone, transport, closed = await connect(listener)
        with idle, gone:
            drop_all_packets(gone)
            if has_unacknowledged_data:
                transport.write(b"event")
            await asyncio.wait_for(closed.wait(), 20)
            assert not idle_closed.is_set()
            idle_transport.abort()
            await idle_closed.wait()

    idle_time.run(main())
