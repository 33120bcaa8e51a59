"""Count the instances that would serve while this host drains for a change.

The count matters only beside a peer that is drained or in maintenance mode. A peer that
is merely critical can be a standby, which passes only after this host has stopped.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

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

REBOOT_S = 600.0
"""How long a drained peer still counts after its instance has left the catalog."""
WAIT_S = 30.0
"""The longest blocking query. A peer without an instance does not wake it."""
PAUSE_S = 0.25
RETRY_S = 2.0


class Peers:
    """Watches the other instances of the service that the tool registers."""

    def __init__(self, link: AgentLink, registration: Registration) -> None:
        self._link = link
        self._registration = registration
        self._drained: dict[str, tuple[set[str], float]] = {}
        """The tags of each drained instance, and when it was last seen."""
        self._has_warned = False

    async def watch(self, report: Callable[[float], None]) -> None:
        """Report the count until cancelled. It is infinite if it does not matter."""
        index, name = 0, self._registration.service
        while True:
            try:
                how = Read(index=index, wait=WAIT_S)
                found = await self._link.client.health.service(name, how=how)
                index, is_complete = found.index, found.trust is Trust.COMPLETE
                if not is_complete and self._registration.is_in_rotation:
                    self._warn()
                report(await self._count(found.value) if is_complete else math.inf)
            except ClientError as error:
                index = 0
                self._link.failed(
                    f"read the instances of {name}", error, "service:read"
                )
                if not error.retryable:
                    report(math.inf)
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(PAUSE_S)

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._link.log(
                "warn",
                f"ACLs hide instances of {self._registration.service}, so the rollout "
                "can drain the last one that serves; the token needs node:read on "
                "their nodes",
            )

    async def _count(self, entries: list[ServiceEntry]) -> float:
        client, registration = self._link.client, self._registration
        rules, tags = await self._rules(), self._drained_tags(entries)
        for node in drained_without_instance(rules, entries):
            if is_alive((await client.health.node(node)).value):
                tags |= {"", *added_tags(rules)}
        if not tags:
            return math.inf
        if (own := (await client.agent.checks()).get(registration.check_id)) is None:
            return math.inf
        pools = Pools(added_tags(rules))
        for one in entries:
            pools.add(_name(one), one.service.tags or (), [one.status])
        peers = pools.peers(f"{own.node}/{registration.instance_id}")
        return min((peers[tag] for tag in tags & peers.keys()), default=math.inf)

    def _drained_tags(self, entries: list[ServiceEntry]) -> set[str]:
        """Return the tags of the drained instances, including those that reboot."""
        now, drained = asyncio.get_running_loop().time(), self._drained
        for one in entries:
            if one.status == "maintenance":
                drained[_name(one)] = {"", *map(str.lower, one.service.tags or ())}, now
            else:
                drained.pop(_name(one), None)
        self._drained = {
            n: seen for n, seen in drained.items() if now < seen[1] + REBOOT_S
        }
        return {tag for tags, _ in self._drained.values() for tag in tags}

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
