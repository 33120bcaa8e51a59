"""A combined view of an agent's LAN pools, one per network segment."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.consul import ROLE_CLIENT
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types.errors import ConsulError


class AliveCounts(NamedTuple):
    """The numbers of a datacenter's live agents."""

    servers: int
    clients: int


class Segments:
    """Merges the members of all network segments into one list.

    This class implements the ``SegmentPools`` interface. Each segment has a gossip
    pool, and a member can appear in several pools:

    - A server is in every pool. Its status comes from this agent's own pool.
    - A client agent that has changed segments can still be listed in its old pool. Its
      status comes from the pool in which it was most recently alive. Otherwise, its
      removal from the old pool would also remove it from the catalog.
    """

    def __init__(self, pools: Mapping[str, GossipPool]) -> None:
        self.pools = pools
        self._own, *self._others = pools.values()

    def members(self) -> list[Member]:
        """Return the members of all network segments, without duplicates."""
        members = self._own.members()
        if not self._others:
            return members
        by_name = {member.name: member for member in members}
        others = chain.from_iterable(pool.members() for pool in self._others)
        for member in filter(_is_client, others):
            if (known := by_name.setdefault(member.name, member)) is not member:
                by_name[member.name] = max(known, member, key=_lived_until)
        return list(by_name.values())

    def servers(self) -> list[Member]:
        """Return the servers, each of which is in every segment."""
        return self._own.servers()

    def alive_counts(self) -> AliveCounts:
        """Count the live servers and client agents without a scan of the members.

        A client agent that has changed segments counts in both until its old pool
        detects that it is gone.
        """
        clients = sum(
            pool.alive_count() - _alive_servers(pool) for pool in self.pools.values()
        )
        return AliveCounts(_alive_servers(self._own), clients)

    def members_of(self, segment: str) -> list[Member]:
        """Return the members of a network segment.

        The name ``_all`` selects all segments, and ``""`` selects this agent's own
        segment.
        """
        if segment == "_all":
            return self.members()
        pool = self.pools.get(segment) if segment else self._own
        if pool is not None:
            return pool.members()
        if tuple(self.pools) == ("",):
            raise ConsulError(
                "Network segments are not supported in this version of Consul"
            )
        raise ConsulError(f'Segment "{segment}" does not exist')

    def filter_event(self, pool: GossipPool, event: MemberEvent) -> MemberEvent | None:
        """Remove duplicate reports from a membership event of a network segment's pool.

        A member can appear in the gossip pools of several segments, but only one of
        these pools determines its status. The returned event has only the members whose
        status ``pool`` determines. Return ``None`` if there are no such members.
        """
        if not self._others:
            return event
        members = [
            member for member in event.members if self._is_authoritative(pool, member)
        ]
        return replace(event, members=members) if members else None

    def _is_authoritative(self, pool: GossipPool, member: Member) -> bool:
        if not _is_client(member):
            return pool is self._own
        elsewhere = (
            other.member(member.name)
            for other in self.pools.values()
            if other is not pool
        )
        return all(
            _lived_until(other) <= _lived_until(member)
            for other in elsewhere
            if other is not None
        )


def _alive_servers(pool: GossipPool) -> int:
    return sum(server.status is Status.ALIVE for server in pool.servers())


def _is_client(member: Member) -> bool:
    return member.tags.get("role") == ROLE_CLIENT


def _lived_until(member: Member) -> float:
    gone = member.status in (Status.FAILED, Status.LEFT)
    return member.left_at if gone else math.inf
