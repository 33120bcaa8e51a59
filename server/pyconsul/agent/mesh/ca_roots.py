"""Watching of a datacenter's active CA root with one shared blocking query."""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from random import Random

from pyconsul.lib.futures import succeed
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CARoots
from pyconsul.types.messages import Caller, DCSpecificRequest, Reply

_RETRY_S, _RETRY_S_MAX = 1.0, 60.0
_CA_INIT_WAIT = 5 * SECOND
"""How long to wait for a new cluster to create its first CA root."""


class RootsWatcher:
    """Watches the CA roots, from the first ``wait_for_rotation`` call until
    ``stop``."""

    def __init__(self, caller: Caller, datacenter: str, random: Random) -> None:
        self._caller = caller
        self._datacenter = datacenter
        self._random = random
        self._active = ""
        self._waiting: set[Future[None]] = set()
        self._task: Task[None] | None = None

    async def get(self) -> CARoots:
        """Return the current CA roots; raise ``ConsulError`` if there are none.

        In a new cluster, this waits briefly for the leader to initialize the CA.
        """
        reply = await self._query(0)
        until = asyncio.get_running_loop().time() + _CA_INIT_WAIT / SECOND
        while not reply.value.active_root_id:
            if asyncio.get_running_loop().time() >= until:
                raise ConsulError("CA has not finished initializing")
            reply = await self._query(reply.index, _CA_INIT_WAIT)
        return reply.value

    async def wait_for_rotation(self, root: str, wait_s: float) -> bool:
        """Wait until a root other than ``root`` is active; return ``False`` on
        timeout.
        """
        loop = asyncio.get_running_loop()
        if self._task is None:
            self._task = loop.create_task(self._watch())
        until = loop.time() + wait_s
        while self._active in ("", root):
            changed: Future[None] = loop.create_future()
            self._waiting.add(changed)
            try:
                async with asyncio.timeout_at(until):
                    await changed
            except TimeoutError:
                return False
            finally:
                self._waiting.discard(changed)
        return True

    def stop(self) -> None:
        """Cancel the blocking query."""
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        index, pause_s = 0, _RETRY_S
        while True:
            try:
                reply = await self._query(index)
            except ConsulError:  # the servers log the cause
                await asyncio.sleep(self._random.uniform(pause_s / 2, pause_s))
                index, pause_s = 0, min(2 * pause_s, _RETRY_S_MAX)
                continue
            # The index can go backwards after a snapshot restore.
            index, pause_s = (reply.index if reply.index >= index else 0), _RETRY_S
            roots: CARoots = reply.value
            if roots.active_root_id != self._active:
                self._active = roots.active_root_id
                for waiting in self._waiting:
                    succeed(waiting, None)

    async def _query(self, index: int, wait: int = 10 * MINUTE) -> Reply:
        args = DCSpecificRequest(
            datacenter=self._datacenter,
            min_query_index=index,
            max_query_time=wait if index else 0,
        )
        reply = self._caller.call("ConnectCA.Roots", args)
        return await reply if isinstance(reply, Future) else reply
