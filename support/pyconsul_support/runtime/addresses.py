"""Parse the address of a tool's status server: ``HOST:PORT`` or ``unix:PATH``."""

from __future__ import annotations

from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.platform.sockets import HAS_UNIX_SOCKETS, NO_UNIX_SOCKETS


def split_address(address: str) -> tuple[str, str, int]:
    """Parse an address into ``(socket path, host, port)``; unused parts are empty.

    A bare port means 127.0.0.1. Raises ValueError for an invalid address.
    """
    if address.startswith("unix:"):
        if not HAS_UNIX_SOCKETS:
            raise ValueError(NO_UNIX_SOCKETS)
        return address.removeprefix("unix:").removeprefix("//"), "", 0
    try:
        host, port = split_host_port(address if ":" in address else f":{address}")
    except ValueError:
        raise ValueError(f"{address!r} is not HOST:PORT or unix:/PATH") from None
    return "", host or "127.0.0.1", port
