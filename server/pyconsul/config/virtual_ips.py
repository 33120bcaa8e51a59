"""The keys that select the address range of virtual IPs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_network
from typing import Any

from pyconsul.config.model import AgentConfig

_ADDRESSES_MIN = 4


def _cidr(raw: Mapping[str, Any], version: int) -> str:
    return raw.get("connect", {}).get(f"virtual_ip_cidr_v{version}") or ""


def range_errors(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error for each range that cannot be used."""
    for version in (4, 6):
        if (text := _cidr(raw, version)) and not _is_usable(text, version):
            yield (
                f"connect.virtual_ip_cidr_v{version} must be an IPv{version} CIDR "
                f'block of at least {_ADDRESSES_MIN} addresses, not "{text}"'
            )


def _is_usable(text: str, version: int) -> bool:
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        return False
    return network.version == version and network.num_addresses >= _ADDRESSES_MIN


def virtual_cidr(config: AgentConfig) -> str:
    """Return a server's configured range, or ``""``.

    IPv6 needs its key, because existing clusters on IPv6 have IPv4 virtual IPs.
    """
    return (":" in config.bind_addr and _cidr(config.raw, 6)) or _cidr(config.raw, 4)
