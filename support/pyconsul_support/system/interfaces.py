"""List the IP addresses of this host's network interfaces."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable

import psutil

from ..formats.sockaddr import Interface

_FLAGS = {
    name: name for name in ("up", "broadcast", "loopback", "running", "multicast")
}
_FLAGS["pointopoint"] = "point-to-point"
_PROBES = {socket.AF_INET: "198.51.100.1", socket.AF_INET6: "2001:db8::1"}


def interfaces() -> list[Interface]:
    """Return every address of every interface, in the order of the interfaces.

    If the system does not list them, return the default routes' source addresses.
    """
    routed = {address for family in _PROBES if (address := _routed(family))}
    try:
        return _listed(routed)
    except OSError:
        return [
            Interface(
                name="default",
                address=ip,
                prefix=128 if ":" in ip else 32,
                default=True,
            )
            for ip in routed
        ]


def _routed(family: socket.AddressFamily) -> str:
    """Return the source address of the default route, or ``""`` if there is none."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            # No packet is sent: connecting a datagram socket only selects a route.
            probe.connect((_PROBES[family], 9))
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def _listed(routed: set[str]) -> list[Interface]:
    networks = {name: dict[str, int]() for _, name in sorted(socket.if_nameindex())}
    for label, addresses in psutil.net_if_addrs().items():
        # A labelled address such as eth0:1 still belongs to eth0.
        prefixes = networks.setdefault(label.partition(":")[0], {})
        for address in addresses:
            if address.family in _PROBES:
                ip = ipaddress.ip_address(address.address.partition("%")[0])
                mask = address.netmask and ipaddress.ip_address(address.netmask)
                prefixes[str(ip)] = int(mask).bit_count() if mask else ip.max_prefixlen
    flags = {
        name: _flags(state.flags, state.isup, networks.get(name, {}))
        for name, state in psutil.net_if_stats().items()
    }
    return [
        Interface(
            name=name,
            address=ip,
            prefix=prefixes[ip],
            flags=flags.get(name, frozenset()),
            default=not routed.isdisjoint(prefixes),
        )
        for name, prefixes in networks.items()
        for ip in sorted(prefixes, key=lambda ip: ":" in ip)
    ]


def _flags(listed: str, is_up: bool, addresses: Iterable[str]) -> frozenset[str]:
    if listed:
        return frozenset(_FLAGS[flag] for flag in _FLAGS.keys() & listed.split(","))
    # Windows lists no flags.
    flags = {"up", "running"} if is_up else set[str]()
    if any(ipaddress.ip_address(ip).is_loopback for ip in addresses):
        flags.add("loopback")
    return frozenset(flags)
