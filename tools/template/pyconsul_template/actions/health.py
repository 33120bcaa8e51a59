"""Delay the next reload until the previously reloaded service is healthy.

The health status comes from the local agent. If a service is configured, the checks of
all its local instances and of the node must pass. If a single check is configured, only
that check must pass. The status must stay passing for some time, because a check still
shows its old status right after a reload.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.options import Options
from pyconsul_support.runtime.daemon import cancel
from pyconsul_template.settings.plans import HealthPlan

log = logging.getLogger("pyconsul_template")

POLL_S = 0.5


async def wait_healthy(consul: Options, plan: HealthPlan) -> bool:
    """Wait until the service or check that ``plan`` names is healthy.

    Returns ``True`` once it is healthy, or ``False`` if the timeout expires first.
    """
    log.info("the next reload waits until %s is healthy", plan.name)
    try:
        async with asyncio.timeout(plan.timeout_s), Client(options=consul) as client:
            await _wait(client, plan)
    except TimeoutError:
        log.error(
            "%s is not healthy after %gs; continuing with reloads",
            plan.name,
            plan.timeout_s,
        )
        return False
    log.info("%s is healthy", plan.name)
    return True


async def _wait(client: Client, plan: HealthPlan) -> None:
    from pyconsul_toolkit.probes import is_passing

    now = asyncio.get_running_loop().time
    since: float | None = None
    while True:
        is_good = False
        # An unreachable agent counts as unhealthy.
        with contextlib.suppress(ClientError):
            services = {} if plan.check else await client.agent.services()
            is_good = is_passing(
                services,
                await client.agent.checks(),
                service=plan.service,
                check=plan.check,
            )
        if not is_good:
            since = None
        elif since is None:
            since = now()
        left = POLL_S if since is None else since + plan.stable_s - now()
        if since is not None and left <= 0:
            return
        await asyncio.sleep(min(left, POLL_S))


class HealthGate:
    """Blocks further reloads until the service that was last reloaded is healthy."""

    def __init__(self, consul: Options) -> None:
        """Create a gate that initially allows reloads.

        Callers can set the ``on_open`` callback, which is called whenever reloads are
        allowed again.
        """
        self._consul = consul
        self._task: asyncio.Task[bool] | None = None
        self.on_open: Callable[[], None] = lambda: None
        self.waits_for = ""
        """The service or check that reloads are waiting for, or ``""`` if there is
        none.
        """

    @property
    def is_closed(self) -> bool:
        """Whether reloads must wait for a service or check to become healthy."""
        return self._task is not None

    def close(self, plan: HealthPlan | None) -> None:
        """Block reloads until the service or check in ``plan`` is healthy.

        This does nothing if ``plan`` is ``None`` or reloads are already blocked.
        """
        if plan is None or self._task is not None:
            return
        self.waits_for = plan.name
        self._task = asyncio.create_task(wait_healthy(self._consul, plan))
        self._task.add_done_callback(self._open)

    def _open(self, task: asyncio.Task[bool]) -> None:
        self._task = None
        self.waits_for = ""
        if not task.cancelled():
            task.result()
            self.on_open()

    async def wait_open(self) -> None:
        """Wait until reloads are allowed again."""
        if self._task is not None:
            await asyncio.wait({self._task})

    async def aclose(self) -> None:
        """Cancel the wait for a healthy status."""
        await cancel(self._task)
