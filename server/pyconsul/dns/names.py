"""Parse names under the Consul domain into a lookup type, name, tag and datacenter."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address

import msgspec
from msgspec.structs import replace

from pyconsul.lib.ip_addresses import parse_ip

_KEYWORDS = frozenset(("service", "connect", "ingress", "node", "query", "addr"))
_PEERED_KINDS = frozenset(("service", "connect", "node", "virtual"))


class Lookup(msgspec.Struct, frozen=True):
    """The parts of a DNS query name under the Consul domain.

    ``kind`` is the lookup type, such as ``service`` or ``node``, or ``none`` for a
    malformed name. ``datacenter`` is empty for the local datacenter. ``port`` is the
    name of the selected port of a service that has several. ``peer`` selects imported
    services and nodes.
    """

    kind: str
    subject: str = ""
    tag: str = ""
    datacenter: str = ""
    port: str = ""
    peer: str = ""
    sameness_group: str = ""


NOTHING = Lookup("none")


def strip_domain(name: str, domain: str) -> str | None:
    """Return the labels of ``name`` before ``domain``.

    Returns ``None`` if the name is not under that domain.
    """
    if name == domain:
        return ""
    if name.endswith("." + domain):
        return name[: -len(domain) - 1]
    return None


def parse_name(prefix: str, *, is_srv: bool) -> Lookup:
    """Parse a query name, without its Consul domain suffix, into a ``Lookup``.

    ``prefix`` must be in lower case. Its labels are read from right to left.
    """
    labels = prefix.split(".") if prefix else []
    # In ``SERVICE.service.NAME.port[.DC]``, the port's name can be any label.
    for at in range(len(labels) - 1, 2, -1):
        if labels[at] == "port" and labels[at - 2] == "service":
            rest = labels[at + 1 :]
            lookup = _parse_labels(labels[: at - 1] + rest, is_srv)
            if lookup.kind == "service" and _KEYWORDS.isdisjoint(rest):
                return replace(lookup, port=labels[at - 1])
    return _parse_labels(labels, is_srv)


def is_partial_name(prefix: str) -> bool:
    """Return whether ``prefix`` is only the end of a lookup name, like ``service.dc1``.

    The result depends on the syntax alone, so it reveals nothing about the catalog.
    """
    lookup = parse_name(prefix, is_srv=False)
    if lookup.kind == "none":
        return not prefix or any(
            parse_name(f"{start}.{prefix}", is_srv=True).kind != "none"
            for start in ("x", "x.service", "x.service.x")
        )
    # ``_tcp.service`` is the end of an RFC 2782 name.
    is_protocol = lookup.kind == "service" and prefix.startswith("_")
    is_protocol = is_protocol and lookup.subject == prefix.partition(".")[0]
    # In ``service.query.port``, the port's name looks like a lookup type.
    return is_protocol or parse_name(f"x.{prefix}", is_srv=False).port != lookup.port


def _parse_labels(labels: list[str], is_srv: bool) -> Lookup:
    for at in range(len(labels) - 1, -1, -1):
        label = labels[at]
        rfc2782_short = is_srv and label.startswith("_")
        if label not in _KEYWORDS and not rfc2782_short:
            continue
        parts = labels[: at + 1] if rfc2782_short else labels[:at]
        kind = "service" if rfc2782_short else label
        locality = labels[at + 1 :]
        datacenter = _datacenter(locality, kind)
        if datacenter is not None and parts:
            return _lookup(kind, parts, datacenter)
        if parts and (peer := _peer(locality, kind)):
            return replace(_lookup(kind, parts, ""), peer=peer)
        if parts and locality[1:] == ["sg"] and kind in ("service", "connect"):
            return replace(_lookup(kind, parts, ""), sameness_group=locality[0])
        break
    # This comes last, so that a datacenter can be named "virtual".
    if "virtual" in labels[1:]:
        at = len(labels) - 1 - labels[::-1].index("virtual")
        datacenter = _datacenter(labels[at + 1 :], "virtual")
        if datacenter is not None:
            return Lookup("virtual", labels[at - 1], "", datacenter)
        if peer := _peer(labels[at + 1 :], "virtual"):
            return Lookup("virtual", labels[at - 1], peer=peer)
    return NOTHING


def _peer(locality: list[str], kind: str) -> str:
    """Return ``NAME`` if the labels after the lookup type are ``NAME.peer``."""
    return locality[0] if locality[1:] == ["peer"] and kind in _PEERED_KINDS else ""


def _datacenter(locality: list[str], kind: str) -> str | None:
    """Return the datacenter name from the labels after a DNS name's lookup type.

    The labels ``dc1`` and ``dc1.dc`` both give ``dc1``, and no labels give ``""``. Any
    other labels give ``None``. A prepared query name (``kind`` is ``query``) cannot use
    the ``.dc`` form.
    """
    if len(locality) < 2:
        return "".join(locality)
    is_labelled = len(locality) == 2 and locality[1] == "dc" and kind != "query"
    return locality[0] if is_labelled else None


def _lookup(kind: str, parts: list[str], datacenter: str) -> Lookup:
    rfc2782 = len(parts) == 2 and all(p.startswith("_") for p in parts)
    if kind == "query" and rfc2782:
        return Lookup(kind, parts[0][1:], "", datacenter)
    if kind == "service":
        if rfc2782:
            tag = parts[1][1:]
            tag = "" if tag == "tcp" else tag
            return Lookup(kind, parts[0][1:], tag, datacenter)
        return Lookup(kind, parts[-1], ".".join(parts[:-1]), datacenter)
    if kind in ("connect", "ingress"):
        return Lookup(kind, parts[-1], "", datacenter)
    if kind == "addr" and len(parts) != 1:
        return NOTHING
    return Lookup(kind, ".".join(parts), "", datacenter)


def parse_reverse(name: str) -> IPv4Address | IPv6Address | None:
    """Return the address a ``*.arpa`` name stands for, or ``None``."""
    with suppress(ValueError):
        if prefix := strip_domain(name, "in-addr.arpa"):
            return IPv4Address(".".join(reversed(prefix.split("."))))
        nibbles = (strip_domain(name, "ip6.arpa") or "").split(".")
        if len(nibbles) == 32 and all(len(nibble) == 1 for nibble in nibbles):
            return IPv6Address(int("".join(reversed(nibbles)), 16))
    return None


parse_address = parse_ip
