"""RPC calls from an agent that has no TLS certificate yet.

Each call uses its own connection, whose first byte is 7 (TLS without a client
certificate).
"""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.structs import replace

from pyconsul.net.rpc.errors import RpcConnectionError, error_from_text
from pyconsul.net.rpc.framing import MIB, FramingError, PairReader, encode_pair
from pyconsul.net.tls import TAG_TLS_INSECURE, OutgoingTls, connect_streams
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul_support.formats.host_port import split_host_port

TIMEOUT_S = 10.0
_MAX_REPLY = 4 * MIB
_READ = 1 << 16
_NOT_LISTENING = (ConnectionRefusedError, ConnectionResetError, BrokenPipeError)


async def call_without_certificate(
    address: str, tls: OutgoingTls, method: str, args: Any, timeout_s: float = TIMEOUT_S
) -> Reply:
    """Call an RPC method over TLS without presenting a client certificate.

    Servers accept only the methods in ``INSECURE_METHODS`` this way. ``timeout_s``
    limits the wait for the reply. Raises ``ConsulError``.
    """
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
        raise ConsulError(f"rpcinsecure error making call: {reason}") from None
    finally:
        writer.transport.abort()  # No more data is expected.
    header, body = pair
    if refusal := str(header.get("Error", "")):
        raise error_from_text(f"rpcinsecure error making call: {refusal}")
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
        raise ConsulError(text) from None
