"""Construction of DNS records from catalog data."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address

from pyconsul.dns import codec
from pyconsul.dns.codec import Record
from pyconsul.dns.options import DnsOptions
from pyconsul.types.records import Node


def address_record(
    owner: str | None, address: IPv4Address | IPv6Address, ttl: int
) -> Record:
    """Return the A or AAAA record of an address."""
    rtype = codec.A if address.version == 4 else codec.AAAA
    return Record(owner, rtype, ttl, address.packed)


def node_name(node: Node, options: DnsOptions) -> str:
    """Return the fully qualified DNS name of a node."""
    if node.peer_name:
        return f"{node.node}.node.{node.peer_name}.peer.{options.domain}"
    datacenter = node.datacenter or options.datacenter
    return f"{node.node}.node.{datacenter}.{options.domain}"


def replace_ttl(record: Record, ttl: int) -> Record:
    """Return a copy of ``record`` with its TTL set to ``ttl`` seconds."""
    return Record(record.name, record.type, ttl, record.data)


def is_wanted(record: Record, qtype: int) -> bool:
    """Return whether a record answers a query of type ``qtype``."""
    return qtype in (record.type, codec.ANY)


def meta_records(owner: str | None, node: Node, ttl: int) -> list[Record]:
    """Return a node's metadata as TXT records, one per key (RFC 1464)."""
    return [
        Record(owner, codec.TXT, ttl, codec.encode_text(_attribute(key, value)))
        for key, value in (node.meta or {}).items()
    ]


def _attribute(key: str, value: str) -> str:
    if key.lower().startswith("rfc1035-"):
        return value
    quoted = key.replace("`", "``").replace("=", "`=")
    lead = len(quoted) - len(quoted.lstrip())
    quoted = quoted[:lead].replace(" ", "` ").replace("\t", "`\t") + quoted[lead:]
    trail = len(quoted.rstrip())
    quoted = quoted[:trail] + quoted[trail:].replace(" ", "` ").replace("\t", "`\t")
    return f"{quoted}={value}"
