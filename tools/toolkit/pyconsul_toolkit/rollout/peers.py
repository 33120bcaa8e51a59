"""Count the instances that would serve while this host drains for a change.

The count matters only beside a peer that is drained or in maintenance mode. A peer that
is merely critical can be a standby, which passes only after this host has stopped.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import NamedTuple

from pyconsul_client.blocking.trust import Trust
from pyconsul_client.caller import Read
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.records import Override, ServiceEntry
from pyconsul_client.serving import (
    Pools,
    added_tags,
    drained_without_instance,
    is_alive,
    lacks_overrides,
)

from ..agent_link import AgentLink
from ..registration import Registration
from .host.hold import Count

REBOOT_S = 600.0
"""How long a drained peer still counts after it has died or left the catalog."""
WAIT_S = 30.0
"""The longest blocking query. A peer without an instance does not wake it."""
PAUSE_S = 0.25
RETRY_S = 2.0
NAMES_MAX = 5


class _Drained(NamedTuple):
    tags: set[str]
    until: float
    """When the instance ceases to count, unless its node is seen alive again."""
    death: int


class Peers:
    """Watches the other instances of the service that the tool registers."""

    def __init__(self, link: AgentLink, registration: Registration) -> None:
        self._link = link
        self._registration = registration
        self._drained: dict[str, _Drained] = {}
        self._has_warned = False

    async def watch(self, report: Callable[[Count], None]) -> None:
        """Report the count until cancelled."""
        index, name = 0, self._registration.service
        while True:
            try:
                how = Read(index=index, wait=WAIT_S, on_denied="accept")
                found = await self._link.client.health.service(name, how=how)
                index, is_complete = found.index, found.trust is Trust.COMPLETE
                is_hidden = not is_complete and self._registration.is_in_rotation
                if is_hidden and not self._has_warned:
                    self._warn()
                report(await self._count(found.value) if is_complete else Count())
            except ClientError as error:
                index = 0
                self._link.failed(
                    f"read the instances of {name}", error, "service:read"
                )
                if not error.retryable:
                    report(Count())
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(PAUSE_S)

    def _warn(self) -> None:
        self._has_warned = True
        self._link.log(
            "warn",
            f"ACLs hide instances of {self._registration.service}, so the rollout can "
            "drain the last one that serves; the token needs node:read on their nodes",
        )

    async def _count(self, entries: list[ServiceEntry]) -> Count:
        client, registration = self._link.client, self._registration
        rules, drained = await self._rules(), self._drained_tags(entries)
        for node in drained_without_instance(rules, entries):
            if is_alive((await client.health.node(node)).value):
                drained[node] = {"", *added_tags(rules)}
        if not drained:
            return Count()
        if (own := (await client.agent.checks()).get(registration.check_id)) is None:
            return Count()
        pools = Pools(added_tags(rules))
        for one in entries:
            pools.add(_name(one), one.service.tags or (), [one.status])
        peers = pools.peers(f"{own.node}/{registration.instance_id}")
        counts = [peers[t] for tags in drained.values() for t in tags & peers.keys()]
        return Count(min(counts, default=math.inf), (*sorted(drained)[:NAMES_MAX],))

    def _drained_tags(self, entries: list[ServiceEntry]) -> dict[str, set[str]]:
        """Return the tags of each drained instance, including those that reboot."""
        now, listed = asyncio.get_running_loop().time(), {*map(_name, entries)}
        before, self._drained = self._drained, {}
        for name, seen in before.items():
            if name not in listed and now < seen.until:
                self._drained[name] = seen
        for one in (one for one in entries if one.status == "maintenance"):
            tags, name = {"", *map(str.lower, one.service.tags or ())}, _name(one)
            seen = _Drained(tags, now + REBOOT_S, _death_of(one))
            if seen.death and name in before and before[name].death == seen.death:
                seen = before[name]
            self._drained[name] = seen
        return {n: seen.tags for n, seen in self._drained.items() if now < seen.until}

    async def _rules(self) -> list[Override]:
        overrides = self._link.client.override
        try:
            return (await overrides.list(service=self._registration.service)).value
        except ApiError as error:
            if lacks_overrides(error):
                return []
            raise


def _name(entry: ServiceEntry) -> str:
    return f"{entry.node.node}/{entry.service.id}"


def _death_of(entry: ServiceEntry) -> int:
    """Return the index at which the instance's node has failed, or 0."""
    checks = (c for c in entry.checks or () if c.check_id == "serfHealth")
    return next((c.modify_index for c in checks if c.status == "critical"), 0)
