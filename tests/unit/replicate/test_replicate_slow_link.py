"""The replicator's traffic and status on a slow or lost link, in virtual time."""

import asyncio
import time
from contextlib import asynccontextmanager

import jumping_time
import pytest
from replicate_fakes import FakeAgent, make_job

from pyconsul_replicate import watch
from pyconsul_replicate.status import page as status_page
from pyconsul_support.runtime.daemon import background


class FarAgent(FakeAgent):
    """A source with an index for each prefix, whose responses take ``delay_s``."""

    delay_s, is_cut, sent = 0.3, False, 0

    async def get(self, target, within=60.0):
        response = await super().get(target, within)
        await asyncio.sleep(self.delay_s)
        while self.is_cut:  # noqa: ASYNC110
            await asyncio.sleep(1)
        self.sent += response.body.count(b'"Key"')
        return response

    def _index_of(self, prefix):
        rows = (row for key, row in self.rows.items() if key.startswith(prefix))
        return max((row.index for row in rows), default=self.index)


@pytest.fixture
def following(monkeypatch):
    @asynccontextmanager
    async def follow(keys, pieces, **settings):
        source, destination = FarAgent("far", "dc1"), FakeAgent("near", "dc2")
        for key in keys:
            source.set(key, "0")
        clock = asyncio.get_running_loop().time
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: 1e9 + clock())
            job = make_job(source, destination, **settings)
            await job.sync()
            async with background(watch.Follower(job, pieces).run()):
                await asyncio.sleep(1)
                yield source, destination, job

    return follow


def test_an_edit_downloads_a_piece_that_cannot_be_split_once(following):
    async def work():
        keys = [f"app/{part}/{n}" for part in "ab" for n in range(1100)]
        async with following(keys, 2) as (source, destination, job):
            source.sent = 0
            source.set("app/a/7", "1")
            await asyncio.sleep(20)
            assert destination.values("app/") == source.values("app/")
            assert (source.sent, job.counters.lag_seconds) == (1100, 0)

    jumping_time.run(work)


def test_a_grown_tree_is_split_without_losing_an_edit(following):
    async def work():
        async with following(["app/a/0"], 2) as (source, destination, job):
            for n in range(1200):
                source.set(f"app/{'ab'[n % 2]}/{n}", "1")
            for n in range(10):
                await asyncio.sleep(0.3)
                source.set(f"app/a/{2 * n}", "2")
            await asyncio.sleep(10)
            source.sent = 0
            source.set("app/b/1", "3")
            await asyncio.sleep(10)
            assert destination.values("app/") == source.values("app/")
            assert (source.sent, job.counters.lag_seconds) == (600, 0)

    jumping_time.run(work)


def test_a_busy_key_does_not_repeat_a_pass(following):
    async def work():
        async with following(["app/a"], 1, reconcile_s=20) as (source, copy, job):
            for n in range(300):
                source.set("app/a", str(n))
                await asyncio.sleep(0.1)
            await asyncio.sleep(2)
            assert copy.values("app/") == {"app/a": "299"}
            assert job.counters.passes == 2

    jumping_time.run(work)


@pytest.mark.parametrize("edit_at", [9.5 + step * 0.2 for step in range(8)])
def test_an_edit_during_a_pass_counts_as_lag_until_it_is_copied(following, edit_at):
    async def work():
        settings = {"reconcile_s": 10, "settle": (3, 3)}
        async with following(["app/a"], 1, **settings) as (source, copy, job):
            await asyncio.sleep(edit_at - 0.5)
            source.set("app/a", "1")
            await asyncio.sleep(0.4)
            while copy.values("app/") != {"app/a": "1"}:
                assert job.counters.behind_since
                await asyncio.sleep(0.1)

    jumping_time.run(work)


@pytest.mark.parametrize(
    ("delay_s", "is_default", "passes"), [(0.3, True, 9), (15, True, 2), (15, False, 5)]
)
def test_a_slow_read_extends_only_the_default_interval(
    following, delay_s, is_default, passes
):
    async def work():
        settings = {"has_default_intervals": is_default}
        async with following(["app/a"], 1, **settings) as (source, _, job):
            source.delay_s = delay_s
            await asyncio.sleep(550)
            assert job.counters.passes == passes

    jumping_time.run(work)


def test_a_silent_link_fails_the_health_check_until_it_returns(following):
    async def work():
        async with following(["app/a"], 1, reconcile_s=1e9) as (source, _, job):
            await asyncio.sleep(100)
            assert (job.counters.lag_seconds, status_page._problem(job)) == (0, "")
            source.is_cut = True
            await asyncio.sleep(21)
            assert job.counters.lag_seconds > 10
            await asyncio.sleep(20)
            assert "no response" in status_page._problem(job)
            source.is_cut = False
            await asyncio.sleep(2)
            assert (job.counters.lag_seconds, status_page._problem(job)) == (0, "")

    jumping_time.run(work)
