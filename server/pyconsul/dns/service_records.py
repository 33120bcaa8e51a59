"""Conversion of service instances to DNS records.

A service can have thousands of instances, so these functions are generators that pause
regularly to let the event loop run.
"""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.calls.weights import WeightedOrder, weight, weighted_order
from pyconsul.dns import codec
from pyconsul.dns.codec import Record, SrvData
from pyconsul.dns.names import parse_address
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.records import (
    address_record,
    is_wanted,
    meta_records,
    node_name,
)
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.messages import Row
from pyconsul.types.records import FAILED_STATUSES, CheckServiceNode
from pyconsul.types.tagged_addresses import VERSIONS, lan_health_entry, wan_health_entry


def usable(rows: list[Row], only_passing: bool) -> SlicedWork[list[CheckServiceNode]]:
    """Return the instances that are healthy enough to appear in a response."""
    excluded = (*FAILED_STATUSES, "warning") if only_passing else FAILED_STATUSES
    healthy: list[CheckServiceNode] = []
    for row in rows:
        yield
        instance: CheckServiceNode = row.record
        for check in instance.checks:
            if check.status in excluded:
                break
        else:
            healthy.append(instance)
    return healthy


def at_port(
    instances: list[CheckServiceNode], name: str
) -> SlicedWork[list[CheckServiceNode]]:
    """Return the instances that have a port called ``name``.

    In each returned copy, the service's ``port`` is the number of that named port.
    """
    selected: list[CheckServiceNode] = []
    for instance in instances:
        yield
        service = instance.service
        for named in service.ports or ():
            if named.name.lower() == name:
                # A tagged WAN port replaces only the default port.
                port = service.port if named.default else named.port
                selected.append(replace(instance, service=replace(service, port=port)))
    return selected


def address_records(
    instances: list[CheckServiceNode],
    name: str,
    qtype: int,
    ttl: int,
    answers: list[Record],
) -> SlicedWork[list[str]]:
    """Append an A or AAAA record to ``answers`` for each distinct instance IP address.

    Returns the instance addresses that are host names instead of IP addresses.
    """
    seen: set[str] = set()
    hosts: list[str] = []
    for instance in instances:
        yield
        target = _target(instance, name)
        if target in seen:
            continue
        seen.add(target)
        address = parse_address(target)
        if address is None:
            if codec.host_name(target):
                hosts.append(target)
            continue
        record = address_record(None, address, ttl)
        if is_wanted(record, qtype):
            answers.append(record)
    return hosts


def _target(instance: CheckServiceNode, name: str) -> str:
    """Return the address of an instance in the response to a query for ``name``."""
    target = instance.service.address or instance.node.address
    points_at_itself = target.rstrip(".").lower() == name
    return instance.node.address if points_at_itself else target


def address_weights(
    instances: list[CheckServiceNode],
    name: str,
    answers: list[Record],
    *,
    is_weighted: bool = True,
) -> SlicedWork[WeightedOrder | None]:
    """Return the weights of the address records, or ``None`` if they are all equal.

    An address has the sum of the weights of its instances, which are all 1 unless
    ``is_weighted``.
    """
    totals: dict[object, int] = {}
    for instance in instances:
        yield
        if address := parse_address(_target(instance, name)):
            share = weight(instance) if is_weighted else 1
            totals[address.packed] = totals.get(address.packed, 0) + share
    return weighted_order([totals[record.data] for record in answers])


def srv_weights(answers: list[Record]) -> WeightedOrder | None:
    """Return the weights of the SRV records, or ``None`` if they are all equal."""
    return weighted_order(
        [record.data.weight for record in answers if isinstance(record.data, SrvData)]
    )


def has_tag_suffix(instances: list[CheckServiceNode], suffix: str) -> SlicedWork[bool]:
    """Return whether an instance has a tag that ends with the lower-case ``suffix``."""
    for instance in instances:
        yield
        if any(tag.lower().endswith(suffix) for tag in instance.service.tags or ()):
            return True
    return False


def ip_versions(qtype: int) -> tuple[int, ...]:
    """Return the IP versions that match a query type."""
    return {codec.A: (4,), codec.AAAA: (6,)}.get(qtype, VERSIONS)


def translate_addresses(
    instances: list[CheckServiceNode], versions: tuple[int, ...], *, is_far: bool
) -> SlicedWork[list[CheckServiceNode]]:
    """Return the service instances with the addresses to put in a DNS response.

    Each instance gets its tagged WAN addresses if ``is_far`` is true, and its tagged
    LAN addresses otherwise. ``versions`` lists the acceptable IP versions in order of
    preference.
    """
    seen = wan_health_entry if is_far else lan_health_entry
    translated: list[CheckServiceNode] = []
    for instance in instances:
        yield
        translated.append(_at_own_address(instance, seen(instance, versions)))
    return translated


def service_records(
    instances: list[CheckServiceNode],
    name: str,
    ttl: int,
    answers: list[Record],
    options: DnsOptions,
) -> SlicedWork[list[tuple[str, list[Record]]]]:
    """Append an SRV record to ``answers`` for each distinct service instance.

    The function returns one pair for each SRV record. The pair's first item is the
    record's target host name if the caller still has to resolve that name, and ``""``
    otherwise. The second item lists the records that belong in the additional section
    of the DNS response.
    """
    o = options
    seen: set[tuple[str, str, int]] = set()
    targets: list[tuple[str, list[Record]]] = []
    for instance in instances:
        yield
        node, service = instance.node, instance.service
        own = service.address
        if own.rstrip(".").lower() == name:
            own = ""
        key = (node.node, own, service.port)
        if key in seen:
            continue
        seen.add(key)
        address = parse_address(own or node.address)
        owner = node_name(node, o)
        if address is None:
            target = codec.host_name(own or node.address)
        elif own or not codec.is_encodable(owner):
            # The node's name leads to another address, or is not a valid DNS name.
            locality = "" if node.peer_name else f"{node.datacenter or o.datacenter}."
            target = f"{address.packed.hex()}.addr.{locality}{o.domain}"
        else:
            target = owner
        # The catalog accepts any integer as a port.
        if not (codec.is_encodable(target) and 0 <= service.port < 1 << 16):
            continue
        data = SrvData(1, weight(instance), service.port, target)
        answers.append(Record(None, codec.SRV, ttl, data))
        glue = [] if address is None else [address_record(target, address, ttl)]
        if o.enable_additional_node_meta_txt and codec.is_encodable(owner):
            glue += meta_records(owner, node, ttl)
        targets.append((target if address is None else "", glue))
    return targets


def _at_own_address(
    instance: CheckServiceNode, seen: CheckServiceNode
) -> CheckServiceNode:
    """Make a service instance's SRV record point to its node's LAN or WAN address.

    ``instance`` is the instance as the catalog stores it. ``seen`` is a copy in which
    the node's address was replaced with the node's tagged LAN or WAN address.

    If the service has no address, its SRV record points to the node name, and the node
    name resolves to the stored address. That is wrong if the tagged address differs. In
    that case, return a copy of ``seen`` whose service address is the tagged address.
    Otherwise return ``seen``.
    """
    if seen.service.address or seen.node.address == instance.node.address:
        return seen
    return replace(seen, service=replace(seen.service, address=seen.node.address))
