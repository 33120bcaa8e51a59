"""Validate listen and socket addresses, and decide who can read ``/render``.

The addresses are those of the status server and of HAProxy's stats socket. This module
does no I/O.
"""

from __future__ import annotations

from pyconsul_support.formats.host_port import partition_host_port, split_host_port
from pyconsul_support.platform.sockets import HAS_UNIX_SOCKETS, NO_UNIX_SOCKETS
from pyconsul_support.runtime.addresses import split_address
from pyconsul_template.errors import ConfigError

PREFIX = "haproxy-socket:"
"""The prefix of a ``notify`` value that holds an HAProxy socket address."""

NO, LOCAL, ALL = "no", "local", "all"
"""Rendered output is visible to no client, to local clients only, or to all clients."""


def normalize_address(address: str) -> str:
    """Convert an address of the form ``unix://PATH`` to ``unix:/PATH``.

    Other addresses are returned unchanged.
    """
    path = address.removeprefix("unix://")
    return address if path == address else f"unix:/{path.lstrip('/')}"


def render_visibility(address: str, wanted: bool | None) -> str:
    """Return which HTTP clients can read rendered files at the ``/render`` endpoint.

    ``wanted`` is the user's setting. ``True`` allows all clients (``ALL``), and
    ``False`` allows none (``NO``).

    The default, ``None``, is cautious because rendered files might contain secrets. It
    allows local clients (``LOCAL``) if the server's ``address`` is a loopback address
    or a Unix socket, and no clients otherwise.
    """
    if not address or wanted is False:
        return NO
    if wanted:
        return ALL
    try:
        path, host, _ = split_address(address)
    except ValueError:
        return NO  # The status server reports the invalid address.
    return LOCAL if path or is_loopback(host) else NO


def may_read(host: str, shown: str) -> bool:
    """Return whether a request whose ``Host`` header is ``host`` can read ``/render``.

    ``shown`` is the endpoint's access level: ``NO`` denies every request, and ``ALL``
    allows every request. ``LOCAL`` requires the header, if there is one, to name a
    loopback address. This prevents DNS rebinding: a web page can point its own name to
    the loopback address, but the browser then sends that name as the host.
    """
    if shown != LOCAL or not host:
        return shown != NO
    try:
        return is_loopback(partition_host_port(host)[0])
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Return whether a host name or an IP address is that of the loopback interface."""
    if host == "localhost":
        return True
    import ipaddress  # Imported lazily to speed up startup.

    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def check_address(where: str, address: str) -> None:
    """Raise ``ConfigError`` unless the address is an absolute path or HOST:PORT."""
    if address.startswith("/") and not HAS_UNIX_SOCKETS:
        raise ConfigError(f"{where}: {NO_UNIX_SOCKETS}")
    if not address.startswith("/"):
        try:
            split_host_port(address)
        except ValueError as error:
            text = f"{where}: {address!r} is neither /PATH nor HOST:PORT"
            raise ConfigError(text) from error
