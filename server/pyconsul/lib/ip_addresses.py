"""Tell IP addresses from host names."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address


def parse_ip(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address; return ``None`` if the text is not one."""
    try:
        return ip_address(text)
    except ValueError:
        return None


def is_ip(text: str) -> bool:
    """Return whether the text is an IP address."""
    return parse_ip(text) is not None


def canonical_address(text: str) -> str:
    """Return the same string for all spellings of an IP address; keep a host name."""
    # An IPv4 address has only one valid spelling, and parsing is slow.
    return str(parse_ip(text) or text) if ":" in text else text
