"""The leader routine that stores declared network areas and their peers' addresses.

It needs no ACL token, so a secondary datacenter gets the area through which it then
resolves tokens. A declared area becomes an ordinary record, which the servers of
earlier versions also join.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator

from msgspec.structs import replace

from pyconsul.agent.cluster.areas import RECONCILE_S, Areas
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.areas import (
    SERVERS_PREFIX,
    area_entry,
    remembered_servers,
    stored_areas,
)
from pyconsul.lib.futures import shield
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.state import commands
from pyconsul.types.areas import Area
from pyconsul.types.messages import KVSRequest
from pyconsul.types.records import DirEntry

_log = logging.getLogger("server.areas")
_SERVERS_MAX = 16
"""The addresses to remember per area. One that responds is enough to rejoin."""


class AreaRecords:
    """Keeps the stored areas in line with the configuration and with gossip.

    It never deletes an area, because the leader's configuration can be outdated.
    """

    def __init__(self, server: Context, areas: Areas) -> None:
        self._server = server
        self._areas = areas
        self._tasks = Tasks()

    def start(self) -> None:
        """Start the routine after this server has become the leader."""
        self.stop()
        self._tasks.start(self._run())

    def stop(self) -> None:
        """Stop the routine."""
        self._tasks.cancel()

    async def _run(self) -> None:
        storing = Operation(
            "area-store", "failed to store a network area", log=_log, reveals=""
        )
        while True:
            self._areas.updated.clear()
            with storing.attempt():
                for op, entry in [*self._area_writes(), *self._server_writes()]:
                    await self._write(op, entry)
            await wait_for_event(self._areas.updated, RECONCILE_S)

    def _area_writes(self) -> Iterator[tuple[str, DirEntry]]:
        stored = {
            area.peer_datacenter: area for area in stored_areas(self._server.state)
        }
        for peer, declared in self._areas.declared.items():
            area = stored.get(peer) or Area(
                id=str(uuid.uuid4()),
                peer_datacenter=peer,
                use_tls=self._areas.requires_tls,
            )
            area = replace(area, retry_join=list(declared.retry_join))
            if declared.use_tls is not None:
                area = replace(area, use_tls=declared.use_tls)
            if area != stored.get(peer):
                yield "cas", area_entry(area)

    def _server_writes(self) -> Iterator[tuple[str, DirEntry]]:
        state = self._server.state
        ids = {SERVERS_PREFIX + area.id: area.id for area in stored_areas(state)}
        for key, area_id in ids.items():
            servers = self._areas.servers_to_remember(area_id)[:_SERVERS_MAX]
            if servers != remembered_servers(state, area_id):
                yield "set", DirEntry(key=key, value=" ".join(servers).encode())
        for row in state.kv_list(SERVERS_PREFIX).value:
            if row.record.key not in ids:
                yield "delete", DirEntry(key=row.record.key)

    async def _write(self, op: str, entry: DirEntry) -> None:
        server = self._server
        request = KVSRequest(datacenter=server.options.datacenter, op=op, dir_ent=entry)
        proposal = server.log.propose(commands.encode_kvs(request))
        server.pending.internal_key_write = proposal
        await shield(proposal)
