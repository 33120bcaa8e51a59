"""The lock with which the draining runs of one service take turns.

``pyconsul_client.locks.Lock`` does not fit, because it gives up after one TTL without a
leader and ends with its node's ``serfHealth``. A run must outlast a restart of the
servers, and it can ask the leader about the lock before each step.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from pyconsul_client.advice import is_invalid_session
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.lock_keys import Mutex, holder
from pyconsul_support.system.terminal import printable

from .collector import RENEW_S
from .job import RETRY_S, with_leader, with_reconnect
from .plan import Plan

TTL = "20s"
"""The lock of a killed caller must outlive its job, whose end stops the commands."""
_BLOCK_S = 10.0
_HOLDER_CHARS = 200


class RunLock:
    """One run's claim on a service. Its methods raise ClientError."""

    def __init__(self, client: Client, plan: Plan) -> None:
        self.key = f"{plan.prefix}/locks/{plan.service.lower()}".removeprefix("/")
        self._client = client
        since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        caller = f"process {os.getpid()} on {socket.gethostname()}, started at {since}"
        self._mutex = Mutex(client.kv, self.key, caller.encode())
        self._session = self._node = ""
        self._renewing: asyncio.Task[None] | None = None

    async def open(self, node: str) -> None:
        """Create the session on ``node``, or on the agent's node if that is ``""``."""
        create = partial(
            self._client.session.create,
            "Remote Exec lock",
            ttl=TTL,
            lock_delay="0s",
            behavior="delete",
            node=node,
            node_checks=(),
        )
        self._session, self._node = await with_reconnect(create), node
        self._renewing = self._renewing or asyncio.create_task(self._renew())

    async def acquire(self, note: Callable[[str], None]) -> None:
        """Wait for the lock, and name each run that holds it."""
        index, named = 0, ""
        while True:
            attempt = partial(self._mutex.attempt, self._session, index, _BLOCK_S)
            try:
                outcome = await with_reconnect(attempt)
            except ClientError as error:
                if not is_invalid_session(error):
                    raise
                # The other run might have restarted the agent of this session.
                await self.open(self._node)
                index = 0
                continue
            if outcome.held:
                return
            index = outcome.index
            pair = await with_reconnect(lambda: holder(self._client.kv, self.key))
            if pair and pair.session not in (named, self._session):
                named = pair.session
                who = printable(pair.raw[:_HOLDER_CHARS].decode(errors="replace"))
                note(f"Waiting for another run, which holds {self.key}: {who}")
            if not index:
                await asyncio.sleep(RETRY_S)

    async def verify(self) -> None:
        """Raise ClientError unless the leader confirms that this run has the lock."""
        check = partial(self._mutex.check, self._session, 0, 0.0)
        is_held, _ = await with_reconnect(check)
        if not is_held:
            raise ClientError(
                f"this run lost the lock {self.key}, so another run might be active. "
                "Repeat the command."
            )

    async def close(self, warn: Callable[[str], None]) -> None:
        """Release the lock, and report a failure to ``warn`` instead of raising it."""
        if self._renewing:
            self._renewing.cancel()
            await asyncio.wait([self._renewing])
            try:
                await with_leader(lambda: self._client.session.destroy(self._session))
            except ClientError as error:
                warn(f"Failed to release {self.key}, so it must expire: {error}")

    async def _renew(self) -> None:
        delay_s = RENEW_S
        while True:
            await asyncio.sleep(delay_s)
            delay_s = RETRY_S
            # A new leader restarts the TTL, and ``verify`` reports a real loss.
            with suppress(ClientError, TimeoutError):
                async with asyncio.timeout(RENEW_S):
                    await self._client.session.renew(self._session)
                delay_s = RENEW_S
