"""The address range of virtual IPs, of which the state store keeps only offsets."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import NamedTuple

OFFSET_MAX = (1 << 28) - 2
_IPV4_MAPPED = 0xFFFF << 32
"""Consul stores an offset as an IPv4-mapped address, and adds all of it (observed)."""


class VirtualRange(NamedTuple):
    """Converts between offsets and the addresses of a network."""

    network: IPv4Network | IPv6Network

    @property
    def offset_max(self) -> int:
        """The highest offset that can be assigned."""
        return min(self.network.num_addresses - 2, OFFSET_MAX)

    @property
    def _start(self) -> int:
        return _IPV4_MAPPED if self.network.num_addresses > _IPV4_MAPPED else 0

    def address(self, offset: int) -> str:
        """Return the address at an offset, or ``""`` if the range is too small."""
        if offset > self.offset_max:
            return ""
        return str(self.network[self._start + offset])

    def offset_of(self, address: str) -> int:
        """Return the offset of a virtual IP, or 0 for any other address."""
        try:
            parsed = ip_address(address)
        except ValueError:
            return 0
        offset = int(parsed) - int(self.network.network_address) - self._start
        return offset if parsed in self.network and 0 < offset <= self.offset_max else 0


DEFAULT_RANGE = VirtualRange(IPv4Network("240.0.0.0/4"))


def parse_range(cidr: str) -> VirtualRange:
    """Return the range of a CIDR block, or the default; raises ``ValueError``."""
    return VirtualRange(ip_network(cidr, strict=False)) if cidr else DEFAULT_RANGE
