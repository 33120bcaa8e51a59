"""The socket behaviour of Windows that Wine lacks, with simulated sockets."""

import asyncio
import errno
import random
import socket
from types import SimpleNamespace

import pytest

from pyconsul.agent.checks import tcp
from pyconsul.net.gossip import sockets as gossip
from pyconsul.types.errors import StartError
from pyconsul_support.platform.event_loop import new_event_loop
from pyconsul_support.system.listen import listen_arguments

ANY, LOCAL = "0.0.0.0", "127.0.0.1"
CLOSED = (LOCAL, 9)  # No packet is really sent there.


def simulate(monkeypatch, module, kind):
    """Make a module create its sockets from the class `kind`."""
    monkeypatch.setattr(
        module, "socket", SimpleNamespace(**vars(socket) | {"socket": kind})
    )


class Resetting(socket.socket):
    """Fails one receive for each packet that it has sent to a closed port."""

    pending = raised = 0

    def sendto(self, data, address):
        if address != CLOSED:
            return super().sendto(data, address)
        self.pending += 1
        return len(data)

    def recvfrom(self, size):
        if not self.pending:
            return super().recvfrom(size)
        self.pending -= 1
        self.raised += 1
        raise ConnectionResetError(errno.WSAECONNRESET, "forcibly closed")


@pytest.mark.parametrize("seed", range(3))
def test_gossip_loses_no_packet_after_a_reset(monkeypatch, seed):
    simulate(monkeypatch, gossip, Resetting)
    resets = [random.Random(f"{seed} {n}").randrange(4) for n in range(20)]

    async def scenario():
        received = asyncio.Queue()
        transport = gossip.SocketTransport(LOCAL, 0, "LAN")
        port = transport.bind()
        await transport.open(lambda data, _: received.put_nowait(data), None)
        try:
            for number, count in enumerate(resets):
                for _ in range(count):
                    transport.send(b"ping", CLOSED, "")
                transport.send(bytes([number]), (LOCAL, port), "")
                assert await asyncio.wait_for(received.get(), 30) == bytes([number])
            assert transport._sockets[0].raised == sum(resets) > 0
        finally:
            transport.close()

    # Only this loop calls the methods of a socket object.
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(scenario())


def test_a_udp_check_of_a_closed_port_is_critical(monkeypatch):
    class Unreachable(socket.socket):
        def send(self, data):
            return len(data)

        def recv(self, size):
            raise ConnectionResetError(errno.WSAECONNRESET, "forcibly closed")

    simulate(monkeypatch, tcp, Unreachable)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        result = runner.run(tcp.UdpProbe("127.0.0.1:9", 30).run())
    assert result == ("critical", "dial udp 127.0.0.1:9: connect: connection refused")


@pytest.fixture
def binding(monkeypatch):
    """Return a socket class that only records its bind, by the rules of Windows."""
    bound = []

    class Binding(socket.socket):
        options = frozenset()

        def setsockopt(self, level, option, value):
            if level == socket.SOL_SOCKET and value:
                self.options |= {option}

        def bind(self, address):
            for other in bound:
                if (other.type, other.address[1]) != (self.type, address[1]):
                    continue
                is_same = other.address == address
                if socket.SO_EXCLUSIVEADDRUSE in other.options:
                    is_taken = is_same or other.address[0] == ANY
                else:
                    is_taken = is_same and socket.SO_REUSEADDR not in self.options
                if is_taken:
                    raise OSError(errno.WSAEADDRINUSE, "in use")
            self.address = address
            bound.append(self)

        def getsockname(self):
            return self.address

        def listen(self, backlog):
            pass

    simulate(monkeypatch, gossip, Binding)
    yield Binding
    for sock in bound:
        sock.close()


@pytest.mark.parametrize(
    ("first", "second", "protocol"),
    [(LOCAL, LOCAL, "TCP"), (ANY, ANY, "TCP"), (ANY, LOCAL, "UDP")],
)
def test_a_second_agent_cannot_bind_the_gossip_port(binding, first, second, protocol):
    gossip.bind_pair(first, 8301, "LAN")
    with pytest.raises(StartError, match=f"{protocol} listener .* already in use"):
        gossip.bind_pair(second, 8301, "LAN")
    gossip.bind_pair(second, 8302, "WAN")


def test_another_program_cannot_take_the_gossip_packets(binding):
    gossip.bind_pair(LOCAL, 8301, "LAN")
    with binding(type=socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with pytest.raises(OSError, match="in use"):
            other.bind((LOCAL, 8301))


@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, new_event_loop])
def test_a_tcp_listener_does_not_ask_to_share_its_port(make_loop):
    async def scenario():
        where = listen_arguments(LOCAL, 0)
        async with await asyncio.start_server(print, **where) as server:
            return server.sockets[0].getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)

    with asyncio.Runner(loop_factory=make_loop) as runner:
        assert runner.run(scenario()) == 0
