"""The TLS server name of a check, which can be written with a trailing dot.

SNI omits the dot (RFC 6066), but some targets accept only the name as it was written.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable


async def with_tls_name[T](connect: Callable[[str], Awaitable[T]], host: str) -> T:
    """Connect with the name for SNI, and add its dot if the server rejects the name."""
    written = host.partition("%")[0]
    name = written.removesuffix(".") or "localhost"
    try:
        return await connect(name)
    except ssl.SSLError as error:
        # Any other failure can mean that the target behind a gateway is down. The
        # gateway's default site would then accept the name with the dot.
        if written != f"{name}." or "UNRECOGNIZED_NAME" not in str(error):
            raise
    return await connect(written)
