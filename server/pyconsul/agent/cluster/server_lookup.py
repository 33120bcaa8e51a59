"""Joining of the local datacenter's servers to the WAN, area and segment pools."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from pyconsul.net.gossip.addresses import JoinTarget
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.consul import ServerInfo, segment_listener, server_info, wan_name
from pyconsul.serf.member import Member, Status

Find = Callable[[Member, ServerInfo], JoinTarget | str]
"""A function that returns the address at which a LAN server joins another pool.

If there is no such address, it returns a string. The string is the reason, or ``""`` if
the server is not supposed to be in that pool.
"""


async def join_neighbours(
    members: Sequence[Member], pool: GossipPool, find: Find
) -> dict[str, str]:
    """Join this datacenter's live servers to ``pool``, such as the WAN gossip pool.

    An operator therefore needs to join only one server to another datacenter.
    ``members`` are the LAN servers, and the function ``find`` returns a server's
    address in ``pool``. Servers that are already in ``pool`` are skipped. Return the
    error message for each server that could not be joined, by server name.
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
    """Return the address and node name at which a server gossips in the WAN pool.

    Return ``""`` if the server's WAN port is disabled.
    """
    if server.wan_join_port <= 0:
        return ""
    name = wan_name(server.name, server.datacenter)
    return JoinTarget(server.host, server.wan_join_port, name)


def in_area(without: Container[str]) -> Find:
    """Return a function that gives a server's gossip address in a network area.

    Areas gossip over the server's RPC port. The servers named in ``without`` do not
    support areas, and the function returns ``""`` for them.
    """

    def find(member: Member, server: ServerInfo) -> JoinTarget | str:
        if server.name in without:
            return ""
        name = wan_name(server.name, server.datacenter)
        return JoinTarget(server.host, server.port, name)

    return find


def in_segment(segment: str) -> Find:
    """Return a function that gives a server's gossip address in a network segment."""

    def find(member: Member, server: ServerInfo) -> JoinTarget | str:
        listener = segment_listener(member, segment)
        if listener is None:
            return "its configuration does not have the segment"
        return JoinTarget(*listener, server.name)

    return find
