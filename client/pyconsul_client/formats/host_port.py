"""``HOST:PORT``, with brackets around an IPv6 address."""

from __future__ import annotations

PORT_MAX = 65535


def split_host_port(address: str, default: int | None = None) -> tuple[str, int]:
    """Return the host, without brackets, and the port.

    Where a ``default`` is given, what does not end in a port is a host, a bare
    IPv6 address too. Otherwise raises ValueError with Go's text.
    """
    host, colon, port = address.rpartition(":")
    is_port = port.isascii() and port.isdecimal() and int(port) <= PORT_MAX
    if default is None:
        if not colon:
            raise ValueError(f"address {address}: missing port in address")
        if not is_port:
            raise ValueError(f"address {port}: invalid port")
    elif not (colon and is_port) or (":" in host and not host.endswith("]")):
        return address.strip("[]"), default
    return host.strip("[]"), int(port)


def partition_host_port(address: str) -> tuple[str, str | None]:
    """Return the host, without brackets, and the port as it is written.

    The port is ``None`` where none is given; a bare IPv6 address is a host. Raises
    ValueError with Go's text for a bracket that is not closed.
    """
    if not address.startswith("["):
        host, colon, port = address.partition(":")
        return (address, None) if ":" in port else (host, port if colon else None)
    host, closed, rest = address[1:].partition("]")
    if not closed or (rest and not rest.startswith(":")):
        raise ValueError(f"address {address}: missing ']' in address")
    return host, rest[1:] if rest else None


def join_host_port(host: str, port: int) -> str:
    """Return ``host:port``; what looks like an IPv6 address gets brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
