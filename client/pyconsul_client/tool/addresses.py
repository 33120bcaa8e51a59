"""Where the status of a tool is served: ``HOST:PORT`` or ``unix:PATH``."""

from __future__ import annotations

from ..formats.host_port import split_host_port


def split_address(address: str) -> tuple[str, str, int]:
    """Return the path of ``unix:PATH``, else an empty one, host and port.

    A port alone is one of this machine. Raises ValueError for anything else.
    """
    if address.startswith("unix:"):
        return address.removeprefix("unix:").removeprefix("//"), "", 0
    try:
        host, port = split_host_port(address if ":" in address else f":{address}")
    except ValueError:
        raise ValueError(f"{address!r} is not HOST:PORT or unix:/PATH") from None
    return "", host or "127.0.0.1", port
