"""TCP between simulated computers: what ``sim_network`` loses is sent again.

A connection delivers all bytes in order, however late, or none any more: a
machine that has lost its power says nothing, one whose process has ended
refuses. Retransmission is Linux's, without the shortcuts that it has when much
is under way: a loss costs here as much as it can there.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sim_loop import SimLoop, SimMachine
from sim_network import Network

SYN_AGAIN_S = 1.0
AGAIN_S = 0.2
"""The least time, above the round trip, until a lost segment is sent again."""

Factory = Callable[[], Any]


@dataclass
class Listener:
    """A listening port, which closes when its process ends."""

    loop: SimLoop
    factory: Factory

    def close(self) -> None:
        """Its machine ends with the simulation."""


class Tcp:
    """The connections of a network; ``sent`` counts bytes by machine."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.clock = network.clock
        self.sent: Counter[int] = Counter()
        self.listeners: dict[tuple[str, int], tuple[Port, Listener]] = {}

    def attach(self, machine: SimMachine, place: int, host: str) -> None:
        """Give a computer its place in the network."""
        machine.tcp = Port(self, machine, place, host)

    def carry(
        self, source: int, target: int, again_s: float, arrive: Callable[[], None]
    ) -> None:
        """Send until it arrives."""
        network = self.network
        lost = network.rng.random() < network.weather.loss
        if network.open(source, target) and not lost:
            self.clock.at(self.clock.now + network.delay(source, target), arrive)
            return

        def again() -> None:
            self.carry(source, target, again_s * 2, arrive)

        self.clock.at(self.clock.now + again_s, again)


class Port:
    """One computer's end of the network."""

    def __init__(self, tcp: Tcp, machine: SimMachine, place: int, host: str) -> None:
        self.tcp = tcp
        self.machine = machine
        self.place = place
        self.host = host

    def listen(self, host: str, port: int, factory: Factory, _spawn: Any) -> Any:
        """Accept connections, in place of the RPC server's listening socket."""
        assert self.machine.loop is not None
        listener = Listener(self.machine.loop, factory)
        self.tcp.listeners[host, port] = self, listener
        return listener

    async def connect(
        self, loop: SimLoop, factory: Factory, host: str, port: int
    ) -> tuple[End, Any]:
        """Connect; raises ``ConnectionRefusedError``, or waits for ever."""
        there, listener = self.tcp.listeners[host, port]
        ready: asyncio.Future[bool] = loop.create_future()

        def tell(accepted: bool) -> None:
            def told() -> None:
                if not ready.done():
                    ready.set_result(accepted)

            self.tcp.carry(
                there.place, self.place, SYN_AGAIN_S, lambda: self.machine.run(told)
            )

        def arrive() -> None:
            if there.machine.up:  # else nobody is there to refuse
                tell(listener.loop is there.machine.loop)

        self.tcp.carry(self.place, there.place, SYN_AGAIN_S, arrive)
        if not await ready:
            raise ConnectionRefusedError(111, "Connection refused")
        here = End(self, loop, (host, port))
        over = End(there, listener.loop, (self.host, 0))
        here.peer, over.peer = over, here
        # The first segment finds the server there: before that it has nothing to do.
        over.begin(listener.factory())
        protocol = factory()
        here.begin(protocol)
        return here, protocol


class End(asyncio.Transport):
    """A transport: one side of a connection."""

    peer: End

    def __init__(self, port: Port, loop: SimLoop, peername: tuple[str, int]) -> None:
        super().__init__({"peername": peername})
        self._port = port
        self._loop = loop
        self._protocol: Any = None
        self._closed = False
        self._sent = 0
        self._taken = 0
        self._early: dict[int, bytes | None] = {}

    def begin(self, protocol: Any) -> None:
        """Tell the protocol, in its own computer."""
        self._protocol = protocol
        self._do(lambda: protocol.connection_made(self))

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._closed

    def write(self, data: Any) -> None:
        if not self._closed:
            self._port.tcp.sent[self._port.place] += len(data)
            self._send(bytes(data))

    def close(self) -> None:
        if not self._closed:
            self._send(None)
            self._closed = True
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close

    def _send(self, data: bytes | None) -> None:
        number, self._sent = self._sent, self._sent + 1
        here, there = self._port.place, self.peer._port.place
        network = self._port.tcp.network
        again_s = AGAIN_S + 2 * network.distance(here, there)
        peer = self.peer
        self._port.tcp.carry(here, there, again_s, lambda: peer._arrive(number, data))

    def _arrive(self, number: int, data: bytes | None) -> None:
        self._early[number] = data
        while self._taken in self._early:
            part = self._early.pop(self._taken)
            self._taken += 1
            self._do(lambda part=part: self._take(part))

    def _take(self, data: bytes | None) -> None:
        if self._closed:
            return
        if data is None:
            self._closed = True
            self._protocol.connection_lost(None)
            return
        while data and isinstance(self._protocol, asyncio.BufferedProtocol):
            # It may hand the connection on after a part.
            room = self._protocol.get_buffer(-1)
            size = min(len(room), len(data))
            room[:size] = data[:size]  # type: ignore[index]
            self._protocol.buffer_updated(size)
            data = data[size:]
        if data:
            self._protocol.data_received(data)

    def _do(self, call: Callable[[], None]) -> None:
        """Run in the computer, unless it has been started anew."""
        machine = self._port.machine
        if machine.loop is self._loop:
            machine.run(call)
