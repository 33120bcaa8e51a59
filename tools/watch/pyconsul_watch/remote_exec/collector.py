"""Collects the nodes' responses to a ``pyconsul exec`` job, and decides when to stop.

Stopping ends the job's session, and with it every command that still runs. Silence
therefore counts only if a leader confirms it, and only for the time in which the nodes
could have written.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable

from pyconsul_client.api.txn import kv_op
from pyconsul_client.caller import Caller, Read
from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import error_of
from pyconsul_client.view import Rules, Views

from ..messages import print_stderr
from .job import RETRY_S, Session
from .results import NodeResponse, Results, by_node

RENEW_S = 5.0
NODE_SILENCE_S = 30.0
"""Minimum seconds to wait for a node that has started the command.

An agent can need most of this time to give up on a server that hangs.
"""
RECOVERY_S = 10.0
"""Minimum seconds to wait for acknowledgements after an election or an error."""
OUTAGE_S = 120.0
"""Seconds of continuous errors after which the command gives up."""
HELD_S = 2.0
"""A read that takes longer was probably held by a server during an election."""
_READS = 32
_RULES = Rules(
    stale=False, confirm_empty=False, rate=50.0, backoff_cap=1.0, refused_delay=1.0
)


class Collector:
    """Reads the keys of one job, and renews its session until the job has ended."""

    def __init__(
        self,
        session: Session,
        wait_s: float,
        show: Callable[[NodeResponse], Awaitable[None]],
    ) -> None:
        self.results = Results()
        self.expected: frozenset[str] | None = None
        """The nodes that should respond, if they are known."""
        self._session = session
        self._client = session.client
        self._wait_s = wait_s
        self._show = show
        self._seen = {f"{session.key_prefix}job"}
        self._wake = asyncio.Event()
        self._now = asyncio.get_running_loop().time
        self._response_at = self._now()
        self._disturbed_at = -math.inf
        self._failing_since: float | None = None
        self._leader = ""
        self._is_session_lost = False
        self._has_warned = False

    async def run(self, expected: Awaitable[frozenset[str] | None] | None) -> None:
        """Return when all nodes have finished or are silent; raises ClientError."""
        running = [
            asyncio.create_task(self._renew()),
            asyncio.create_task(self._prepare(expected)),
            asyncio.create_task(self._check_leader()),
        ]
        try:
            await self._follow()
        finally:
            for task in running:
                task.cancel()
            await asyncio.wait(running)

    async def _prepare(self, expected: Awaitable[frozenset[str] | None] | None) -> None:
        if expected is not None:
            self.expected = await expected
            self._wake.set()

    async def _follow(self) -> None:
        async with Views(
            self._client,
            lambda _: self._wake.set(),
            on_error=self._disturbed,
            rules=_RULES,
        ) as views:
            keys = views.get(self._client.queries.kv_keys(self._session.key_prefix))
            while not self.results.complete(self.expected or frozenset()):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(self._deadline()):
                        await self._wake.wait()
                self._wake.clear()
                if self._is_session_lost:
                    raise ClientError("Failed to renew session: it no longer exists")
                try:
                    await self._read(keys.data or ())
                    if await self._is_silent():
                        return
                except ClientError as error:
                    await self._back_off(error)

    def _deadline(self) -> float:
        if self.results.unfinished:
            since = max(self._response_at, self._disturbed_at)
            return since + max(2 * self._wait_s, NODE_SILENCE_S)
        recovered_at = self._disturbed_at + max(self._wait_s, RECOVERY_S)
        return max(self._response_at + self._wait_s, recovered_at)

    def _disturbed(self, *_: object) -> None:
        self._disturbed_at = self._now()
        if self._failing_since is None:
            self._failing_since = self._disturbed_at
        self._wake.set()

    async def _back_off(self, error: ClientError) -> None:
        self._disturbed()
        assert self._failing_since is not None
        if self._now() - self._failing_since > OUTAGE_S:
            raise ClientError(f"Failed to read results: {error}") from error
        if not self._has_warned:
            self._has_warned = True
            print_stderr(f"Retrying for up to {OUTAGE_S:g} seconds: {error}")
        await asyncio.sleep(RETRY_S)

    async def _is_silent(self) -> bool:
        """Ask the leader at the deadline or after an error; return whether to stop."""
        asked_at = self._now()
        if asked_at < self._deadline() and self._failing_since is None:
            return False
        prefix = self._session.key_prefix
        keys = (await self._client.kv.keys(prefix, how=Read(consistent=True))).value
        if f"{prefix}job" not in keys:
            raise ClientError(f'the job is gone, or ACLs hide the keys of "{prefix}"')
        if self._failing_since is not None or self._now() - asked_at > HELD_S:
            self._disturbed_at = self._now()
        await self._check_leader()
        await self._read(keys)
        self._failing_since = None
        return self._now() >= self._deadline()

    async def _check_leader(self) -> None:
        """Notice an election that was too short to fail or to delay a request."""
        with contextlib.suppress(ClientError):
            before, self._leader = self._leader, await self._client.status.leader()
            if before not in ("", self._leader):
                self._disturbed_at = self._now()

    async def _read(self, keys: Iterable[str]) -> None:
        """Read the new keys concurrently, and show their responses in order."""
        new = by_node(key for key in keys if key not in self._seen)
        for start in range(0, len(new), _READS):
            batch = new[start : start + _READS]
            reads = map(self._response, batch)
            responses = await asyncio.gather(*reads, return_exceptions=True)
            output: list[str] = []
            for key, response in zip(batch, responses, strict=True):
                if isinstance(response, BaseException):
                    raise response
                self._seen.add(key)
                if response is not None:
                    self.results.record(response)
                    await self._show(response)
                    self._response_at = self._now()
                    if response.kind == "out":
                        output.append(key)
            if output and self.results.unfinished:
                await self._delete(output)

    async def _delete(self, keys: list[str]) -> None:
        """Delete output that has been read. The job's cleanup removes any remainder."""
        with contextlib.suppress(ClientError):
            await self._client.txn.apply([kv_op("delete", key) for key in keys])
        self._response_at = self._now()

    async def _response(self, key: str) -> NodeResponse | None:
        node, _, kind = key.removeprefix(self._session.key_prefix).partition("/")
        if kind == "ack":
            return NodeResponse(node, kind)
        caller = Caller(self._client.transport, self._client.options)
        response = await caller.send("GET", f"/v1/kv/{key}", [("raw", "")])
        if response.status != 200:
            raise error_of(response)
        return NodeResponse.parse(node, kind, response.body)

    async def _renew(self) -> None:
        delay_s = RENEW_S
        while not self._is_session_lost:
            await asyncio.sleep(delay_s)
            try:
                async with asyncio.timeout(RENEW_S):
                    exists = await self._session.renew()
            except ClientError, TimeoutError:
                delay_s = RETRY_S
                self._disturbed()
            else:
                delay_s = RENEW_S
                self._is_session_lost = not exists
        self._wake.set()
