"""Socket options and address families that differ between systems."""

from __future__ import annotations

import errno
import os
import select
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from asyncio import BufferedProtocol, Server, StreamReader, StreamWriter
    from collections.abc import Awaitable

HAS_UNIX_SOCKETS = sys.platform != "win32"
"""Whether Unix sockets work. Python for Windows has none."""
NO_UNIX_SOCKETS = "Unix sockets are not available on Windows; use a TCP address"

HAS_NAMED_PIPES = sys.platform == "win32"
"""Whether ``connect_named_pipe`` works."""
DOCKER_HOST = (
    "npipe:////./pipe/docker_engine"
    if sys.platform == "win32"
    else "unix:///var/run/docker.sock"
)
"""The Docker daemon's default address."""

ReplyAddress = tuple[Any, ...]
"""A reply destination: the peer address, optionally paired with packet info."""
Receive = Callable[[int], tuple[bytes, ReplyAddress]]
Send = Callable[[bytes, ReplyAddress], object]

_SIO_UDP_CONNRESET = 0x9800000C
_V4 = struct.Struct("=i4s4s")
_V6 = struct.Struct("=16sI")
_CONTROL_BYTES = 128
_DESCRIPTORS_MAX = 200  # Linux passes at most 253 in one message.
_TCPI_BACKOFF = 4  # the offset in <linux/tcp.h>


def bind_advice(error: OSError, port: int) -> str:
    """Return text to append to the error if the port needs a capability."""
    if sys.platform == "linux" and error.errno == errno.EACCES and 0 < port < 1024:
        return (
            ". Ports below 1024 need a capability: set "
            "AmbientCapabilities=CAP_NET_BIND_SERVICE in the systemd unit. setcap "
            "works only on the single-file program from pyconsul's zip."
        )
    return ""


