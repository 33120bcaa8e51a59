"""Where servers listen: ``[::]`` means every address of the machine, IPv4 too.

asyncio alone would take IPv6 only there, whatever the system's rule is.
"""

from __future__ import annotations

import socket
from typing import Any

MAPPED = "::ffff:"
"""Before the address of an IPv4 peer of such a listener (RFC 4291 2.5.5.2)."""


def place(host: str, port: int) -> dict[str, Any]:
    """Return the arguments of ``create_server`` that say where; raises ``OSError``."""
    if host != "::" or not socket.has_dualstack_ipv6():
        return {"host": host, "port": port}
    family = socket.AF_INET6
    return {
        "sock": socket.create_server((host, port), family=family, dualstack_ipv6=True)
    }


def peer_address(peer: tuple[Any, ...] | None) -> str:
    """Return the address of a socket's peer, ``""`` for one without."""
    return str(peer[0]).removeprefix(MAPPED) if peer else ""
