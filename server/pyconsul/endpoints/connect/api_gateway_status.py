"""The leader routine that binds routes to API gateways and updates their status."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from msgspec.structs import replace

from pyconsul.endpoints.connect.config_entry_changes import check_with_consul
from pyconsul.endpoints.context import Context
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.mesh.api_gateways import reconcile
from pyconsul.mesh.chain import CompileRequest
from pyconsul.state.features import API_GATEWAYS
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest, entry_key
from pyconsul.types.errors import BadRequestError, ConsulError

_log = logging.getLogger("server.api_gateways")
_LOCAL_GATEWAYS = replace(API_GATEWAYS, replicated=False)
_BATCH = 32
_PAUSE_S = 0.05
_PAUSE_PER_ENTRY_S = 0.0005  # This limits the CPU use during a series of writes.
_RETRY_S = 10.0


class APIGatewayStatus:
    """Recomputes all bindings and conditions after each change of a config entry.

    Each datacenter does so for itself, because the results are not replicated.
    """

    def __init__(self, server: Context) -> None:
        self._server = server
        self._tasks = Tasks()
        self._changed = asyncio.Event()

    def start(self) -> None:
        """Start or restart the background task."""
        self.stop()
        self._tasks.start(self._run())

    def stop(self) -> None:
        """Cancel the background task."""
        self._tasks.cancel()

    def fire(self) -> None:
        """Schedule a pass, because a config entry changed."""
        self._changed.set()

    async def _run(self) -> None:
        updates = Operation(
            "api-gateway-status",
            "failed to update API gateways",
            log=_log,
            reveals="service",
        )
        while True:
            self._changed.clear()
            read = self._server.state.api_gateway_entries()
            for cell in read.cells:
                cell.subscribe(self)
            try:
                rejections: list[BadRequestError] = []
                if read.value:
                    rejections = await self._reconcile(read.value)
                    await asyncio.sleep(_PAUSE_S + len(read.value) * _PAUSE_PER_ENTRY_S)
                if rejections:
                    updates.failed(rejections[0])
                else:
                    updates.succeeded()
                # Consul can also leave the cluster, which changes no entry.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_RETRY_S if rejections else None):
                        await self._changed.wait()
            except ConsulError as error:
                updates.failed(error)
                await asyncio.sleep(_RETRY_S)
            finally:
                for cell in read.cells:
                    cell.unsubscribe(self)

    async def _reconcile(self, entries: list[ConfigEntry]) -> list[BadRequestError]:
        """Write the changes that Consul accepts, and return the others' errors."""
        server, rejections = self._server, list[BadRequestError]()

        def acceptable(batch: list[ConfigEntryRequest]) -> SlicedWork[list[bytes]]:
            commands: list[bytes] = []
            for write in batch:
                try:
                    if server.older_servers.has_consul:
                        yield
                        gone = write.op == "delete"
                        check_with_consul(server, write.entry, gone=gone)
                    commands.append(encode_config_entry(write))
                except BadRequestError as error:
                    rejections.append(error)
            return commands

        def protocol_of(service: str) -> str:
            chain = CompileRequest(
                service=service, datacenter=server.options.datacenter
            )
            return server.state.discovery_chain(chain).value.compiled.protocol

        by_key = {entry_key(entry.kind, entry.name): entry for entry in entries}
        writes = await await_sliced(reconcile(by_key, protocol_of, time.time_ns()))
        for at in range(0, len(writes), _BATCH):
            server.older_servers.check_feature(_LOCAL_GATEWAYS)
            commands = await await_sliced(acceptable(writes[at : at + _BATCH]))
            await asyncio.gather(*map(server.log.propose, commands))
        return rejections
