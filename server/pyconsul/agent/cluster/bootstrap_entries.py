"""Config entries from ``config_entries.bootstrap``, which the leader creates."""

from __future__ import annotations

import logging
from typing import Any

import msgspec

from pyconsul.calls.watch import await_call
from pyconsul.config.model import AgentConfig
from pyconsul.entry_kinds.registry import check_fixed_name
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.lib.tasks import Tasks
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryQuery,
    ConfigEntryRequest,
)
from pyconsul.types.errors import ConsulError, StartError
from pyconsul.types.messages import Caller

log = logging.getLogger("agent")


class BootstrapEntries:
    """Creates the bootstrap config entries that do not exist yet.

    The constructor raises ``StartError`` for an invalid entry.
    """

    def __init__(self, config: AgentConfig) -> None:
        self._datacenter = config.datacenter
        self._entries: list[ConfigEntry] = []
        self._tasks = Tasks()
        section: dict[str, Any] = config.raw.get("config_entries") or {}
        for at, given in enumerate(section.get("bootstrap") or ()):
            try:
                entry = decode_entry(msgspec.json.encode(given))
                check_fixed_name(entry)
            except (ConsulError, ValueError) as error:
                raise StartError(f"config_entries.bootstrap[{at}]: {error}") from None
            self._entries.append(entry)

    def replace(self, fresh: BootstrapEntries) -> None:
        """Adopt the ``config_entries.bootstrap`` entries of a reloaded configuration.

        ``fresh`` is the object that was built from the new configuration.
        """
        self._entries = fresh._entries

    def write(self, caller: Caller, token: str) -> None:
        """Create the missing entries in the background; call this on the leader."""
        if not self._entries:
            return
        self._tasks.cancel()
        self._tasks.start(self._write(caller, token))

    async def stop(self) -> None:
        """Cancel the background task that creates the missing config entries."""
        await self._tasks.stop()

    async def _write(self, caller: Caller, token: str) -> None:
        for entry in list(self._entries):
            query = ConfigEntryQuery(
                datacenter=self._datacenter,
                token=token,
                kind=entry.kind,
                name=entry.name,
            )
            # Check-and-set, so that an entry created concurrently is not overwritten.
            args = ConfigEntryRequest(
                datacenter=self._datacenter, token=token, op="upsert-cas", entry=entry
            )
            try:
                reply = await await_call(caller, "ConfigEntry.Get", query)
                if reply.value is None:
                    await await_call(caller, "ConfigEntry.Apply", args)
                    log.info(
                        "bootstrapped config entry: kind=%s name=%s",
                        entry.kind,
                        entry.name,
                    )
            except ConsulError as error:
                log.error(
                    'failed to bootstrap config entry: kind=%s name=%s error="%s"',
                    entry.kind,
                    entry.name,
                    error,
                )