def unix_socket(kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a new Unix socket. Raises ``OSError`` on Windows."""
    if sys.platform == "win32":
        raise OSError(NO_UNIX_SOCKETS)
    else:
        return socket.socket(socket.AF_UNIX, kind)


def send_descriptors(connection: socket.socket, numbers: list[int]) -> None:
    """Send copies of descriptors over a Unix socket. Raises ``OSError`` on Windows."""
    if sys.platform == "win32":
        raise OSError(NO_UNIX_SOCKETS)
    else:
        for at in range(0, len(numbers), _DESCRIPTORS_MAX):
            socket.send_fds(connection, [b"."], numbers[at : at + _DESCRIPTORS_MAX])


def receive_descriptors(connection: socket.socket, count: int) -> list[int]:
    """Receive what ``send_descriptors`` has sent; no child inherits them."""
    if sys.platform == "win32":
        raise OSError(NO_UNIX_SOCKETS)
    else:
        numbers: list[int] = []
        while len(numbers) < count:
            data, batch, flags, _ = socket.recv_fds(connection, 1, _DESCRIPTORS_MAX)
            if not data:
                raise ConnectionResetError
            if flags & socket.MSG_CTRUNC:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            numbers += batch
        for number in numbers:
            os.set_inheritable(number, False)
        return numbers


def is_backing_off(connection: socket.socket | None) -> bool:
    """Return whether Linux reports that TCP is delaying a retransmission."""
    # The layout of the result is Linux's.
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO") and connection:
        with suppress(OSError, ValueError):  # uvloop raises the latter after a close.
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)
            # QEMU's user mode returns only four bytes (observed with 7.2).
            return len(info) > _TCPI_BACKOFF and info[_TCPI_BACKOFF] > 0
    return False


def discard_unsent(connection: socket.socket) -> None:
    """Make closing a connection reset it, so that TCP delivers nothing afterwards."""
    with suppress(OSError, ValueError):
        linger = struct.pack("ii", 1, 0)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)


async def open_unix_connection(path: str) -> tuple[StreamReader, StreamWriter]:
    """Connect to a Unix socket. Raises ``OSError``, always on Windows."""
    if sys.platform == "win32":
        raise OSError(NO_UNIX_SOCKETS)
    else:
        import asyncio

        return await asyncio.open_unix_connection(path)


async def start_unix_server(
    serve: Callable[[StreamReader, StreamWriter], Awaitable[None]],
    path: str,
    *,
    limit: int,
) -> Server:
    """Listen on a Unix socket. Raises ``OSError``, always on Windows."""
    if sys.platform == "win32":
        raise OSError(NO_UNIX_SOCKETS)
    else:
        import asyncio

        return await asyncio.start_unix_server(serve, path, limit=limit)


def limit_unacknowledged(sock: socket.socket, milliseconds: int) -> None:
    """Close a TCP connection whose sent data is not acknowledged in time, on Linux."""
    if option := getattr(socket, "TCP_USER_TIMEOUT", None):
        sock.setsockopt(socket.IPPROTO_TCP, option, milliseconds)


async def connect_named_pipe(protocol: BufferedProtocol, path: str) -> None:
    """Connect ``protocol`` to a pipe such as ``//./pipe/NAME``; raises ``OSError``."""
    if sys.platform == "win32":
        from .windows_pipes import connect

        await connect(protocol, path.replace("/", "\\"))
    else:
        raise OSError("named pipes exist only on Windows; use unix:// or tcp://")


def bind_listener(sock: socket.socket, address: tuple[str, int]) -> None:
    """Bind a TCP or UDP socket to a port that no second process can bind.

    A restarted process can bind the port while old connections are in ``TIME_WAIT``.
    """
    is_tcp = sock.type == socket.SOCK_STREAM
    if sys.platform == "win32":
        # For TCP, the default is right: SO_REUSEADDR would take a port that is in use,
        # and SO_EXCLUSIVEADDRUSE would fail until the old connections have expired.
        if not is_tcp:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
            _ignore_unreachable_ports(sock)
    elif is_tcp:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(address)


def _ignore_unreachable_ports(sock: socket.socket) -> None:
    """Stop Windows from failing a receive after a packet was sent to a closed port.

    This only saves work: readers must still survive a ``ConnectionResetError``.
    """
    if sys.platform == "win32":
        import ctypes  # Neither socket.ioctl nor pywin32 supports this request.
        from ctypes import byref, wintypes

        ctypes.windll.ws2_32.WSAIoctl(
            ctypes.c_size_t(sock.fileno()),
            wintypes.DWORD(_SIO_UDP_CONNRESET),
            *(byref(wintypes.BOOL(False)), ctypes.sizeof(wintypes.BOOL)),
            *(None, 0, byref(wintypes.DWORD()), None, None),
        )


def udp_error(error: OSError) -> OSError:
    """Return a connected UDP socket's error as Linux reports it.

    Windows reports "port unreachable" as a reset.
    """
    if isinstance(error, ConnectionResetError):
        return ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
    return error


def udp_exchange(udp: socket.socket, host: str) -> tuple[Receive, Send]:
    """Return the functions that receive queries and send replies on a UDP socket.

    ``host`` is the socket's bind address. For a wildcard address on Linux, the
    functions send each reply from the address that received the query.
    """
    if sys.platform == "linux" and host in ("0.0.0.0", "::"):
        if host == "::":
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)

        def receive(size: int) -> tuple[bytes, ReplyAddress]:
            data, control, _, address = udp.recvmsg(size, _CONTROL_BYTES)
            return data, (address, [_reply_pktinfo(*item) for item in control])

        def send(data: bytes, where: ReplyAddress) -> object:
            address, control = where
            return udp.sendmsg([data], control, 0, address)

        return receive, send
    return udp.recvfrom, udp.sendto


if sys.platform == "linux":

    def _reply_pktinfo(level: int, kind: int, data: bytes) -> tuple[int, int, bytes]:
        """Return ancillary data that sends a reply from the query's destination.

        The arguments are the ``IP_PKTINFO`` or ``IPV6_PKTINFO`` data of the query.
        """
        if level == socket.IPPROTO_IP:
            _, local, _ = _V4.unpack(data[: _V4.size])
            return level, kind, _V4.pack(0, local, bytes(4))
        local, interface = _V6.unpack(data[: _V6.size])
        is_local_link = local[:2] == b"\xfe\x80"
        return level, kind, _V6.pack(local, interface if is_local_link else 0)


def is_readable(descriptor: int) -> bool:
    """Return whether a socket has data to read, or has been closed by its peer."""
    if sys.platform == "win32":
        return bool(select.select([descriptor], [], [], 0)[0])
    # ``select`` rejects descriptors above 1023.
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))
