"""A server over a log that applies at once, in time that jumps."""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable
from random import Random
from typing import Any

from jumping_time import JumpingLoop as JumpingLoop
from jumping_time import run as run
from pool_fakes import lone_pools

from pyconsul.endpoints.context import ServerOptions
from pyconsul.endpoints.server import Server
from pyconsul.lib.system_clock import SystemClock
from pyconsul.raft.messages import Configuration
from pyconsul.state.store import StateStore
from pyconsul.types.errors import CommandError, NoLeaderError
from pyconsul.types.messages import KeyRequest, KVSRequest, RegisterRequest, Reply
from pyconsul.types.records import DirEntry, HealthCheck


class MemoryLog:
    """A log of one server; answers as ``RaftDriver`` does."""

    def __init__(self, state: StateStore) -> None:
        self.state = state
        self.is_leader = True
        self.lease = True
        self.leader_address = "127.0.0.1:8300"
        self.on_leader_change: list[Callable[[bool], None]] = []
        self.commands: list[bytes] = []
        self.failures = 0
        self.verified = 0
        self.index = self.applied_index = 10
        self.configuration = Configuration()
        self.changes = 0
        self.transfers: list[str] = []
        self.on_leader_known: list[Callable[[str], None]] = []
        self.has_leader_contact = True
        self.was_transferred = False
        self.is_lagging = False
        self.on_lag_change: list[Callable[[], None]] = []
        self.lag_ms = 40
        self.restored_index = 0

    def propose(self, command: bytes) -> Future[object]:
        loop = asyncio.get_running_loop()
        future: Future[object] = loop.create_future()
        if not self.is_leader or self.failures:
            self.failures = max(0, self.failures - 1)
            future.set_exception(NoLeaderError())
            return future
        self.commands.append(command)
        loop.call_soon(self._commit, command, future)
        return future

    def _commit(self, command: bytes, future: Future[object]) -> None:
        self.index += 1
        self.applied_index += 1
        result = self.state.apply(self.index, command)
        if future.done():
            return
        if isinstance(result, CommandError):
            future.set_exception(result)
        else:
            future.set_result(result)

    def lead(self, leads: bool) -> None:
        self.is_leader = leads
        for callback in self.on_leader_change:
            callback(leads)

    def lag(self, lag_ms: int) -> None:
        self.lag_ms, self.is_lagging = lag_ms, lag_ms > 10_000
        for callback in self.on_lag_change:
            callback()

    def has_lease(self) -> bool:
        return self.is_leader and self.lease

    def peers(self) -> list[str]:
        return ["127.0.0.1:8300"]

    def verify_leader(self) -> Future[None]:
        self.verified += 1
        future: Future[None] = asyncio.get_running_loop().create_future()
        future.set_result(None)
        return future

    async def discard_log(self) -> None:
        self.commands.clear()

    def transfer_leadership(self, target: str = "", /) -> str:
        self.transfers.append(target)
        return target or "other"

    def change_membership(
        self, change: Callable[[Configuration], Configuration], /
    ) -> Future[object]:
        loop = asyncio.get_running_loop()
        future: Future[object] = loop.create_future()
        self.changes += 1
        if not self.is_leader or self.failures:
            self.failures = max(0, self.failures - 1)
            future.set_exception(NoLeaderError())
            return future
        self.configuration = change(self.configuration)
        loop.call_soon(future.set_result, None)
        return future

    def stats(self) -> dict[str, str]:
        contact = "0" if self.is_leader else "40ms"
        return {
            "last_contact": contact,
            "last_log_term": "2",
            "last_log_index": str(self.index),
        }

    def staleness_ms(self) -> int:
        return 0 if self.is_leader else self.lag_ms


class LoopClock(SystemClock):
    """Clocks that follow the event loop's virtual time."""

    def __init__(self, error_s: float = 0) -> None:
        super().__init__()
        self.step(error_s)

    def monotonic_ns(self) -> int:
        return round(asyncio.get_running_loop().time() * 1e9)

    def wall_ns(self) -> int:
        return 1_800_000_000 * 10**9 + self.monotonic_ns() + self.offset_ns


class Cluster:
    """A server with its log and state, and short forms of calls."""

    def __init__(self, clock: SystemClock | None = None, **options: Any) -> None:
        self.state = StateStore()
        self.log = MemoryLog(self.state)
        server_options = ServerOptions(
            **{"datacenter": "dc1", "node_name": "n1"} | options
        )
        self.server = Server(
            self.log,
            self.state,
            server_options,
            lone_pools(server_options),
            random=Random(1),
            clock=clock,
        )

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        return self.server.call(method, args)

    async def ask(self, method: str, args: Any) -> Reply:
        reply = self.server.call(method, args)
        return await reply if isinstance(reply, Future) else reply

    async def put(self, key: str, value: bytes = b"v", **more: Any) -> Any:
        op = more.pop("op", "set")
        entry = DirEntry(key=key, value=value, **more)
        return (await self.ask("KVS.Apply", KVSRequest(op=op, dir_ent=entry))).value

    async def node(self, name: str = "n1") -> None:
        request = RegisterRequest(
            node=name,
            address="10.0.0.1",
            check=HealthCheck(check_id="serfHealth", status="passing"),
        )
        assert (await self.ask("Catalog.Register", request)).value is True

    def waiting(self) -> int:
        """Waiters that the state knows of."""
        watch = self.state.watch
        spaces = (watch.keys, watch.prefixes, watch.services, watch.tables)
        return sum(len(names) for space in spaces for names in space.waiting.values())


def blocked(key: str, index: int, wait_s: float = 10, **more: Any) -> KeyRequest:
    """A blocking ``KVS.Get``."""
    return KeyRequest(
        key=key, min_query_index=index, max_query_time=int(wait_s * 1e9), **more
    )


def waits(reply: Reply | Future[Reply]) -> Future[Reply]:
    """The future of a call that must not have been answered yet."""
    assert isinstance(reply, Future)
    assert not reply.done()
    return reply


async def settle() -> None:
    """Let everything that is due run, without moving the clock."""
    for _ in range(6):
        await asyncio.sleep(0)
