"""RPC calls from an agent that has no TLS certificate yet.

Each call uses its own connection, whose first byte is 7 (TLS without a client
certificate).
"""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.structs import replace

from pyconsul.net.rpc.codec.auto_config import map_request_after
from pyconsul.net.rpc.errors import RpcConnectionError, error_from_text
from pyconsul.net.rpc.framing import MIB, FramingError, PairReader, encode_pair
from pyconsul.net.tls import TAG_TLS_INSECURE, OutgoingTls, connect_streams
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul_support.formats.host_port import split_host_port

TIMEOUT_S = 10.0
CALL_PREFIX = "rpcinsecure error making call: "
_MAX_REPLY = 4 * MIB
_READ = 1 << 16
_NOT_LISTENING = (ConnectionRefusedError, ConnectionResetError, BrokenPipeError)


class NoResponseError(ConsulError):
    """A connection has failed or timed out, so the server has not rejected the call."""

    def __init__(self, text: str, *, was_sent: bool) -> None:
        super().__init__(text)
        self.was_sent = was_sent


async def call_without_certificate(
    address: str, tls: OutgoingTls, method: str, args: Any, timeout_s: float = TIMEOUT_S
) -> Reply:
    """Call an RPC method over TLS without presenting a client certificate.

    Servers accept only the methods in ``INSECURE_METHODS`` this way. ``timeout_s``
    limits the wait for the reply. Raises ``ConsulError``.
    """
    try:
        return await _call(address, tls, method, args, timeout_s)
    except ConsulError as error:
        if (older := map_request_after(error, args)) is None:
            raise
    return await _call(address, tls, method, older, timeout_s)


async def _call(
    address: str, tls: OutgoingTls, method: str, args: Any, timeout_s: float
) -> Reply:
    # Imported here because the table is large and most agents never need this call.
    from pyconsul.net.rpc.codec.methods import METHODS

    codec = METHODS[method]
    request = encode_pair(
        {"Seq": 1, "ServiceMethod": method}, codec.args_to_plain(args)
    )
    reader, writer = await _connect(address, tls)
    replies = PairReader(_MAX_REPLY)
    try:
        async with asyncio.timeout(timeout_s):
            writer.write(request)
            pair = None
            while pair is None:
                data = await reader.read(_READ)
                if not data:
                    raise ConnectionResetError("EOF")
                pair = replies.feed(data)
    except (OSError, FramingError) as error:
        reason = str(error) or "i/o timeout"
        raise NoResponseError(f"{CALL_PREFIX}{reason}", was_sent=True) from None
    finally:
        writer.transport.abort()  # No more data is expected.
    header, body = pair
    if refusal := str(header.get("Error", "")):
        raise error_from_text(f"{CALL_PREFIX}{refusal}")
    return codec.reply_from_plain(body, args)


async def probe_port(address: str, tls: OutgoingTls) -> None:
    """Raise ``ConsulError`` unless an address accepts a TCP connection.

    The connection has the source address of a call, and sends no data.
    """
    _, writer = await _connect(address, replace(tls, names=_without_tls))
    writer.transport.abort()


def _without_tls(host: str, port: int) -> None:
    """Return the certificate names that disable TLS for a connection."""


async def _connect(
    address: str, tls: OutgoingTls
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            host, port = split_host_port(address)
            return await connect_streams(host, port, tls, tag=TAG_TLS_INSECURE)
    except (OSError, ValueError) as error:
        reason = str(error) or "i/o timeout"
        text = f"rpcinsecure error establishing connection: {reason}"
        # A server that is not ready, or a proxy before it, closes new connections.
        if isinstance(error, _NOT_LISTENING):
            raise RpcConnectionError(text, sent=False) from None
        raise NoResponseError(text, was_sent=False) from None
