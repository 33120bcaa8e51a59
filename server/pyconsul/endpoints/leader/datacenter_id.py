"""Assign and read the datacenter's ID. ``docs/design/identity.md`` has the design."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Awaitable

from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.intention_format import has_legacy_server
from pyconsul.lib.operations import RETRYABLE, Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.state import identity
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import SYSTEM_METADATA
from pyconsul.types.operator import DatacenterIdentity

_log = logging.getLogger("server")
_RETRY_S = 10.0


class DatacenterIdInitializer:
    """A leader routine that gives the datacenter an ID if it has none."""

    def __init__(self, server: ClusterContext) -> None:
        self._server = server
        self._tasks = Tasks()

    def start(self) -> None:
        """Propose the ID now, so that it precedes all data of a new cluster."""
        self.stop()
        if not stored_value(self._server.state, identity.DATACENTER_ID):
            self._tasks.start(self._retry(self._propose()))

    def stop(self) -> None:
        """Stop retrying."""
        self._tasks.cancel()

    def _propose(self) -> Awaitable[object]:
        server, options = self._server, self._server.options
        values = {identity.DATACENTER_ID: str(uuid.uuid4())}
        is_primary = options.primary_datacenter in ("", options.datacenter)
        if is_primary and server.state.is_empty:
            values = {identity.STARTED_EMPTY: "true"} | values
        return store_values(server, values)

    async def _retry(self, attempt: Awaitable[object]) -> None:
        assignment = Operation(
            "datacenter-id", "cannot store the datacenter ID", log=_log, reveals=""
        )
        while True:
            try:
                await attempt
            except RETRYABLE as error:
                assignment.failed(error)
            else:
                assignment.succeeded()
            if stored_value(self._server.state, identity.DATACENTER_ID):
                return
            await asyncio.sleep(_RETRY_S)
            attempt = self._propose()


def store_values(server: ClusterContext, values: dict[str, str]) -> Awaitable[object]:
    """Propose the entries in order, unless a server runs Consul 1.8 or earlier.

    Such a server would skip them, and could not install a snapshot from an earlier
    pyconsul release that has applied them.
    """
    if has_legacy_server(server.cluster.lan, server.options.datacenter):
        values = {}
    commands = (identity.set_command(key, value) for key, value in values.items())
    stored = asyncio.gather(*map(server.log.propose, commands))
    # The task that awaits the result can be cancelled before it has started.
    stored.add_done_callback(lambda done: done.cancelled() or done.exception())
    return stored


def stored_value(state: StateStore, key: str) -> str:
    """Return the value of a system metadata entry, or ``""``."""
    return str((state.table(SYSTEM_METADATA).find(key) or {}).get("Value", ""))


def identity_of(state: StateStore) -> DatacenterIdentity:
    """Return the IDs that a state store has."""
    restore_id = stored_value(state, identity.RESTORE_ID)
    started_empty = state.is_empty or bool(stored_value(state, identity.STARTED_EMPTY))
    has_copied_data = bool(restore_id or stored_value(state, identity.PRIMARY))
    return DatacenterIdentity(
        datacenter_id=stored_value(state, identity.DATACENTER_ID),
        restore_id=restore_id,
        is_from_scratch=started_empty and not has_copied_data,
    )
