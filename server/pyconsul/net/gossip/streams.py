"""The inbound and outbound TCP stream exchanges of a gossip pool."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import cast

from pyconsul.gossip.codec import encode_ping
from pyconsul.gossip.core import ack_in
from pyconsul.gossip.keyring import Keyring
from pyconsul.gossip.messages import STREAMS_MAX, OpenStream, Ping
from pyconsul.gossip.stream import StreamError, StreamReader, seal_stream
from pyconsul.lib.input_budget import Account, InputBudget
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.net.gossip.addresses import dial_failure
from pyconsul.net.gossip.options import PoolOptions
from pyconsul.net.gossip.rejections import Rejections
from pyconsul.net.gossip.sockets import GossipTransport, close_stream
from pyconsul_support.limits import Limit
from pyconsul_support.meters import Meters

_log = logging.getLogger("pyconsul.net.gossip.pool")
INBOUND_BYTES_MAX = Limit(24 << 20, "gossip_inbound_bytes")
"""Bytes that the inbound TCP exchanges of one gossip pool or network area hold; the
exchanges that hold the most are closed, and their peers retry.

A message proves that its sender has the key only when it is complete. A pool unpacks
only one message above 1 KiB at a time, and that one can grow to `gossip_message_bytes`.
"""
_READ_BYTES = 1 << 20  # One read empties the stream's buffer, so all bytes are counted.
_SMALL_BYTES = 1024
"""A message up to this size, such as a ping or a new agent's join, is not queued behind
the push/pulls of large pools.
"""


class StreamExchanges:
    """Runs a gossip pool's request-response exchanges over TCP, such as push/pull.

    At most ``STREAMS_MAX`` inbound exchanges run at a time. ``receive`` is called with
    each inbound message and returns the reply. ``done`` is called after each outbound
    exchange with its ID, the reply (``None`` if none arrived) and the error message.
    Both return generators, which run in time slices.
    """

    def __init__(
        self,
        options: PoolOptions,
        keyring: Keyring,
        carrier: GossipTransport,
        tasks: set[asyncio.Task[None]],
        receive: Callable[[bytes], SlicedWork[bytes | None]],
        done: Callable[[int, bytes | None, str], SlicedWork[None]],
        rejections: Rejections,
        meters: Meters,
    ) -> None:
        self._options = options
        self._keyring = keyring
        self._carrier = carrier
        self._tasks = tasks
        self._receive = receive
        self._done = done
        self._rejections = rejections
        self._meters = meters
        self._sent = meters.counter("memberlist.tcp.sent")
        self._large = asyncio.Lock()
        self.budget = InputBudget(max_anonymous_bytes=INBOUND_BYTES_MAX)
        self.incoming = 0
        self.stopped = False

    async def exchange(self, stream: OpenStream) -> None:
        """Run an outbound TCP exchange: send a message and read any expected reply.

        The outcome is reported to the ``done`` callback that was given to the
        constructor.
        """
        reply, failure = await self._send(stream)
        await self._process(reply or b"", self._done(stream.id, reply, failure))

    async def ping(
        self, node: str, address: tuple[str, int], timeout_s: float
    ) -> tuple[bytes, str]:
        """Ping a node outside the failure detector.

        Return the payload of its ack, and the error or ``""``.
        """
        settings = self._options.memberlist_settings()
        data = seal_stream(encode_ping(Ping(1, node)), self._keyring, settings)
        deadline = asyncio.get_running_loop().time() + timeout_s
        stream = OpenStream(0, address, data, True, deadline, node)
        reply, failure = await self._send(stream)
        if not failure and (ack := await self._process(reply or b"", ack_in(reply))):
            return ack.payload, ""
        return b"", failure or "the ping was not acknowledged"

    async def _send(self, stream: OpenStream) -> tuple[bytes | None, str]:
        reply: bytes | None = None
        failure = ""
        host, port = stream.address
        writer: asyncio.StreamWriter | None = None
        try:
            async with asyncio.timeout_at(stream.deadline):
                reader, writer = await self._carrier.connect(host, port, stream.node)
                self._meters.counter("memberlist.tcp.connect").add()
                self._sent.add(len(stream.data))
                writer.write(stream.data)
                await writer.drain()
                reply = b""
                if stream.wants_reply:
                    reply = await self._read(reader)
                if reply is None:
                    failure = "EOF"
        except StreamError as error:
            failure = str(error)
        except (OSError, ValueError, OverflowError) as error:
            cause = error if isinstance(error, OSError) else OSError(str(error))
            failure = dial_failure(host, port, cause)
            if writer is not None:
                failure = failure.replace("dial", "read", 1)
        finally:
            if writer is not None:
                await close_stream(writer)
        return reply, failure

    async def accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve an inbound gossip connection: read one message and send any reply."""
        task = asyncio.current_task()
        peer = writer.get_extra_info("peername") or ("",)
        if (
            self.stopped
            or task is None
            or STREAMS_MAX.is_full(self.incoming)
            or not self._options.allows(str(peer[0]))
        ):
            writer.transport.abort()
            return
        self._tasks.add(task)
        self.incoming += 1
        self._meters.counter("memberlist.tcp.accept").add()
        timeout_s = self._options.memberlist_settings().tcp_timeout
        timeout = asyncio.timeout(timeout_s)

        def refuse(_: object) -> None:
            # Closing the connection would not free a message that waits for its turn.
            writer.transport.abort()
            if not timeout.expired():
                timeout.reschedule(0)

        account = Account(self.budget, refuse)
        try:
            async with timeout:
                if reply := await self._serve(reader, writer, account, timeout):
                    if timeout.when() is None:
                        timeout.reschedule(
                            asyncio.get_running_loop().time() + timeout_s
                        )
                    self._sent.add(len(reply))
                    writer.write(reply)
                    await writer.drain()
        except OSError, EOFError:
            pass  # The peer disconnected, timed out or was refused.
        except asyncio.CancelledError:
            if not self.stopped:
                raise  # After ``stop``, return normally, or asyncio logs an error.
        finally:
            account.close()
            self.incoming -= 1
            self._tasks.discard(task)
            await close_stream(writer)

    async def _serve(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        account: Account,
        deadline: asyncio.Timeout,
    ) -> bytes | None:
        """Read and process one message, and return the reply."""
        peer = writer.get_extra_info("peername")
        host = str(peer[0]) if peer else ""
        try:
            data = await self._read(reader, account)
        except StreamError as error:
            if "crypt" in str(error):  # The key is wrong, or only one side has a key.
                self._rejections.add("key", host)
            _log.error("memberlist: Failed to receive: %s from=%s", error, peer)
            if error.answer:
                writer.write(error.answer)
                await writer.drain()
            return None
        if data is None:
            return None
        if len(data) <= _SMALL_BYTES:
            # These are unpacked concurrently, and LZW expands at most quadratically.
            account.hold(None, len(data) ** 2 // 3, is_unfinished=False)
        if account.is_closed:
            return None
        self._rejections.discard("key", host)
        transport = cast("asyncio.Transport", writer.transport)
        transport.pause_reading()  # Further bytes would be buffered but not counted.
        try:
            if len(data) <= _SMALL_BYTES:
                return await await_sliced(self._receive(data))
            async with self._large:
                # A merge that has begun must end. Only one runs at a time, so it needs
                # no share of the budget.
                account.close()
                deadline.reschedule(None)
                return await await_sliced(self._receive(data))
        except asyncio.CancelledError:
            if not self.stopped:
                _log.warning(
                    "memberlist: Dropped a message that waited too long or exceeded "
                    "gossip_inbound_bytes: bytes=%d from=%s",
                    len(data),
                    host,
                )
            raise
        finally:
            if not transport.is_closing():
                transport.resume_reading()

    async def _process[T](self, message: bytes, work: SlicedWork[T]) -> T:
        """Run the generator ``work`` to process ``message``, and return its result.

        The generator runs in short steps, so that it does not block the event loop.
        Large messages are processed one at a time, because concurrent processing could
        make all of them time out.
        """
        if len(message) <= _SMALL_BYTES:
            return await await_sliced(work)
        async with self._large:
            return await await_sliced(work)

    async def _read(
        self, reader: asyncio.StreamReader, account: Account | None = None
    ) -> bytes | None:
        """Read one complete gossip message from a TCP connection.

        A request is counted in ``account``; without one, the message is a reply.
        Return ``None`` if the peer closes the connection before the message is
        complete.
        """
        settings = self._options.memberlist_settings()
        parser = StreamReader(self._keyring, settings, reply=account is None)
        while data := await reader.read(_READ_BYTES):
            if account is not None:
                account.hold(None, account.size + len(data), is_unfinished=False)
            message = parser.feed(data)
            if message is not None:
                return message
        return None
