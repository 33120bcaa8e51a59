"""Recognize the IP addresses and host names that a proxy can use as a server.

Consul accepts almost any text as an address, so only known forms may reach a file.
"""

from __future__ import annotations

import re
from functools import lru_cache

HOST_LENGTH_MAX = 253  # RFC 1035, section 2.3.4
_LABEL = r"[A-Za-z0-9_-]{1,63}"
_HOST_NAME = re.compile(rf"(?:{_LABEL}\.)*({_LABEL})\.?").fullmatch
_NUMBER = re.compile(r"[0-9]+|0[xX][0-9a-fA-F]*").fullmatch


def parse_host(address: str) -> tuple[str, bool] | None:
    """Return a host and whether it is an IP address, or ``None`` if it is unusable."""
    return _parse_host(address) if len(address) <= HOST_LENGTH_MAX else None


@lru_cache(16_384)
def _parse_host(address: str) -> tuple[str, bool] | None:
    import ipaddress  # Imported lazily to speed up startup.

    # A resolver reads a name such as 1234 or 0x7f.1 as an address.
    if (match := _HOST_NAME(address)) and not _NUMBER(match[1]):
        # To HAProxy, _x is an SRV record. To nginx, unix:80 is a socket file.
        is_special = address.startswith("_") or address.lower() == "unix"
        return None if is_special else (address, False)
    try:
        if address.startswith("[") and address.endswith("]"):
            ip = ipaddress.IPv6Address(address[1:-1])
        else:
            ip = ipaddress.ip_address(address)
    except ValueError:
        return None
    if isinstance(ip, ipaddress.IPv6Address):
        ip = ip.ipv4_mapped or ip
    # With 0.0.0.0, HAProxy would connect to its own address.
    return None if "%" in address or ip.is_unspecified else (str(ip), True)
