"""Migrate legacy (pre-1.9) intentions to ``service-intentions`` config entries.

A cluster upgraded from an old Consul stores intentions as separate records. Pre-1.9
servers cannot apply intention config entries, so changes use the legacy format while
such a server remains. The leader then converts all intentions to config entries.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections import defaultdict

from msgspec.structs import replace

from pyconsul.endpoints.federation.replication import ReplicationContext
from pyconsul.endpoints.leader.intention_format import (
    SET_FORMAT,
    has_legacy_server,
    uses_legacy_format,
)
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.state import commands
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.state.tables.declared import INTENTIONS
from pyconsul.state.tables.intentions import KIND
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import ConsulError, TryLaterError
from pyconsul.types.gomsgpack import Plain, to_plain
from pyconsul.types.intentions import (
    Intention,
    IntentionRequest,
    SourceIntention,
    precedence,
)

_log = logging.getLogger("server.intentions")
COMMAND = 12
_POLL_S = 10.0
"""Seconds between checks for whether the last pre-1.9 server has left."""
CONFIG_ENTRY_REPLICATOR = "config entries"
"""The name of the config entry replicator, which also replicates intentions."""


class IntentionMigration:
    """A leader routine that converts legacy intentions to config entries."""

    def __init__(self, server: ReplicationContext) -> None:
        self._server = server
        self._tasks = Tasks()
        self._in_flight: set[Future[object]] = set()
        self._migrating = False

    # -- for the write endpoints

    def uses_legacy_format(self) -> bool:
        """Return whether intention changes must use the legacy format."""
        return uses_legacy_format(self._server, self._server.cluster.lan)

    def has_legacy_server(self) -> bool:
        """Return whether this datacenter still has a pre-1.9 server."""
        return has_legacy_server(
            self._server.cluster.lan, self._server.options.datacenter
        )

    def check_entries(self) -> None:
        """Raise ``ConsulError`` while intentions must be stored in the legacy format.

        ``service-intentions`` config entries cannot be written during that time,
        because servers older than Consul 1.9 do not support them.
        """
        if self.uses_legacy_format():
            raise ConsulError(
                "servers older than Consul 1.9 do not support service-intentions "
                "config entries: use /v1/connect/intentions until they are replaced"
            )

    def propose(self, request: IntentionRequest) -> Future[object]:
        """Propose a legacy intention write; raise ``TryLaterError`` while migrating."""
        if self._migrating:
            raise TryLaterError("intentions are being upgraded, try again")
        proposed = self._server.log.propose(command_of(request))
        self._in_flight.add(proposed)
        proposed.add_done_callback(self._in_flight.discard)
        return proposed

    # -- leader routine

    def start(self) -> None:
        """Start the task that migrates intentions once all servers support it."""
        self.stop()
        self._tasks.start(self._convert())

    def stop(self) -> None:
        """Cancel the migration task."""
        self._tasks.cancel()
        self._migrating = False

    async def _convert(self) -> None:
        options = self._server.options
        primary = options.primary_datacenter or options.datacenter
        replicator = None if primary == options.datacenter else self._server.replication
        upgrade = Operation(
            "intention-upgrade",
            "failed to upgrade intentions",
            log=_log,
            reveals="service",
        )
        replicating = False
        while len(self._server.state.table(INTENTIONS)):
            wan = self._server.cluster.wan
            if self.has_legacy_server() or (
                wan is not None and has_legacy_server(wan, primary)
            ):
                replicating = False
            elif replicator is not None and not replicating:
                # Restart replication, which skipped these entries while a pre-1.9
                # server was present.
                replicator.start()
                replicating = True
            elif replicator is None or replicator.is_up_to_date(
                CONFIG_ENTRY_REPLICATOR
            ):
                with upgrade.attempt():
                    await self._convert_all(writes=replicator is None)
            await asyncio.sleep(_POLL_S)

    async def _convert_all(self, *, writes: bool) -> None:
        """Convert all legacy intentions to config entries.

        The config entries are written before the legacy records are deleted, so it is
        safe to repeat the conversion. ``writes`` is false in a secondary datacenter,
        which replicates the config entries from the primary. This method then only
        deletes the legacy records.
        """
        self._migrating = True
        try:
            await asyncio.gather(*self._in_flight, return_exceptions=True)
            sources: dict[str, list[Plain]] = defaultdict(list)
            intentions: list[Intention] = self._server.state.table(INTENTIONS).all()
            for intention in intentions:
                sources[intention.destination_name].append(
                    to_plain(as_source(intention))
                )
            log = self._server.log
            for name, entry_sources in sources.items() if writes else ():
                entry_sources.sort(key=lambda source: -source["Precedence"])
                fields: Plain = {"Meta": None, "Name": name, "Sources": entry_sources}
                entry = ConfigEntry(kind=KIND, name=name, fields=fields)
                await log.propose(encode_config_entry(ConfigEntryRequest(entry=entry)))
            await log.propose(command_of(IntentionRequest(op="delete-all")))
            await log.propose(SET_FORMAT)
        finally:
            self._migrating = False
        _log.info("migrated intentions to config entries: count=%d", len(intentions))


def as_source(one: Intention) -> SourceIntention:
    """Convert a legacy intention to a ``Sources`` item of ``service-intentions``."""
    return SourceIntention(
        name=one.source_name,
        action=one.action,
        permissions=one.permissions,
        precedence=precedence(one.source_name, one.destination_name),
        legacy_id=one.id,
        type=one.source_type,
        description=one.description,
        legacy_meta=one.meta or None,
        legacy_create_time=one.created_at,
        legacy_update_time=one.updated_at,
    )


def command_of(request: IntentionRequest) -> bytes:
    """Encode an intention request as a Raft command, without its ACL token."""
    body = to_plain(replace(request, token=""))
    return commands.encode_plain(COMMAND, body)
