"""The early run of the checks that start as critical."""

import asyncio
from collections import defaultdict
from dataclasses import replace
from random import Random

import jumping_time
import pytest
from agent_fakes import CONFIG, agent_of

from pyconsul.agent.checks.tcp import TcpProbe
from pyconsul.config.definitions import CheckDefinition
from pyconsul.types.durations import SECOND

INTERVAL = 3600
PHASE = Random(1).random() * INTERVAL


@pytest.fixture
def run(monkeypatch):
    """Run an agent; return its checks' statuses, and the start times of each one."""

    async def main(seconds, count=1, takes=0, up_at=0, **fields):
        loop, starts = asyncio.get_running_loop(), defaultdict(list)
        began = loop.time()

        async def probe(self):
            starts[self].append(now := loop.time() - began)
            await asyncio.sleep(takes)
            return "passing" if now >= up_at else "critical", "text"

        monkeypatch.setattr(TcpProbe, "run", probe)
        fields |= {"tcp": ":1", "interval": INTERVAL * SECOND}
        checks = [CheckDefinition(name=f"c{n}", **fields) for n in range(count)]
        agent, _ = agent_of(clock=loop.time)
        agent.load(replace(CONFIG, checks=tuple(checks)))
        task = asyncio.create_task(agent.run())
        await asyncio.sleep(seconds)
        task.cancel()
        await asyncio.wait([task])
        return {check.status for check in agent.checks().values()}, [*starts.values()]

    return lambda *args, **options: jumping_time.run(lambda: main(*args, **options))


def test_fifty_checks_run_in_each_second(run):
    assert run(5, 250)[0] == {"passing"}
    statuses, starts = run(20, 1000)
    assert statuses == {"passing"}
    assert sum(times[0] < 10 for times in starts) == pytest.approx(500, abs=10)


def test_the_regular_runs_keep_their_phase(run):
    _, [times] = run(2 * INTERVAL)
    assert times == pytest.approx([0, PHASE, PHASE + INTERVAL], abs=0.1)


def test_a_check_is_critical_until_it_has_passed(run):
    assert run(4, takes=5)[0] == run(60, up_at=9)[0] == {"critical"}


def test_a_check_that_starts_as_passing_keeps_its_grace_period(run):
    assert run(60, up_at=99, status="passing") == ({"passing"}, [])


def test_an_early_failure_does_not_delay_a_booting_service(run):
    assert run(PHASE + 1, up_at=9, success_before_passing=3)[0] == {"passing"}


def test_a_slow_early_run_postpones_the_regular_one(run):
    _, [times] = run(INTERVAL, takes=PHASE + 5, timeout=INTERVAL * SECOND)
    assert times == pytest.approx([0, PHASE + 5], abs=0.1)
