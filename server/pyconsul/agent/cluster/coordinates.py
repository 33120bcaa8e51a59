"""Periodic reporting of this agent's network coordinates to the servers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from pyconsul.calls.watch import await_call
from pyconsul.config.model import AgentConfig
from pyconsul.lib.operations import Operation
from pyconsul.types.coordinates import CoordinateUpdateRequest
from pyconsul.types.messages import Caller

if TYPE_CHECKING:
    from pyconsul.agent.cluster.pools import Pools

INTERVAL_MIN_S = 15.0
UPDATES_PER_S = 64.0
"""The target number of coordinate updates per second from all agents together."""


class CoordinateSender:
    """Sends this agent's LAN coordinates to the servers periodically."""

    def __init__(
        self,
        caller: Caller,
        pools: Pools,
        config: AgentConfig,
        token: Callable[[], str],
        random: Random | None = None,
    ) -> None:
        self._caller = caller
        self._pools = pools
        self._config = config
        self._token = token
        self._random = random or Random()

    async def run(self) -> None:
        """Send this agent's coordinates periodically until cancelled.

        A failed update is logged and is not retried.
        """
        config = self._config
        updates = Operation(
            "coordinate-update", "Coordinate update error", reveals="node"
        )
        while True:
            interval = max(INTERVAL_MIN_S, self._pools.alive() / UPDATES_PER_S)
            await asyncio.sleep(interval * (1 + self._random.random()))
            for segment, pool in self._pools.segments.pools.items():
                request = CoordinateUpdateRequest(
                    datacenter=config.datacenter,
                    node=config.node_name,
                    segment=segment,
                    coord=pool.coordinate(),
                    token=self._token(),
                )
                with updates.attempt():
                    await await_call(self._caller, "Coordinate.Update", request)
