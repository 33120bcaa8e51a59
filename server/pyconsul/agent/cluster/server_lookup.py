"""Servers of the own datacenter in the other pools that they share."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from pyconsul.net.gossip.addresses import JoinTarget
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.consul import ServerInfo, segment_listener, server_info, wan_name
from pyconsul.serf.member import Member, Status

Find = Callable[[Member, ServerInfo], JoinTarget | str]
"""Returns where a server of the LAN is in another pool, or why it is not there; no
reason means that it need not be."""


async def join_neighbours(
    members: Sequence[Member], pool: GossipPool, find: Find
) -> dict[str, str]:
    """Join all live servers that a pool lacks; return why some are missing, by name.

    So it is enough that one server of a datacenter joins another's.
    """
    missing: dict[str, str] = {}
    for member in members:
        server = server_info(member)
        if server is None or server.status is not Status.ALIVE:
            continue
        target = find(member, server)
        if isinstance(target, str):
            reason = target
        elif _has(pool, target.node):
            continue
        elif reason := await pool.join_one(target):
            reason = f"{target}: {reason}"
        if reason:
            missing[server.name] = reason
    return missing


def _has(pool: GossipPool, name: str) -> bool:
    known = pool.member(name)
    return known is not None and known.status is Status.ALIVE


def in_wan(member: Member, server: ServerInfo) -> JoinTarget | str:
    """Find a server in the WAN pool, if it has that."""
    if server.wan_join_port <= 0:
        return ""
    name = wan_name(server.name, server.datacenter)
    return JoinTarget(server.host, server.wan_join_port, name)


def in_area(without: Container[str]) -> Find:
    """Return what finds servers in a network area: at their RPC port.

    Those in ``without`` are known to have no areas.
    """

    def find(member: Member, server: ServerInfo) -> JoinTarget | str:
        if server.name in without:
            return ""
        name = wan_name(server.name, server.datacenter)
        return JoinTarget(server.host, server.port, name)

    return find


def in_segment(segment: str) -> Find:
    """Return what finds servers in the pool of a network segment."""

    def find(member: Member, server: ServerInfo) -> JoinTarget | str:
        listener = segment_listener(member, segment)
        if listener is None:
            return "its configuration does not have the segment"
        return JoinTarget(*listener, server.name)

    return find
