"""Detection of CA root rotation in a datacenter.

All callers that wait for a rotation share one blocking query.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from collections.abc import Callable
from random import Random

from pyconsul.agent.mesh.waiters import wait_until
from pyconsul.calls.watch import RETRY_MAX_S, RETRY_S, Watch
from pyconsul.lib.futures import succeed
from pyconsul.lib.operations import Operation
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CARoots
from pyconsul.types.messages import Caller, DCSpecificRequest
from pyconsul_client.backoff import Backoff

_WAIT = 10 * MINUTE
_CA_INIT_WAIT = 5 * SECOND
"""How long to wait for a new cluster to create its first CA root."""


class RootsWatcher:
    """Watches a datacenter's CA roots with a blocking query, to detect a rotation.

    The query starts at the first wait and runs until ``stop`` is called.
    """

    def __init__(
        self,
        caller: Caller,
        datacenter: str,
        random: Random,
        retry_max_s: float = RETRY_MAX_S,
    ) -> None:
        self._caller = caller
        self._datacenter = datacenter
        self._random = random
        self._retry_max_s = retry_max_s
        self._roots = CARoots()
        self._waiting: set[Future[None]] = set()
        self._task: Task[None] | None = None

    async def get(self) -> CARoots:
        """Return the current CA roots; raise ``ConsulError`` if there are none.

        In a new cluster, this waits briefly for the leader to initialize the CA.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + _CA_INIT_WAIT / SECOND
        args = DCSpecificRequest(
            datacenter=self._datacenter, max_query_time=_CA_INIT_WAIT
        )
        async for reply in Watch(self._caller, "ConnectCA.Roots", args):
            if reply.value.active_root_id:
                return reply.value
            if loop.time() >= until:
                break
        raise ConsulError("CA has not finished initializing")

    async def wait_for_rotation(self, root: str, wait_s: float) -> bool:
        """Wait until the active CA root has an ID other than ``root``.

        Return ``True`` once it does, or ``False`` after ``wait_s`` seconds.
        """
        return await self._wait(lambda roots: roots.active_root_id != root, wait_s)

    async def wait_for_change(self, known: CARoots) -> CARoots:
        """Return the roots as soon as one has been added, removed or changed."""
        while not await self._wait(lambda roots: roots != known, _WAIT / SECOND):
            pass
        return self._roots

    async def _wait(self, is_new: Callable[[CARoots], bool], wait_s: float) -> bool:
        loop = asyncio.get_running_loop()
        if self._task is None:
            self._task = loop.create_task(self._watch())
        until = loop.time() + wait_s
        while not (self._roots.active_root_id and is_new(self._roots)):
            if not await wait_until(self._waiting, until):
                return False
        return True

    def stop(self) -> None:
        """Cancel the blocking query."""
        if self._task is not None:
            self._task.cancel()

    async def _watch(self) -> None:
        async for reply in Watch(
            self._caller,
            "ConnectCA.Roots",
            DCSpecificRequest(datacenter=self._datacenter, max_query_time=_WAIT),
            operation=Operation("ca-roots", reveals="node"),
            backoff=Backoff(RETRY_S, self._retry_max_s, self._random.random),
        ):
            roots: CARoots = reply.value
            if roots != self._roots:
                self._roots = roots
                for waiting in self._waiting:
                    succeed(waiting, None)
