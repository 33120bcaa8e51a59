"""Run the replication jobs, with retries and progress output."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from pyconsul_client.advice import OmissionWarnings
from pyconsul_client.errors import ClientError
from pyconsul_client.outage import Retries
from pyconsul_replicate.model import PrefixMapping
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.system.terminal import printable

from .agent_client import Agent
from .config import Config, Side
from .election import lead, stand_down
from .errors import IncompletePassError, SetupError
from .job import MAX_PASSES, Job
from .partition import MAX_PIECES
from .status.page import JobsPage
from .store import Store
from .watch import Follower

if TYPE_CHECKING:
    from .twoway.sync import TwoWayJob

CONNECTIONS = 144
"""The maximum number of connections that all jobs use for blocking queries.

By default, a server allows 200 connections per client address.
"""
HAND_OVER_S = 3.0
"""Seconds for which an unreachable destination can delay the exit."""
PROGRESS_S = 0.1
DIFFERENT = 2
"""The exit status if a comparison finds that source and destination differ."""


class Progress:
    """Shows a progress line if stderr is a terminal."""

    def __init__(self) -> None:
        self._shown = 0.0
        self._active = sys.stderr.isatty()

    def __call__(self, name: str, done: int, total: int) -> None:
        """Show that the job ``name`` has replicated ``done`` of ``total`` keys."""
        now = time.monotonic()
        if not self._active or (done < total and now - self._shown < PROGRESS_S):
            return
        self._shown = now
        end = "\n" if done >= total else ""
        os.write(2, f"\r\x1b[K{printable(name)}: {done}/{total} keys{end}".encode())


class Runner:
    """Runs the replication jobs, one for each configured prefix and destination."""

    def __init__(self, config: Config, journal: ToolLogger) -> None:
        self._config = config
        self._journal = journal
        self._agents: list[Agent] = []
        progress = Progress()
        self._sides = [
            (side, [self._job(pair, side, progress) for pair in config.pairs])
            for side in config.destinations
        ]
        self.jobs = [job for _, jobs in self._sides for job in jobs]
        self.page = JobsPage(self.jobs)

    def _job(
        self, pair: PrefixMapping, side: Side, progress: Progress
    ) -> Job | TwoWayJob:
        config = self._config
        origin = config.source_side or side
        source = Agent(
            origin.options,
            pair.datacenter,
            settings=origin.settings,
            omissions=OmissionWarnings(self._journal.warn),
        )
        destination = Agent(side.options, side.datacenter, settings=side.settings)
        self._agents += [source, destination]
        make = Job
        if config.conflict:
            from .twoway.sync import TwoWayJob  # One-way runs start faster without it.

            make = partial(TwoWayJob, policy=config.conflict)
        job = make(
            pair,
            config.rules,
            # Two-way replication never uses stale reads.
            Store(source, max_stale=0.0 if config.conflict else config.max_stale),
            Store(destination),
            config.job,
            self._journal,
            progress=progress,
        )
        if config.election is not None:
            stand_down([job])
        return job

    def summary(self) -> str:
        """Return a counts-line summary of the state of all jobs."""
        counters = [job.counters for job in self.jobs]
        if not all(counts.leading for counts in counters):
            return next((c.failure for c in counters if c.failure), "standing by")
        keys = sum(counts.source_keys for counts in counters)
        unwritable = sum(counts.unwritable_keys for counts in counters)
        refused = sum(counts.refused_deletes for counts in counters)
        behind = max((counts.lag_seconds for counts in counters), default=0.0)
        state = f"{behind:.0f} s behind" if behind else "up to date"
        opened = sum(counts.open_conflicts for counts in counters)
        more = f", {refused} deletes refused" if refused else ""
        more += f", {opened} conflicts open" if opened else ""
        more += f", {unwritable} keys not writable" if unwritable else ""
        more += ", ACLs hide keys" if any(c.partly_hidden for c in counters) else ""
        return f"{len(counters)} prefixes, {keys} keys, {state}{more}"

    async def run(self) -> int:
        """Run all jobs until they finish or are cancelled; return the exit status."""
        try:
            runs = (self._run_destination(side, jobs) for side, jobs in self._sides)
            return max(await asyncio.gather(*runs))
        finally:
            try:
                await asyncio.gather(*map(self._hand_over, self.jobs))
            finally:
                await self._close()

    async def _hand_over(self, job: Job | TwoWayJob) -> None:
        if isinstance(job, Job):
            with suppress(ClientError, TimeoutError):
                async with asyncio.timeout(HAND_OVER_S):
                    await job.hand_over(has_standby=self._config.election is not None)

    async def accept_deletes(self, *, is_confirmed: bool) -> int:
        """Show the blocked deletes and apply them; return the exit status."""
        from .accept import accept_deletes

        try:
            is_done = await accept_deletes(self.jobs, is_confirmed=is_confirmed)
        except ClientError as error:
            self._journal.error(str(error))
            return exits.FAILED
        finally:
            await self._close()
        return exits.OK if is_done else DIFFERENT

    async def _close(self) -> None:
        for agent in self._agents:
            await agent.aclose()

    async def _run_destination(self, side: Side, jobs: list[Job | TwoWayJob]) -> int:
        """Run the jobs of one destination and return the exit status.

        If leader election is enabled, the jobs run only while this instance is the
        leader.
        """
        config, journal = self._config, self._journal
        most = max(1, min(MAX_PIECES, CONNECTIONS // max(1, len(self.jobs))))

        async def work() -> int:
            statuses = await asyncio.gather(*(self._run_job(job, most) for job in jobs))
            return max(statuses, default=exits.OK)

        election = config.election
        if election is None:
            return await work()
        from .candidacy import Candidacy  # It loads the lock library.

        retries = self._retries()
        while True:
            try:
                return await lead(
                    election, side.options, side.datacenter, jobs, journal, work
                )
            except ClientError as error:
                retries.failed(error)
                Candidacy(election.key, jobs, journal).failed(error)
                # With ``-once``, the lock's own retries are the only retries.
                if config.once or retries.exhausted:
                    return exits.FAILED
                await asyncio.sleep(retries.pause())

    def _retries(self) -> Retries:
        retry, clock = self._config.consul.retry, asyncio.get_running_loop().time
        return retry.retries(retry.delays(once=self._config.once), clock)

    async def _run_job(self, job: Job | TwoWayJob, pieces: int) -> int:
        """Run one job with retries and return its exit status.

        ``pieces`` is the maximum number of sub-prefixes that the job watches
        separately.
        """
        once = self._config.once
        retries = self._retries()
        while True:
            try:
                await job.check()
                if once:
                    return await self._run_once(job)
                try:
                    await job.sync()
                except IncompletePassError as error:
                    # The writes were applied; the blocked changes need an operator's
                    # decision.
                    job.log_incomplete(error)
                retries.reset()
                await job.check_loop()
                if isinstance(job, Job):
                    await Follower(job, pieces).run()
                else:
                    await job.follow()
            except (IncompletePassError, SetupError) as error:
                job.counters.failed(str(error), is_temporary=False)
                self._journal.error(str(error))
                return exits.FAILED
            except ClientError as error:
                if (delay := retries.failed(error)) is not None:
                    job.counters.failed(str(error), is_temporary=error.retryable)
                    self._journal.error(f"{job.name}: {error}")
                    if retries.exhausted or (once and not error.retryable):
                        return exits.FAILED
                    self._journal.warn(f"{job.name}: retrying in {delay:.2f} s")
                await asyncio.sleep(retries.pause())

    async def _run_once(self, job: Job | TwoWayJob) -> int:
        """Replicate, verify or dry-run once, according to the settings."""
        settings = job.settings
        if settings.dry_run:
            return exits.OK if await job.dry_run() else DIFFERENT
        for _ in range(MAX_PASSES):
            if not settings.compare_only:
                await self._sync_once(job)
                await job.check_loop()
            if not settings.verify or await job.verify():
                return exits.OK
            if settings.compare_only:
                break
        return DIFFERENT

    async def _sync_once(self, job: Job | TwoWayJob) -> None:
        """Replicate, and wait for a block that is about to end."""
        for passes_left in reversed(range(MAX_PASSES)):
            try:
                return await job.sync()
            except IncompletePassError:
                ends_at = min(guard.block_ends_at for guard in job.guards)
                if ends_at == math.inf or not passes_left:
                    raise
            delay = ends_at - asyncio.get_running_loop().time()
            self._journal.warn(
                f"{job.name}: most deleted keys are back; waiting {delay:.0f} s for "
                "the others before deleting their copies"
            )
            await asyncio.sleep(delay)
        return None
