"""Keep a host's crash record up to date. The rollout never waits for these requests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

import msgspec

from pyconsul_client.errors import ClientError
from pyconsul_client.records import SEMAPHORE_FLAGS

from ..agent_link import CLOSE_S, AgentLink
from .shared.crashes import Crash, crash_key, crashes_prefix, recent_crash
from .shared.records import HostRecord

POLL_S = 0.5
RETRY_S = 10.0


class CrashReport:
    """Writes the record at a crash, and deletes it after a recovery or a stop."""

    def __init__(
        self, link: AgentLink, prefix: str, record: Callable[[], HostRecord]
    ) -> None:
        self._link, self._prefix, self._record = link, prefix, record
        self._host = record().host
        self._key = crash_key(prefix, self._host)
        self._is_stored = False

    async def run(self, crash: Callable[[], str]) -> None:
        """Work until cancelled. ``crash`` then returns how the child failed, if so."""
        try:
            while True:
                with suppress(ClientError):  # The driver logs errors of this prefix.
                    await self._delete_outdated()
                    await asyncio.Event().wait()
                await asyncio.sleep(RETRY_S)
        finally:
            with suppress(ClientError, TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    if reason := crash():
                        await self._write(reason)
                    elif self._is_stored:
                        await self._link.client.kv.delete(self._key)

    async def _delete_outdated(self) -> None:
        """Delete the expired records, and this host's record once it is healthy."""
        link, prefix = self._link, self._prefix
        pairs = (await link.client.kv.list(crashes_prefix(prefix))).value
        self._is_stored = any(pair.key == self._key for pair in pairs)
        for pair in pairs:
            if recent_crash(prefix, pair) is None:
                await link.client.kv.delete(pair.key, cas=pair.modify_index)
        while self._is_stored:
            await asyncio.sleep(POLL_S)
            if self._record().is_serving:
                await link.client.kv.delete(self._key)
                self._is_stored = False

    async def _write(self, reason: str) -> None:
        kv = self._link.client.kv
        last = recent_crash(self._prefix, (await kv.get(self._key)).value)
        crash = Crash(self._host, reason, time.time(), last.count + 1 if last else 1)
        await kv.put(self._key, msgspec.json.encode(crash), flags=SEMAPHORE_FLAGS)
