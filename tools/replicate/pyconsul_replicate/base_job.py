"""The parts that one-way and two-way replication jobs have in common."""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

from pyconsul_client.errors import ClientError
from pyconsul_replicate.delete_guard import Decision, DeleteGuard
from pyconsul_replicate.errors import IncompletePassError, write_error
from pyconsul_replicate.hidden_keys import HiddenKeys
from pyconsul_replicate.model import PrefixMapping, Rules
from pyconsul_replicate.plan import Delete, KeyFilter
from pyconsul_replicate.report import HEARTBEAT_S, Counters, JobSettings
from pyconsul_replicate.store import Listing, Store
from pyconsul_support.runtime.daemon import background
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_toolkit.watches.debounce import Burst


class BlockedDeletes(NamedTuple):
    """The blocked deletes in one cluster."""

    store: Store
    guard: DeleteGuard
    deletes: list[Delete]
    reason: str


@dataclass(eq=False, repr=False)
class BaseJob(ABC):
    """The settings and counters of a job that replicates one prefix."""

    pair: PrefixMapping
    rules: Rules
    source: Store
    destination: Store
    settings: JobSettings
    logger: ToolLogger
    _: KW_ONLY
    progress: Callable[[str, int, int], None] | None = None
    show: Callable[[str], None] = print

    def __post_init__(self) -> None:
        self.counters = Counters(behind_since=time.time())
        self.key_filter = KeyFilter(self.pair, self.rules)
        pair, skipped = self.pair, self.key_filter.skipped_prefixes()
        # An exclude that covers the whole source also covers the whole destination.
        mapped = (
            pair.to_destination(prefix)
            for prefix in skipped
            if prefix.startswith(pair.source) or pair.source.startswith(prefix)
        )
        self._hidden_keys = (
            HiddenKeys(self.source, pair.source, skipped),
            HiddenKeys(self.destination, pair.destination, mapped),
        )
        self.guards: Sequence[DeleteGuard] = ()
        self._datacenters = (self.pair.datacenter, "")
        self._unwritable: dict[str, str] = {}
        """The keys whose writes were rejected since the last full pass began."""
        self._warnings: set[str] = set()
        self._logged = ""

    @property
    @abstractmethod
    def name(self) -> str:
        """A description of the job's source and destination, for log messages."""

    @abstractmethod
    async def check(self) -> None:
        """Raise SetupError if the sides are the same cluster or form a loop."""

    @abstractmethod
    async def check_loop(self) -> None:
        """Raise SetupError if another replicator copies in the opposite direction."""

    @abstractmethod
    async def sync(self) -> None:
        """Replicate all differences; raise IncompletePassError if some remain."""

    @abstractmethod
    async def verify(self) -> bool:
        """Print how the sides differ; return whether they are known to be equal."""

    @abstractmethod
    async def dry_run(self) -> bool:
        """Print the planned changes; return whether there are none."""

    @abstractmethod
    async def blocked_deletes(self) -> list[BlockedDeletes]:
        """Return the deletes that a pass would block now, without writing."""

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self.logger.warn(text)

    async def _hidden_problems(self, *listings: Listing) -> list[str]:
        """Describe the hidden keys of the source, and of the destination if given."""
        sides = zip(self._hidden_keys, listings, strict=False)
        return [text for side, found in sides if (text := await side.problem(found))]

    async def _shows_hidden(self, listings: Sequence[Listing]) -> bool:
        """Print each side that has hidden keys; return whether there is one."""
        problems = await self._hidden_problems(*listings)
        for text in problems:
            self.show(f"! not fully compared: {text}")
        return bool(problems)

    def _report(self, decisions: Sequence[Decision], *others: str) -> None:
        """Record a pass's outcome; raise IncompletePassError if it has problems."""
        counters = self.counters
        problems = [text for decision in decisions for text in decision.problems()]
        if self._unwritable:
            error = write_error(*min(self._unwritable.items()))
            count = len(self._unwritable)
            problems.append(f"{count} keys cannot be written, including {error.text}")
        counters.refused_deletes = sum(decision.refused for decision in decisions)
        counters.unwritable_keys = len(self._unwritable)
        counters.last_success, counters.failure = time.time(), ""
        counters.problem = "; ".join((*problems, *others))
        if counters.problem:
            raise IncompletePassError(f"{self.name}: {counters.problem}")
        self._logged = ""

    def log_incomplete(self, error: IncompletePassError) -> None:
        """Log the problems of a pass, unless they were the last to be logged."""
        if self._logged != str(error):
            self._logged = self.counters.last_error = str(error)
            self.logger.error(str(error))

    @asynccontextmanager
    async def following(
        self, watches: Iterable[Coroutine[Any, Any, None]]
    ) -> AsyncGenerator[None]:
        """Run the blocking query loops ``watches`` until the block is left."""
        async with background(*watches, self._send_heartbeats()):
            self.counters.following = True
            try:
                yield
            finally:
                self.counters.following, self.counters.unanswered_since = False, 0.0

    async def _send_heartbeats(self) -> None:
        """Detect a lost link, on which a blocking query looks like an idle one.

        A late response only changes the status. Starting over would add load to a link
        that is merely busy.
        """
        counters = self.counters
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            counters.unanswered_since = counters.unanswered_since or time.time()
            with suppress(ClientError):
                for store in (self.source, self.destination):
                    await store.optional("/v1/status/leader")
                counters.unanswered_since = 0.0

    async def debounce[T](self, updates: asyncio.Queue[T]) -> list[T]:
        """Collect watch responses until the quiet period or the maximum delay ends."""
        clock = asyncio.get_running_loop().time
        burst = Burst(*self.settings.settle, clock())
        collected: list[T] = []
        while burst.left(clock()) > 0:
            try:
                async with asyncio.timeout_at(burst.ends_at()):
                    collected.append(await updates.get())
            except TimeoutError:
                break
            burst.changed(clock())
        while not updates.empty():
            collected.append(updates.get_nowait())
        return collected
