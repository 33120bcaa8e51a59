"""Listening sockets on a system without uvloop."""

import asyncio
import socket

import pytest

from pyconsul_support.system.listen import Listener, ListeningSockets, tcp_listener


@pytest.mark.parametrize("keeps", [False, True])
def test_asyncio_disables_nagles_algorithm_on_accepted_connections(keeps):
    async def no_delay(listener):
        accepted = asyncio.Queue()
        async with await asyncio.start_server(
            lambda _, writer: accepted.put_nowait(writer), sock=listener
        ):
            with socket.create_connection(listener.getsockname()):
                writer = await accepted.get()
                sock = writer.get_extra_info("socket")
                value = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                writer.close()
        return value

    key, sockets = Listener("http", "127.0.0.1", 0), ListeningSockets(keeps=keeps)
    try:
        listener = sockets.open(key, lambda: tcp_listener(key.host, key.port))
        assert asyncio.run(no_delay(listener))
    finally:
        sockets.close()
