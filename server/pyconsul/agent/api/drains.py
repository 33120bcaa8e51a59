"""The drains of the agent's own node, for ``/v1/agent/health/service?drains``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from pyconsul.calls.watch import Watch
from pyconsul.lib.futures import succeed, then_shielded
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.types.durations import MINUTE
from pyconsul.types.messages import Caller, NodeSpecificRequest, record_of
from pyconsul.types.records import HealthCheck
from pyconsul_client.override_names import draining_rules

FIRST_WAIT_S = 0.5
"""Seconds that probes wait for the first reply, well below their usual timeouts."""
PAUSE_S = 2.0
"""Seconds between queries, because a change of any check in the catalog wakes them."""
IDLE_S = 600.0
"""Seconds without a probe after which the watch stops."""

DrainChecks = Mapping[str, HealthCheck]
"""The checks of drains by lowercase service ID, which is empty for the node's check."""


class DrainWatch:
    """Watches the node's drains with one blocking query, while probes request them.

    While no server is reachable, the last reply stays in effect.
    """

    def __init__(self, node: str, caller: Caller, token: Callable[[], str]) -> None:
        self._node = node
        self._caller = caller
        self._token = token
        self.checks: DrainChecks = {}
        """The drains in the last reply, or those from before a restart in place."""
        self._tasks = Tasks()
        self._ready: asyncio.Future[None] | None = None
        """Completes when probes no longer wait; ``None`` while nothing is watched."""
        self._probed_at = 0.0

    def current(self) -> DrainChecks | asyncio.Future[DrainChecks]:
        """Return the known drains, and start the watch if it is not running."""
        loop = asyncio.get_running_loop()
        self._probed_at = loop.time()
        if self._ready is None:
            self._ready = ready = loop.create_future()
            loop.call_later(FIRST_WAIT_S, succeed, ready, None)
            self._tasks.start(self._watch(ready))
        if self._ready.done():
            return self.checks
        return then_shielded(self._ready, lambda _: self.checks)

    def stop(self) -> None:
        """Stop the watch. Later probes get the drains that it has read."""
        self._tasks.cancel()

    def _request(self) -> NodeSpecificRequest:
        return NodeSpecificRequest(
            node=self._node,
            overridden=True,  # Older servers ignore ``only_drains``.
            only_drains=True,
            token=self._token(),
            allow_stale=True,
            max_query_time=MINUTE,
        )

    async def _watch(self, ready: asyncio.Future[None]) -> None:
        now = asyncio.get_running_loop().time
        watch = Watch(
            self._caller,
            "Health.NodeChecks",
            self._request,
            operation=Operation("drain-watch", reveals="node"),
            while_=lambda: now() - self._probed_at < IDLE_S,
        )
        async for reply in watch:
            checks: list[HealthCheck] = [record_of(row) for row in reply.value]
            self.checks = {
                check.service_id.lower(): check
                for check in checks
                if draining_rules(check.check_id, check.output)
            }
            succeed(ready, None)
            watch.pause(PAUSE_S)
        self._ready = None
