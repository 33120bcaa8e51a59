"""The leader routine that deletes expired ACL tokens.

An expired token is rejected whether or not it has been deleted. The deletion only frees
its memory and removes it from snapshots.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

from pyconsul.calls.token_cell import expiration_s
from pyconsul.endpoints.acl.common import propose_deletion
from pyconsul.endpoints.context import Context
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types.acl import ACLToken
from pyconsul.types.gomsgpack import MsgpackError

_log = logging.getLogger("server.acl")

SCAN_INTERVAL_S: Final = 30.0
"""Seconds between scans of the token table. A token lives for at least a minute, so a
scan finds it before it expires.
"""
DELETE_INTERVAL_S: Final = 1.0
"""Tokens that expire within this many seconds are deleted together."""
BATCH: Final = 256
"""The maximum number of expired tokens that one Raft command deletes.

A scan of the token table also yields to the event loop after this many tokens.
"""


class TokenReaper:
    """A leader routine that deletes ACL tokens shortly after they expire.

    A secondary datacenter deletes only its local tokens. Replication removes the global
    tokens that the primary datacenter deletes.
    """

    def __init__(self, server: Context) -> None:
        self._server = server
        self._tasks = Tasks()

    def start(self) -> None:
        """Start or restart the task that deletes expired tokens, if ACLs are on."""
        self.stop()
        if self._server.options.acl.enabled:
            self._tasks.start(self._run())

    def stop(self) -> None:
        """Cancel the task that deletes expired tokens."""
        self._tasks.cancel()

    async def _run(self) -> None:
        deletion = Operation(
            "acl-token-expiry",
            "failed to delete expired ACL tokens",
            log=_log,
            reveals="acl",
        )
        while True:
            next_scan = self._server.now() + SCAN_INTERVAL_S
            expiring = await await_sliced(self._scan())
            with deletion.attempt():
                while expiring and self._server.now() < next_scan:
                    if not await self._delete_batch(expiring):
                        await asyncio.sleep(DELETE_INTERVAL_S)
            await asyncio.sleep(next_scan - self._server.now())

    def _scan(self) -> SlicedWork[list[tuple[float, ACLToken]]]:
        """Return the ACL tokens that expire within ``SCAN_INTERVAL_S`` seconds.

        Tokens that have already expired are included. Each item is a pair of the
        expiration time and the token, and the latest expiration comes first.
        """
        options = self._server.options
        is_primary = options.primary_datacenter in ("", options.datacenter)
        horizon = self._server.clock.now_s() + SCAN_INTERVAL_S
        rows = list(self._server.state.table(TOKENS).rows.values())
        expiring: list[tuple[float, ACLToken]] = []
        for at, row in enumerate(rows):
            token: ACLToken = row.record
            # A token that cannot be decoded is unusable, so it need not expire.
            with suppress(MsgpackError):
                if (is_primary or token.local) and expiration_s(token) <= horizon:
                    expiring.append((expiration_s(token), token))
            if not at % BATCH:
                yield
        expiring.sort(key=lambda pair: -pair[0])
        return expiring

    async def _delete_batch(self, expiring: list[tuple[float, ACLToken]]) -> bool:
        """Pop one batch of expired tokens from the end of ``expiring`` and delete them.

        Returns whether any token in the list had expired. A token that only a doubtful
        clock shows as expired is left for a later scan.
        """
        clock, table = self._server.clock, self._server.state.table(TOKENS)
        now = clock.now_s()
        due: list[ACLToken] = []
        while expiring and expiring[-1][0] <= now and len(due) < BATCH:
            due.append(expiring.pop()[1])
        # Since the scan, an accessor ID might have been reused for a new token.
        keys = [
            TOKENS.key(token)
            for token in due
            if table.find(TOKENS.key(token)) is token
            and clock.has_passed(
                ends := token.expiration_time or 0, ends - token.create_time
            )
        ]
        if keys:
            await propose_deletion(self._server, TOKENS, *keys)
            _log.debug("deleted expired ACL tokens: amount=%d", len(keys))
        else:
            await asyncio.sleep(0)
        return bool(due)
