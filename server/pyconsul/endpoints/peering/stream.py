"""Run the protocol of one peering stream on a connection."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import cast

from pyconsul.endpoints.peering.context import IncomingLink, Link
from pyconsul.endpoints.peering.exporter import Exporter
from pyconsul.endpoints.peering.feeds import Feeds
from pyconsul.endpoints.peering.importer import Importer
from pyconsul.endpoints.peering.status import PeerStatus
from pyconsul.lib.grpc import Status, framed
from pyconsul.lib.tasks import wait_for_event
from pyconsul.lib.timeslice import SlicedWork, await_sliced, run_sliced
from pyconsul.peering import core
from pyconsul.peering.core import Resource, Session
from pyconsul.peering.messages import Open, StreamError
from pyconsul.peering.sizes import IMPORT_BYTES_MAX

_WRITE_BYTES = 64 << 10
_STREAM_BYTES = 8 << 10  # The estimated memory of a stream without its input.
PING_TIMEOUT_S = 2.0


class Stream:
    """One call of ``StreamResources``; it implements ``Receiver``."""

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self.session = Session(self._now())
        self.link = cast("Link", None)
        self.has_received = False
        self._wake = asyncio.Event()
        self._error: StreamError | None = None
        self._is_aborted = False
        self._importer: Importer | None = None

    def identify(self, start: bytes) -> None:
        """Handle the first message of an incoming call."""
        self.receive(framed(start))

    def receive(self, message: bytes) -> None:
        """Buffer received bytes, and count them in the input budget."""
        if self._error is not None:
            return
        try:
            self.session.feed(message)
            limit = self._importer.limit if self._importer else 0
            # A low setting must not close the stream for one ordinary message.
            if self._count_input() > max(limit, IMPORT_BYTES_MAX):
                IMPORT_BYTES_MAX.reached()
                text = (
                    "the peer sends faster than its data can be applied: raise "
                    "limits.peering_import_bytes on the importing servers"
                )
                raise StreamError(Status.RESOURCE_EXHAUSTED, text)
        except StreamError as error:
            self.abort(error.status, str(error))
        self._wake.set()

    def _count_input(self) -> int:
        size = _STREAM_BYTES + self.session.buffered_bytes
        size += self._importer.queued_bytes if self._importer else 0
        # The heartbeat timeout takes the place of the budget's deadline.
        self.link.charge(size)
        return size

    def on_end(self, status: Status, text: str) -> None:
        """End the stream after the messages that have arrived are handled."""
        if self._error is None:
            self._error = StreamError(status, text or "the peer closed the stream")
        self._wake.set()

    def close(self) -> None:
        """Handle the end of an incoming call."""
        self.on_end(Status.UNAVAILABLE, "")

    def abort(self, status: Status, text: str) -> None:
        """End the stream immediately."""
        self._is_aborted = True
        self.on_end(status, text)
        self.link.charge(0)
        self.link.end(status, text)

    def terminate(self, status: Status = Status.OK) -> None:
        """Tell the peer that the peering was deleted, and end the stream."""
        self.session.terminate()
        self.link.send_framed(self.session.data_to_send())
        self.abort(status, "" if status == Status.OK else "the peering was deleted")

    async def read_open(self) -> Open:
        """Wait for the dialer's first message; raises ``StreamError``."""
        while self._error is None:
            self._count_input()
            self._wake.clear()
            if isinstance(event := self.session.next_event(self._now()), Open):
                return event
            await self._sleep()
        raise self._error

    async def _sleep(self) -> None:
        now = self._now()
        await wait_for_event(self._wake, self.session.tick(now) - now)

    async def replicate(
        self, feeds: Feeds, importer: Importer, status: PeerStatus
    ) -> None:
        """Exchange resources until the peer terminates; raises ``StreamError``."""
        self._importer = importer
        exporter = Exporter(feeds, self.session, status, self._wake.set)
        try:
            while True:
                self._wake.clear()
                if await await_sliced(self._work(exporter, importer, status)):
                    return
                if self._error is not None and not self._wake.is_set():
                    raise self._error
                self._count_input()
                await self._sleep()
        finally:
            self.link.charge(0)
            run_sliced(exporter.close())

    def _work(
        self, exporter: Exporter, importer: Importer, status: PeerStatus
    ) -> SlicedWork[bool]:
        """Receive and send in alternation; return whether the peer has terminated."""
        session = self.session
        while not self._is_aborted:
            session.tick(self._now())
            if (event := session.next_event(self._now())) is not None:
                if isinstance(event, core.Terminated):
                    return True
                self._handle(event, exporter, importer, status)
            can_send = self._error is None and self.link.can_send(self._wake.set)
            if is_sending := can_send and exporter.has_work:
                yield from exporter.send_next()
            is_idle = event is None and not is_sending
            if can_send and session.unsent_bytes > (0 if is_idle else _WRITE_BYTES):
                self.link.send_framed(session.data_to_send())
                status.last_send = time.time_ns()
            if is_idle:
                break
            yield
        return False

    def _handle(
        self,
        event: core.Event,
        exporter: Exporter,
        importer: Importer,
        status: PeerStatus,
    ) -> None:
        if not self.has_received:  # The acceptor does not confirm ``Open`` otherwise.
            self.has_received = True
            status.connect()
        status.last_receive = time.time_ns()
        if isinstance(event, Resource):
            importer.submit(event, self._acknowledge)
        elif isinstance(event, core.Subscribed):
            exporter.subscribe(event.type)
        elif isinstance(event, core.Rejected):
            status.report("message from the peer", event.reason)
        elif isinstance(event, core.Nacked):
            status.report("export", event.reason)
        elif isinstance(event, core.Alive) and event.is_heartbeat:
            status.last_heartbeat = status.last_receive

    def _acknowledge(self, resource: Resource, problem: str) -> None:
        self.session.acknowledge(resource, problem)
        self._wake.set()


class IncomingStream(Stream):
    """The acceptor's side of a stream."""

    def __init__(self, link: IncomingLink) -> None:
        super().__init__()
        self.link = self._incoming = link
        self.secret = ""
        """The stream secret, once the dialer has proved it."""
        self.has_rival = False
        """Whether another stream was rejected in favour of this one."""

    async def is_alive(self) -> bool:
        """Return whether the stream is open and its dialer answers a ping in time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PING_TIMEOUT_S):
                if self._error is None:
                    await self._incoming.ping()
                return self._error is None
        return False
