"""The leader tells the primary datacenter of this one's mesh gateways.

Only of those that were registered for it, with `consul-wan-federation` = `1`. The
primary tells all others.
"""

from __future__ import annotations

import asyncio
import logging
import time
from asyncio import Task

from pyconsul.endpoints.federation.datacenters import FederationContext
from pyconsul.state.tables.catalog import BETWEEN_DATACENTERS
from pyconsul.state.tables.declared import FEDERATION_STATES
from pyconsul.types.errors import ConsulError
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import FederationState, FederationStateRequest
from pyconsul.types.messages import Reply, Row
from pyconsul.types.records import CheckServiceNode, NodeService

_log = logging.getLogger("server")
_KIND = "mesh-gateway"
_RETRY_S, _RETRY_S_MAX = 1.0, 60.0


class GatewaySync:
    """``LeaderRoutine`` of a leader, where the mesh is on."""

    def __init__(self, server: FederationContext) -> None:
        self._server = server
        self._task: Task[None] | None = None
        self._changed = asyncio.Event()
        self.token = ""

    def start(self) -> None:
        """This server leads now."""
        self.stop()
        if self._server.options.connect.enabled:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def stop(self) -> None:
        """Another server leads, or this one ends."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def fire(self) -> None:
        """Some service has changed (``Waiter``)."""
        self._changed.set()

    async def _run(self) -> None:
        state, told_at, pause_s = self._server.state, 0, _RETRY_S
        cells = state.services().cells
        try:
            while True:
                self._changed.clear()
                for cell in cells:
                    cell.subscribe(self)
                index = state.table_index(f"service_kind.{_KIND}")
                if index != told_at:
                    found = self._gateways()
                    try:
                        if found != self._known():
                            await self._tell(found)
                    except ConsulError as error:
                        _log.warning('mesh gateways not told: error="%s"', error)
                        await asyncio.sleep(pause_s)
                        pause_s = min(2 * pause_s, _RETRY_S_MAX)
                        continue
                    told_at, pause_s = index, _RETRY_S
                await self._changed.wait()
        finally:
            for cell in cells:
                cell.unsubscribe(self)

    def _known(self) -> list[CheckServiceNode]:
        """Return what all have been told; nothing is written where there is nothing.

        Servers before 1.8, which know no such gateways, stop at the command.
        """
        table = self._server.state.table(FEDERATION_STATES)
        found: FederationState | None = table.get(self._server.options.datacenter).value
        return found.mesh_gateways if found else []

    def _gateways(self) -> list[CheckServiceNode]:
        rows: list[Row] = self._server.state.service_dump().value
        every: list[CheckServiceNode] = [row.record for row in rows]
        return [one for one in every if _is_between(one.service)]

    async def _tell(self, found: list[CheckServiceNode]) -> None:
        options = self._server.options
        state = FederationState(
            datacenter=options.datacenter,
            mesh_gateways=found,
            updated_at=Time(time.time_ns()),
        )
        args = FederationStateRequest(op="upsert", state=state, token=self.token)
        answer = self._server.call("FederationState.Apply", args)
        if not isinstance(answer, Reply):
            await answer
        _log.info("told of mesh gateways: count=%d", len(found))


def _is_between(service: NodeService) -> bool:
    return (
        service.kind == _KIND and (service.meta or {}).get(BETWEEN_DATACENTERS) == "1"
    )
