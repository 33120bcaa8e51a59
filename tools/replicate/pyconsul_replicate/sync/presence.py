"""Publish a watch's progress in a session, for ``pyconsul rollout revert``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_toolkit.rollout.shared.sync_watches import session_name

from .job import SyncJob

TTL_S = 60.0
UPDATE_S = 1.0
"""The least time between two sessions, each of which costs two Raft writes."""
CLOSE_S = 3.0


class Presence:
    """Keeps one session whose name has the index of the job's last complete run."""

    def __init__(
        self, client: Client, job: SyncJob, log: Callable[[str], object]
    ) -> None:
        self._sessions, self._job, self._log = client.session, job, log
        self._id: str = ""
        self._name: str = ""
        self._renew_at = 0.0

    async def run(self) -> None:
        """Work until cancelled. No error stops the sync."""
        has_logged = False
        try:
            while True:
                try:
                    await self._update(asyncio.get_running_loop().time())
                except ClientError as error:
                    if isinstance(error, ApiError) and error.status == 403:
                        if not has_logged:
                            self._log(
                                "the token lacks session:write, so 'pyconsul rollout "
                                "revert' cannot detect this sync while it is stalled"
                            )
                        has_logged = True
                        await asyncio.sleep(10 * TTL_S)
                await asyncio.sleep(UPDATE_S)
        finally:
            with suppress(ClientError, TimeoutError):  # The session expires anyway.
                async with asyncio.timeout(CLOSE_S):
                    if self._id:
                        await self._sessions.destroy(self._id)

    async def _update(self, now: float) -> None:
        name = session_name(self._job.settings.prefix, self._job.compared_index)
        if name != self._name:
            previous = self._id
            self._id = await self._sessions.create(name, ttl=TTL_S)
            self._name, self._renew_at = name, now + TTL_S / 2
            if previous:
                await self._sessions.destroy(previous)
        elif now >= self._renew_at:
            if await self._sessions.renew(self._id) is None:
                self._id = self._name = ""
            self._renew_at = now + TTL_S / 2
