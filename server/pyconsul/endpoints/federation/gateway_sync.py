"""Publish this datacenter's mesh gateways to the primary datacenter.

Only gateways with the service meta `consul-wan-federation` = `1` are published. The
other datacenters replicate them from the primary.
"""

from __future__ import annotations

import asyncio
import logging
import time

from pyconsul.calls.watch import await_call, default_backoff
from pyconsul.endpoints.federation.datacenters import (
    FederationContext,
    known_datacenters,
)
from pyconsul.endpoints.federation.federation_state import command
from pyconsul.endpoints.mesh_enabled import wait_for_mesh
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.mesh.envoy.addresses import instance_address
from pyconsul.mesh.server_names import WAN_FEDERATION_META_KEY
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import FEDERATION_STATES
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.errors import ConsulError
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import FederationState, FederationStateRequest
from pyconsul.types.records import CheckServiceNode, NodeService

_log = logging.getLogger("server")
_KIND = "mesh-gateway"
PRUNE_S = 3600.0
"""Seconds between the primary's deletions of the states of datacenters that left."""


class GatewayDirectory:
    """Reads the mesh gateways that carry WAN federation from the state store."""

    def __init__(self, state: StateStore) -> None:
        self._state = state

    def local(self) -> Read:
        """Read this datacenter's gateways. A new service name does not fire a cell."""
        state = self._state
        read = Read(None, 1, ())
        read.value = [
            row.record
            for name in state.names_of_kind(_KIND).value
            for row in read.depend_on(state.check_service_nodes(service_key(name)))
            if _is_wan_gateway(row.record.service)
        ]
        return read

    def published(self, datacenter: str) -> list[CheckServiceNode]:
        """Return the gateways in a datacenter's federation state."""
        table = self._state.table(FEDERATION_STATES)
        stored: FederationState | None = table.get(datacenter).value
        return stored.mesh_gateways if stored else []

    def local_addresses(self) -> list[tuple[str, int]]:
        """Return the LAN addresses of this datacenter's usable gateways.

        They come from the catalog, because the federation state changes only while
        the primary is reachable.
        """
        return _usable(self.local().value, wan=False)

    def wan_addresses(self, datacenter: str) -> list[tuple[str, int]]:
        """Return the WAN addresses of another datacenter's usable gateways."""
        return _usable(self.published(datacenter), wan=True)


class GatewaySync:
    """A leader routine that keeps this datacenter's federation state up to date."""

    def __init__(self, server: FederationContext) -> None:
        self._server = server
        self._tasks = Tasks()
        self._changed = asyncio.Event()
        self.directory = GatewayDirectory(server.state)
        self.token = ""

    @property
    def _is_primary(self) -> bool:
        options = self._server.options
        return options.primary_datacenter in ("", options.datacenter)

    def start(self) -> None:
        """Start the task that publishes the mesh gateways, if Connect is enabled."""
        self.stop()
        if self._server.options.connect.enabled:
            self._tasks.start(self._run())
            if self._is_primary:
                self._tasks.start(self._prune())

    def stop(self) -> None:
        """Cancel the task that publishes the mesh gateways."""
        self._tasks.cancel()

    def fire(self) -> None:
        """Recheck the mesh gateways, because they or their published state changed."""
        self._changed.set()

    async def _run(self) -> None:
        await wait_for_mesh(self._server)
        state, backoff = self._server.state, default_backoff()
        always = state.services().cells + state.table(FEDERATION_STATES).list().cells
        sent: list[CheckServiceNode] | None = None
        publishing = Operation(
            "mesh-gateway-publish",
            "failed to publish mesh gateways to the primary datacenter",
            log=_log,
            reveals="node service",
        )
        while True:
            self._changed.clear()
            read, pause_s = self.directory.local(), 0.0
            cells = always + read.cells
            for cell in cells:
                cell.subscribe(self)
            try:
                if self._is_outdated(read.value, sent):
                    await self._publish(read.value)
                    sent, pause_s = read.value, self._server.options.federation_sync_s
                backoff.reset()
                publishing.succeeded()
                await asyncio.sleep(pause_s)
                await self._changed.wait()
            except ConsulError as error:
                publishing.failed(error)
                await asyncio.sleep(backoff.next_delay())
            finally:
                for cell in cells:
                    cell.unsubscribe(self)

    def _is_outdated(
        self, gateways: list[CheckServiceNode], sent: list[CheckServiceNode] | None
    ) -> bool:
        """Return whether the federation state must be written.

        A datacenter without gateways never writes one, which servers before Consul 1.8
        could not apply.
        """
        published = self.directory.published(self._server.options.datacenter)
        if gateways != sent:
            return gateways != published
        # The primary might have lost the state. It need not store every field, though.
        return _usable(gateways, wan=True) != _usable(published, wan=True)

    async def _prune(self) -> None:
        server = self._server
        pruning = Operation("federation-state-prune", "", log=_log, reveals="")
        while True:
            await asyncio.sleep(PRUNE_S)
            known = known_datacenters(server)
            for stored in list(server.state.table(FEDERATION_STATES).all()):
                if stored.datacenter not in known:
                    with pruning.attempt():
                        await server.log.propose(command("delete", stored))

    async def _publish(self, gateways: list[CheckServiceNode]) -> None:
        options = self._server.options
        state = FederationState(
            datacenter=options.datacenter,
            mesh_gateways=gateways,
            updated_at=Time(time.time_ns()),
        )
        if self._is_primary:  # Its servers need no replication token.
            await self._server.log.propose(command("upsert", state))
        else:
            args = FederationStateRequest(op="upsert", state=state, token=self.token)
            await await_call(self._server, "FederationState.Apply", args)
        _log.info(
            "published mesh gateways to the primary datacenter: count=%d", len(gateways)
        )


def _is_wan_gateway(service: NodeService) -> bool:
    return (
        service.kind == _KIND
        and (service.meta or {}).get(WAN_FEDERATION_META_KEY) == "1"
    )


def _usable(gateways: list[CheckServiceNode], *, wan: bool) -> list[tuple[str, int]]:
    return [
        instance_address(gateway, wan=wan)
        for gateway in gateways
        if _is_wan_gateway(gateway.service)
        and all(check.status != "critical" for check in gateway.checks or ())
    ]
