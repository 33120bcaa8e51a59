"""The common IP address filters of the ``ansible.utils`` collection.

As observed there, an invalid value gives ``False``, and most queries that do not apply
to a valid value give ``None``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from jinja2 import Undefined

Ip = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def _parsed(value: Any) -> tuple[str, Ip]:
    """Return the text of an address, which can be given as a number, and its value."""
    address, slash, prefix = str(value).partition("/")
    if address.isdecimal() and value != 0:
        address = str(ipaddress.ip_address(int(address)))
    text = address + slash + prefix
    ip, zone = ipaddress.ip_interface(text), address.partition("%")[2]
    # Python accepts any text as a zone, even several lines.
    if zone and not (ip.is_link_local and re.fullmatch(r"[\w.-]{1,15}", zone, re.A)):
        raise ValueError(f"{text!r} has an invalid zone")
    return text, ip


def _network(value: Any) -> Any:
    return _parsed(value)[1].network


def _is_list(value: object) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, str | Undefined)


def _size(ip: Ip) -> int:
    return ip.network.num_addresses


def _is_network(ip: Ip) -> bool:
    return _size(ip) > 1 and ip.ip == ip.network.network_address


def _is_host(ip: Ip) -> bool:
    return _size(ip) == 2 or not _is_network(ip)


def _usable(ip: Ip) -> tuple[Any, Any]:
    """Return the first and last address that a host in the network can have."""
    if _size(ip) == 1:
        raise ValueError(f"{ip.ip} is not a network; add a prefix length")
    reserved = int(_size(ip) > 2)
    return ip.network[reserved], ip.network[-1 - reserved]


def _usable_at(ip: Ip, offset: int) -> str | None:
    first, last = _usable(ip)
    return (
        str(ip.ip + offset) if int(first) <= int(ip.ip) + offset <= int(last) else None
    )


_PROPERTIES: dict[str, Callable[[Ip], Any]] = {
    "address": lambda ip: str(ip.ip) if ip.version == 6 or _is_host(ip) else None,
    "address/prefix": lambda ip: _is_host(ip) and str(ip),
    "bool": lambda _: True,
    "broadcast": lambda ip: str(ip.network[-1]) if _size(ip) > 2 else None,
    "cidr": str,
    "first_usable": lambda ip: str(_usable(ip)[0]),
    "host": lambda ip: str(ip) if _is_host(ip) else None,
    "hostmask": lambda ip: str(ip.hostmask),
    "ip/prefix": lambda ip: str(ip) if _size(ip) > 1 and _is_host(ip) else None,
    "ip_netmask": lambda ip: (
        f"{ip.ip} {ip.netmask}" if _size(ip) > 1 and _is_host(ip) else None
    ),
    "last_usable": lambda ip: str(_usable(ip)[1]),
    "net": lambda ip: str(ip) if _is_network(ip) else None,
    "netmask": lambda ip: str(ip.netmask),
    "network": lambda ip: str(ip.network[0]),
    "network_netmask": lambda ip: f"{ip.network[0]} {ip.netmask}",
    "next_usable": lambda ip: _usable_at(ip, 1),
    "prefix": lambda ip: ip.network.prefixlen,
    "previous_usable": lambda ip: _usable_at(ip, -1),
    "range_usable": lambda ip: "-".join(map(str, _usable(ip))),
    "revdns": lambda ip: f"{ip.ip.reverse_pointer}.",
    "size": _size,
    "size_usable": lambda ip: {1: 0, 2: 2}.get(_size(ip), _size(ip) - 2),
    "subnet": lambda ip: str(ip.network),
    "type": lambda ip: "network" if _is_network(ip) else "address",
    "version": lambda ip: ip.version,
}
_TESTS: dict[str, Callable[[Ip], bool]] = {
    "": lambda _: True,
    "link-local": lambda ip: ip.ip.is_link_local,
    "loopback": lambda ip: ip.ip.is_loopback,
    "multicast": lambda ip: ip.ip.is_multicast,
    "private": lambda ip: not ip.ip.is_global,
    "public": lambda ip: ip.ip.is_global and not ip.ip.is_multicast,
    "unicast": lambda ip: not ip.ip.is_multicast,
}
_ALIASES = {
    **{"ip": "address", "host/prefix": "address/prefix", "wildcard": "hostmask"},
    **{"network_id": "network", "network/prefix": "subnet", "v4": "ipv4", "v6": "ipv6"},
}


def ipaddr(value: Any, query: str | int = "", version: int = 0) -> Any:
    """Test an address or network, or return one of its properties.

    For a list, the query is applied to each item, and empty results are omitted.
    """
    if _is_list(value):
        return [found for item in value if (found := ipaddr(item, query, version))]
    try:
        text, ip = _parsed(value)
    except ValueError:
        return False
    name = _ALIASES.get(str(query), str(query))
    return version in (0, ip.version) and _query(text, ip, name)


def _query(text: str, ip: Ip, query: str) -> Any:
    length = ip.network.prefixlen
    suffix = f"/{length}" if "/" in text else ""
    if query in _TESTS:
        return text if _TESTS[query](ip) else None
    if query in _PROPERTIES:
        return _PROPERTIES[query](ip)
    if query == "int":
        return f"{int(ip.ip)}{suffix}" if suffix else int(ip.ip)
    if query == "wrap":
        return f"[{ip.ip}]{suffix}" if ip.version == 6 else text
    if query in ("ipv4", "ipv6"):
        return text if query == f"ipv{ip.version}" else _other_version(ip)
    if query.removeprefix("-").isdecimal():
        return (
            text
            if _size(ip) == 1
            else (host := nthhost(text, query)) and f"{host}/{length}"
        )
    try:
        return text if network_in_network(query, text) else None
    except ValueError:
        raise ValueError(f"{query!r} is neither a query nor a network") from None


def _other_version(ip: Ip) -> str | bool:
    length = ip.network.prefixlen
    if ip.version == 4:
        return f"::ffff:{ip.ip}/{length + 96}"
    high, low = divmod(int(ip.ip), 1 << 32)
    return (
        high in (0, 0xFFFF)
        and length >= 96
        and f"{ipaddress.IPv4Address(low)}/{length - 96}"
    )


ipv4 = partial(ipaddr, version=4)
ipv6 = partial(ipaddr, version=6)


def ipwrap(value: Any) -> Any:
    """Put IPv6 addresses in brackets, and return everything else unchanged."""
    if _is_list(value):
        return [ipwrap(item) for item in value]
    return (":" in str(value) and ipaddr(value, "wrap")) or value


def ipmath(value: Any, amount: int) -> str:
    """Add a number to an address."""
    return str(_parsed(value)[1].ip + amount)


def nthhost(value: Any, query: int | str) -> str | bool:
    """Return the address with an index in a network."""
    try:
        return str(_network(value)[int(query)])
    except IndexError, ValueError:
        return False


def next_nth_usable(value: Any, offset: int) -> str | None:
    """Return a later host address in the same network."""
    return _usable_at(_parsed(value)[1], offset)


def previous_nth_usable(value: Any, offset: int) -> str | None:
    """Return an earlier host address in the same network."""
    return next_nth_usable(value, -offset)


def ipsubnet(value: Any, query: int | str = "", index: int | None = None) -> str | bool:
    """Count or select the subnets of a network, or the networks around an address."""
    if not ipaddr(value):
        return False
    network = _network(value)
    if query == "":
        return str(network)
    if not str(query).isdecimal():
        if not network_in_network(query, value):
            raise ValueError(f"{value} is not in {query}")
        offset = int(network[0]) - int(_network(query)[0])
        return str(offset // network.num_addresses + 1)
    length, bits = int(query), network.max_prefixlen
    try:
        if network.num_addresses == 1:
            return str(network.supernet(new_prefix=range(length, bits)[index or 0]))
        if not network.prefixlen <= length <= bits:
            raise ValueError(f"{network} has no subnet with the prefix length {length}")
        if index is None:
            return str(1 << length - network.prefixlen)
        return f"{network[int(index) << bits - length]}/{length}"
    except IndexError:
        return False


def network_in_network(value: Any, test: Any) -> bool:
    """Return whether the address or network ``test`` is in the network ``value``."""
    outer = _network(value)
    try:
        inner = _network(test)
    except ValueError:
        return False  # For example, an instance's address can be a host name.
    return outer.version == inner.version and inner.subnet_of(outer)


def network_in_usable(value: Any, test: Any) -> bool:
    """Return whether ``test`` is within the host addresses of the network ``value``."""
    first, last = _usable(_parsed(value)[1])
    if not network_in_network(value, test):
        return False
    inner = _network(test)
    return first <= inner[0] <= inner[-1] <= last


def reduce_on_network(value: Any, network: Any) -> list[Any]:
    """Return the addresses of a list that are in a network."""
    return [item for item in value if network_in_network(network, item)]


def cidr_merge(value: Any, action: str = "merge") -> list[str] | str | None:
    """Return the fewest networks with these addresses, or one that spans them."""
    networks = [*map(_network, value)]
    if action == "merge":
        groups = ([n for n in networks if n.version == version] for version in (4, 6))
        return [str(n) for group in groups for n in ipaddress.collapse_addresses(group)]
    if action != "span":
        raise ValueError("action must be merge or span")
    if not networks:
        return None
    span = networks[0]
    while not all(network.subnet_of(span) for network in networks):
        span = span.supernet()
    return str(span)
