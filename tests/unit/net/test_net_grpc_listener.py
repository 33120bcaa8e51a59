"""The listener of the gRPC ports."""

import asyncio
import socket

from pyconsul.net.rpc.streaming.grpc_listener import GrpcListener


def test_a_stop_closes_the_sockets_that_nothing_has_started_to_serve():
    async def scenario():
        listener, accepted = GrpcListener(), asyncio.Queue()
        port = socket.create_server(("127.0.0.1", 0))
        port.setblocking(False)
        listener.listen(port, accepted.put_nowait)
        with socket.create_connection(port.getsockname(), 30) as client:
            sock = await accepted.get()
            await listener.stop()
            listener.close_unauthorized()
            assert (sock.fileno(), client.recv(1)) == (-1, b"")

    asyncio.run(scenario())


def test_a_configured_limit_closes_the_additional_connections_of_an_address():
    async def scenario():
        listener, accepted = GrpcListener(1), []
        port = socket.create_server(("127.0.0.1", 0))
        port.setblocking(False)
        listener.listen(port, accepted.append)
        with (
            socket.create_connection(port.getsockname(), 30),
            socket.create_connection(port.getsockname(), 30) as second,
        ):
            assert (await asyncio.to_thread(second.recv, 1), len(accepted)) == (b"", 1)
            await listener.stop()
            listener.close_unauthorized()

    asyncio.run(scenario())
