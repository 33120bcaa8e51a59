"""The connection between the main process and the bridge, a pair of Unix sockets."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import msgspec

from pyconsul.agent.restart.messages import AnyMessage, Failed, Message, Stopped
from pyconsul.types.errors import ConsulError
from pyconsul_support.platform.sockets import receive_descriptors, send_descriptors


class HandoverError(ConsulError):
    """The other process has failed, or does not respond."""


class PeerEndedError(HandoverError):
    """The other process has ended."""


class Channel:
    """Sends and receives messages. The methods raise ``HandoverError``.

    Only ``receive`` lets the event loop run, and it does so only between messages.
    """

    def __init__(self, sock: socket.socket) -> None:
        sock.set_inheritable(False)
        self.socket = sock
        self.peer_exit_status: int | None = None
        """The status with which the other process has stopped on request."""

    def send(self, message: Message, timeout_s: float | None = None) -> None:
        """Send a message and copies of its descriptors."""
        numbers: list[int] = []
        message.renumber(lambda number: numbers.append(number) or number)
        data = msgspec.msgpack.encode(message)
        try:
            self.socket.settimeout(timeout_s)
            self.socket.sendall(len(data).to_bytes(4) + len(numbers).to_bytes(4) + data)
            send_descriptors(self.socket, numbers)
        except OSError as error:
            raise _explained(error) from None

    def notify(self, message: Message) -> None:
        """Send a short message, unless the other process has ended."""
        with contextlib.suppress(HandoverError):
            self.send(message)

    async def wait(self) -> None:
        """Wait until a message has arrived or the other process has ended."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self.socket.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self.socket.fileno())

    async def receive[M: Message](self, kind: type[M]) -> M:
        """Wait for the next message, which must be of this kind."""
        await self.wait()
        return self.read(kind)

    def read[M: Message](self, kind: type[M], timeout_s: float | None = None) -> M:
        """Block until the next message arrives, which must be of this kind."""
        try:
            self.socket.settimeout(timeout_s)
            head = self._read(8)
            data = self._read(int.from_bytes(head[:4]))
            numbers = iter(receive_descriptors(self.socket, int.from_bytes(head[4:])))
            message: Message = msgspec.msgpack.decode(data, type=AnyMessage)
        except OSError as error:
            raise _explained(error) from None
        except msgspec.DecodeError as error:
            raise HandoverError(
                f"the handover has an unknown format: {error}"
            ) from None
        message.renumber(lambda _: next(numbers))
        if isinstance(message, kind):
            return message
        if isinstance(message, Failed):
            raise HandoverError(message.reason)
        if isinstance(message, Stopped):
            self.peer_exit_status = message.exit_status
            raise PeerEndedError("the agent was stopped during its restart")
        raise HandoverError(f"the handover has an unexpected {type(message).__name__}")

    def _read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            if not (more := self.socket.recv(size - len(data))):
                raise ConnectionResetError
            data += more
        return bytes(data)


def _explained(error: OSError) -> HandoverError:
    if isinstance(error, ConnectionError):
        return PeerEndedError("the other process has ended")
    if isinstance(error, TimeoutError):
        return HandoverError("the new program did not take over in time")
    return HandoverError(f"the handover has failed: {error.strerror}")
