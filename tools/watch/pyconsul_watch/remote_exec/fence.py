"""Runs a job on named nodes, at most once each, and proves which ones did not start.

An agent starts a job only after it has locked its ``ack`` key with the job's session. A
second session *fences* a silent node by locking that key first. It also takes over each
``ack`` that appears, because Consul's agents would run a repeated event again.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from pyconsul_client.api.txn import kv_op
from pyconsul_client.errors import ApiError, ClientError, TransportError

from .collector import Collector
from .job import Session, is_election, with_leader
from .node_filters import ROOM, node_filters
from .plan import Plan
from .results import NodeResponse

FENCE_TTL = "60s"
"""The fence must outlive the job's session, which can last twice its TTL."""
_SEEN = "seen"
"""This value tells a pyconsul agent that retries its ``ack`` that the write arrived."""
_NODES_PER_TXN = 31
"""Older versions of Consul accept 64 operations in a transaction."""
_EVENT_PAUSE_S = 0.03
"""Gossip delivers about 30 full events a second (observed)."""


class FencedSession(Session):
    """A job's session together with the session that holds its fences."""

    _fence = ""

    async def create(self, name: str, node: str = "") -> None:
        """Create both sessions."""
        self._fence = await self._create(f"{name} fence", node, FENCE_TTL)
        await super().create(name, node)

    async def renew(self) -> bool:
        """Renew the fence first, so that the job never outlives it."""
        has_fence = await self.client.session.renew(self._fence) is not None
        return has_fence and await super().renew()

    def ack(self, node: str) -> str:
        """Return the key of a node's acknowledgement."""
        return f"{self.key_prefix}{node}/ack"

    async def fence(self, nodes: Sequence[str]) -> Sequence[str]:
        """Fence the nodes that have not acknowledged, and return them.

        The call can be repeated, but ``nodes`` must not have been taken over.
        """
        while nodes:
            failed = await self._apply([self._lock(node, "fenced") for node in nodes])
            if not failed:
                break
            nodes = [node for at, node in enumerate(nodes) if at not in failed]
        return nodes

    async def take_over(self, nodes: Sequence[str]) -> None:
        """Move the nodes' acknowledgements to the fence session."""
        deletes = [kv_op("delete", self.ack(node)) for node in nodes]
        if failed := await self._apply(deletes + [self._lock(n, _SEEN) for n in nodes]):
            raise ClientError(failed.popitem()[1])

    def _lock(self, node: str, value: str) -> Any:
        return kv_op("lock", self.ack(node), value, Session=self._fence)

    async def _apply(self, operations: list[Any]) -> dict[int, str]:
        """Apply a transaction, and return the errors by the operation's position."""
        # The end of the job deletes its acknowledgements, so absence proves nothing.
        is_running = kv_op("check-session", f"{self.key_prefix}job", Session=self.id)
        response = await self.client.txn.apply([is_running, *operations])
        failed = {error.op_index - 1: error.what for error in response.errors or ()}
        if -1 in failed:
            raise ClientError(failed[-1])
        return failed

    async def _clean(self) -> None:
        await super()._clean()
        if self._fence:
            await with_leader(lambda: self.client.session.destroy(self._fence))


class FencingCollector(Collector):
    """Announces a job to named nodes, and fences those that stay silent."""

    def __init__(
        self,
        session: FencedSession,
        nodes: Sequence[str],
        plan: Plan,
        show: Callable[[NodeResponse], Awaitable[None]],
    ) -> None:
        super().__init__(session, plan.wait, show)
        self.expected = frozenset(nodes)
        self.announced: set[str] = set()
        """The nodes for which an event might have been sent."""
        self.fenced: set[str] = set()
        self._job = session
        self._plan = plan
        self._waiting = {session.ack(node): node for node in nodes}
        """The nodes that are neither fenced nor taken over, by their ``ack`` keys."""
        self._to_fence: list[str] = []
        self._is_announcing = True
        self._timeout_at = math.inf

    @property
    def is_timed_out(self) -> bool:
        """Whether ``-timeout`` has passed since the last acknowledgement."""
        return self._now() >= self._timeout_at

    async def announce_and_collect(self) -> None:
        """Fire the events while the responses are read; raises ClientError."""
        tasks = [asyncio.create_task(c) for c in (self._announce(), self.run(None))]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _announce(self) -> None:
        await asyncio.sleep(self._plan.wait_repl)
        size = ROOM - len(json.dumps(self._plan.prefix))
        for pattern, nodes in node_filters(list(self._waiting.values()), size):
            if self.announced:
                await asyncio.sleep(_EVENT_PAUSE_S)
            self.announced.update(nodes)
            try:
                await self._job.fire({"node": pattern})
            except (ApiError, TransportError) as error:
                if isinstance(error, ApiError) and not is_election(error):
                    if error.status < 500:
                        self.announced.difference_update(nodes)
                    raise ClientError(f"Failed to fire event: {error}") from error
                self._disturbed()  # If the event was lost, its nodes will be fenced.
        self._is_announcing = False
        self._response_at = self._now()
        self._wake.set()

    def _deadline(self) -> float:
        if self._is_announcing:
            return self._now() + self._wait_s
        limit = self._timeout_at if self.results.unfinished else math.inf
        return min(super()._deadline(), limit)

    async def _is_silent(self) -> bool:
        if not await super()._is_silent():
            return False
        self._to_fence = list(self._waiting.values())
        await self._fence()
        # The remaining nodes acknowledged just before the fence.
        late = list(self._waiting)
        await self._read(late)
        return not late

    async def _fence(self) -> None:
        while nodes := self._to_fence[:_NODES_PER_TXN]:
            for node in await self._job.fence(nodes):
                self.fenced.add(node)
                self._seen.add(self._job.ack(node))
                del self._waiting[self._job.ack(node)]
            del self._to_fence[:_NODES_PER_TXN]

    async def _read(self, keys: Iterable[str]) -> None:
        # After a lost reply, a fence would otherwise look like an acknowledgement.
        await self._fence()
        keys = list(keys)
        acks = [key for key in keys if key in self._waiting]
        for at in range(0, len(acks), _NODES_PER_TXN):
            part = acks[at : at + _NODES_PER_TXN]
            await self._job.take_over([self._waiting[key] for key in part])
            self._timeout_at = self._now() + (self._plan.timeout or math.inf)
            for key in part:
                del self._waiting[key]
        await super()._read(keys)
