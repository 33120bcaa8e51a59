"""Intentions as they were kept before Consul 1.9, and the way out of there.

A cluster that comes from an old Consul has records of their own for them. Old
servers stop at config entries of intentions, so while one is left, changes are
written the old way; then the leader turns all of them into config entries.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, Task
from collections import defaultdict
from typing import Protocol

from msgspec.structs import replace

from pyconsul.endpoints.federation.replication import Replication
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.gossip_pools import Pool, server_of
from pyconsul.serf.member import Status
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
_METADATA = 31
_LOOK_S = 10.0
"""How often it is looked whether the old servers are gone."""
ENTRIES = "config entries"
"""The name of the copies that have intentions, too."""
_KNOWS_ENTRIES = "ft_si"
"""The tag of servers that know the config entries."""


class ReplicationContext(ClusterContext, Protocol):
    """A ``Context`` that may have copies of the primary datacenter's entries."""

    replication: Replication


class IntentionMigration:
    """A duty of the leader: turns old intentions into config entries."""

    def __init__(self, server: ReplicationContext) -> None:
        self._server = server
        self._task: Task[None] | None = None
        self._under_way: set[Future[object]] = set()
        self._closed = False

    # -- for those who write

    def is_old(self) -> bool:
        """Tell whether changes have to be written the old way."""
        return bool(len(self._server.state.table(INTENTIONS))) or self.has_old()

    def has_old(self) -> bool:
        """Tell whether a server here would stop at config entries of intentions."""
        return _has_old(self._server.cluster.lan, self._server.options.datacenter)

    def check_entries(self) -> None:
        """Raise ``ConsulError`` if config entries of intentions cannot be written."""
        if self.is_old():
            raise ConsulError(
                "servers older than Consul 1.9 know no service-intentions config"
                " entries: use /v1/connect/intentions until they are replaced"
            )

    def propose(self, request: IntentionRequest) -> Future[object]:
        """Write an old record; not while they are being turned into entries."""
        if self._closed:
            raise TryLaterError("intentions are being upgraded, try again")
        proposed = self._server.log.propose(command_of(request))
        self._under_way.add(proposed)
        proposed.add_done_callback(self._under_way.discard)
        return proposed

    # -- the duty

    def start(self) -> None:
        """Turn what is old, as soon as every server can follow."""
        self.stop()
        self._task = asyncio.get_running_loop().create_task(self._convert())

    def stop(self) -> None:
        """Another server leads, or this one ends."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._closed = False

    async def _convert(self) -> None:
        options = self._server.options
        primary = options.primary_datacenter or options.datacenter
        copies = None if primary == options.datacenter else self._server.replication
        copying = False
        while len(self._server.state.table(INTENTIONS)):
            wan = self._server.cluster.wan
            if self.has_old() or (wan is not None and _has_old(wan, primary)):
                copying = False
            elif copies is not None and not copying:
                # Anew: these entries were left out while an old server was here.
                copies.start()
                copying = True
            elif copies is None or copies.is_up_to_date(ENTRIES):
                try:
                    await self._convert_all(writes=copies is None)
                except ConsulError as error:
                    _log.warning('failed to upgrade intentions: error="%s"', error)
            await asyncio.sleep(_LOOK_S)

    async def _convert_all(self, *, writes: bool) -> None:
        """Write the entries, then delete the old records; may be repeated."""
        self._closed = True
        try:
            await asyncio.gather(*self._under_way, return_exceptions=True)
            sources: dict[str, list[Plain]] = defaultdict(list)
            found: list[Intention] = self._server.state.table(INTENTIONS).all()
            for one in found:
                sources[one.destination_name].append(to_plain(as_source(one)))
            log = self._server.log
            for name, held in sources.items() if writes else ():
                held.sort(key=lambda source: -source["Precedence"])
                fields: Plain = {"Meta": None, "Name": name, "Sources": held}
                entry = ConfigEntry(kind=KIND, name=name, fields=fields)
                await log.propose(encode_config_entry(ConfigEntryRequest(entry=entry)))
            await log.propose(command_of(IntentionRequest(op="delete-all")))
            said = {"Key": "intention-format", "Value": "config-entry"}
            body: Plain = {"Datacenter": "", "Entry": said, "Op": "upsert"}
            await log.propose(commands.encode_plain(_METADATA, body))
        finally:
            self._closed = False
        _log.info("intentions are config entries now: count=%d", len(found))


def _has_old(pool: Pool, datacenter: str) -> bool:
    return any(
        _KNOWS_ENTRIES not in member.tags
        and member.status is not Status.LEFT
        and server_of(member, datacenter) is not None
        for member in pool.members()
    )


def as_source(one: Intention) -> SourceIntention:
    """Return an intention with an id as its destination's config entry has it."""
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
    """Return the command of a change."""
    body = to_plain(replace(request, token=""))
    return commands.encode_plain(COMMAND, body)
