"""Copies of what the primary datacenter owns (``primary_datacenter``).

The leader of another datacenter asks the primary by blocking queries, so that a
change is here as soon as it is known there. Records that only exist here go.
What is copied is declared by a ``Replicator``; the rest is the same for all.
"""

from __future__ import annotations

import asyncio
import logging
import time
from asyncio import Future, Task
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.endpoints.federation.datacenters import FederationContext
from pyconsul.state.store import StateStore
from pyconsul.types.errors import NO_METHOD, ConsulError
from pyconsul.types.messages import QueryOptions, Reply, WriteOptions
from pyconsul.types.operator import ReplicatedCopy, ReplicationStatus

_log = logging.getLogger("server")

AGAIN_MIN_S, AGAIN_MAX_S = 1.0, 8.0
"""Between attempts while the primary does not answer; the pause doubles. An attempt
costs nothing then: the WAN knows who is silent, and pings them itself."""
BATCH_BYTES = 128 << 10
"""Commands of so many bytes are proposed before the first of them is waited for."""


Ask = Callable[[str, QueryOptions | WriteOptions], Awaitable[Any]]
"""Asks the primary datacenter, and returns the value of its reply."""


class FilteredByAclError(ConsulError):
    """The primary hides records from our token.

    ``commands`` make the others equal to the answer.
    """

    def __init__(self, text: str, commands: Sequence[bytes]) -> None:
        super().__init__(text)
        self.commands = commands


class Replicator(Protocol):
    """Records of one kind that the primary datacenter owns."""

    @property
    def name(self) -> str:
        """As logs and operators see it."""
        ...

    @property
    def question(self) -> tuple[str, QueryOptions]:
        """The method and the arguments that ask for all of them."""
        ...

    async def changes(
        self, state: StateStore, theirs: Any, ask: Ask
    ) -> Sequence[bytes]:
        """Return the commands that make ours equal to the answer, in order.

        Where the answer is a list without what is in the records, ``ask`` for those
        that have changed. Raises ``FilteredByAclError`` where the answer lacks records
        that the primary still has.
        """
        ...


class Replication:
    """``LeaderRoutine`` of a leader outside the primary datacenter."""

    def __init__(
        self, server: FederationContext, copied: Sequence[Sequence[Replicator]]
    ) -> None:
        """Kinds of one row begin in order: the later refer to the earlier."""
        self._server = server
        self._copied = copied
        self._token = ""
        self._tasks: list[Task[None]] = []
        self._again = asyncio.Event()
        self.progress: dict[str, ReplicatedCopy] = {}
        """By name, as far as the copies are."""

    def start(self) -> None:
        """This server leads now."""
        self.stop()
        options = self._server.options
        if options.primary_datacenter in ("", options.datacenter):
            return
        loop = asyncio.get_running_loop()
        for row in self._copied:
            earlier: asyncio.Event | None = None
            for one in row:
                begun = ReplicatedCopy(name=one.name, since=time.time_ns())
                self.progress[one.name] = begun
                done = asyncio.Event()
                self._tasks.append(loop.create_task(self._follow(one, earlier, done)))
                earlier = done

    def use_token(self, secret: str) -> None:
        """Ask with another token from now on."""
        if secret == self._token:
            return
        self._token = secret
        if self._tasks:
            self.start()

    def try_again(self) -> None:
        """Ask at once what failed before: a server of the primary was seen."""
        self._again.set()
        self._again.clear()

    def stop(self) -> None:
        """Another server leads, or this one ends."""
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()
        self.progress.clear()

    def is_up_to_date(self, name: str) -> bool:
        """Tell whether these copies are what the primary has."""
        copy = self.progress.get(name)
        return copy is not None and copy.up_to_date

    def status(self) -> ReplicationStatus:
        """Tell how far the copies are; only the leader makes them, and knows."""
        options = self._server.options
        return ReplicationStatus(
            primary_datacenter=options.primary_datacenter or options.datacenter,
            copies=list(self.progress.values()),
        )

    def _note(self, name: str, index: int, error: str = "") -> None:
        """Keep how far a copy is, and since when it is up to date or is not."""
        before = self.progress[name]
        goes_on = before.up_to_date == (not error)
        now = time.time_ns()
        self.progress[name] = ReplicatedCopy(
            name=name,
            index=index,
            up_to_date=not error,
            since=before.since if goes_on else now,
            error=error,
            last_success=before.last_success if error else now,
            last_error=now if error else before.last_error,
        )

    async def _follow(
        self, one: Replicator, earlier: asyncio.Event | None, done: asyncio.Event
    ) -> None:
        if earlier is not None:
            await earlier.wait()
        pause, index = AGAIN_MIN_S, 0
        while True:
            try:
                index = await self._copy(one, index)
            except Exception as error:
                if not isinstance(error, ConsulError):
                    # A fault of ours must not end the copy without a word.
                    _log.exception("replication failed")
                text = str(error) or type(error).__name__
                if text.startswith(NO_METHOD):
                    text = "the servers of the primary datacenter are too old for it"
                elif not self._token and self._server.options.acl.enabled:
                    text += " (without a token: set acl.tokens.replication)"
                before = self.progress[one.name]
                if text != before.error:
                    _log.warning(
                        'replication stands still: what="%s" error="%s"', one.name, text
                    )
                self._note(one.name, before.index, text)
                index = 0  # also what was changed here is put right
                try:
                    async with asyncio.timeout(pause):
                        await self._again.wait()
                except TimeoutError:
                    pause = min(pause * 2, AGAIN_MAX_S)
            else:
                self._note(one.name, index)
                done.set()
                pause = AGAIN_MIN_S

    async def _copy(self, one: Replicator, index: int) -> int:
        """Wait for a change there, make it here, and return the index there."""
        server = self._server
        method, question = one.question
        reply = await self._ask(method, replace(question, min_query_index=index))

        async def ask(method: str, args: QueryOptions | WriteOptions) -> Any:
            return (await self._ask(method, args)).value

        shown_less: FilteredByAclError | None = None
        try:
            commands = await one.changes(server.state, reply.value, ask)
        except FilteredByAclError as error:
            shown_less, commands = error, error.commands
        batch: list[Future[object]] = []
        size = 0
        for command in commands:
            batch.append(server.log.propose(command))
            size += len(command)
            if size >= BATCH_BYTES or command is commands[-1]:
                results = await asyncio.gather(*batch, return_exceptions=True)
                batch, size = [], 0
                for result in results:
                    if isinstance(result, BaseException):
                        raise result
        if commands:
            _log.info('replicated: what="%s" changes=%d', one.name, len(commands))
        if shown_less is not None:
            raise shown_less
        # An index that went back is that of a state restored there.
        return reply.index if reply.index >= index else 0

    async def _ask(self, method: str, args: QueryOptions | WriteOptions) -> Reply:
        primary = self._server.options.primary_datacenter
        args = replace(args, datacenter=primary, token=self._token)
        if isinstance(args, QueryOptions):
            args = replace(args, allow_stale=True)
        answer = self._server.call(method, args)
        return answer if isinstance(answer, Reply) else await answer
