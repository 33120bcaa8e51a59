"""Where the status is served, and who may see rendered texts there. No I/O."""

from __future__ import annotations

from pyconsul_client.formats.host_port import partition_host_port, split_host_port
from pyconsul_client.tool.addresses import split_address
from pyconsul_template.errors import ConfigError

PREFIX = "haproxy-socket:"
"""Of ``notify``, before the address."""

NO, LOCAL, ALL = "no", "local", "all"
"""Rendered texts are not shown, shown to this machine, or to whoever asks."""


def located(address: str) -> str:
    """Return a ``unix:`` address with its path; here ``//`` begins no host."""
    path = address.removeprefix("unix://")
    return address if path == address else f"unix:/{path.lstrip('/')}"


def shown_to(address: str, wanted: bool | None) -> str:
    """Return who sees rendered texts: ``NO``, ``LOCAL`` or ``ALL``.

    They may hold secrets: unless it was said, only an address that this machine
    alone reaches shows them.
    """
    if not address or wanted is False:
        return NO
    if wanted:
        return ALL
    try:
        path, host, _ = split_address(address)
    except ValueError:
        return NO  # Whoever listens there will say what is wrong.
    return LOCAL if path or _is_here(host) else NO


def may_read(host: str, shown: str) -> bool:
    """Whether a request that names this ``Host`` sees rendered texts.

    A web page can have its own name lead to our loopback address, but then that
    name is what the browser sends.
    """
    if shown != LOCAL or not host:
        return shown != NO
    try:
        return _is_here(partition_host_port(host)[0])
    except ValueError:
        return False


def _is_here(host: str) -> bool:
    if host == "localhost":
        return True
    import ipaddress  # Not at every start.

    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def check_address(where: str, address: str) -> None:
    """Raise ``ConfigError`` for what is neither a path nor HOST:PORT."""
    if not address.startswith("/"):
        try:
            split_host_port(address)
        except ValueError as error:
            text = f"{where}: {address!r} is neither /PATH nor HOST:PORT"
            raise ConfigError(text) from error
