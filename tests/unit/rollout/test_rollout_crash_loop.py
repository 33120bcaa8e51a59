"""Hosts that have lost their state, and cannot run the released version."""

import pytest
from rollouts.fleet import Fleet
from rollouts.tools import SEALED
from scale import scaled

from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.next_step import next_step
from pyconsul_toolkit.rollout.shared.verdict import judge

RULES = Rules(timeout_s=10, stable_s=1, steps=(Step(1, bake_s=40), Step(2, bake_s=20)))
seeds = pytest.mark.parametrize("seed", range(scaled(3, 100, quick=1)))


def crash_loop(seed=0, survivors=0):
    """Return a fleet in which only ``survivors`` hosts still have a running child."""
    cache = (True, SEALED, False)[seed % 3]
    fleet = Fleet(4, RULES, seed, has_caches=cache, has_history=True)
    fleet.put("mistake")
    assert fleet.run(120, lambda: fleet.all_run("mistake") and fleet.is_complete)
    fleet.crashing.add("mistake")
    for host in fleet.hosts[survivors:]:
        host.stop(is_graceful=True, back_in=2)
        fleet.after(1, host.disk.clear)
    fleet.run(5)
    return fleet


@seeds
def test_hosts_that_are_down_run_a_fix_at_once_but_prove_it_in_steps(seed):
    fleet = crash_loop(seed)
    fleet.put("fix")
    assert fleet.run(20, lambda: fleet.all_run("fix"))
    restarts = [host.restarts for host in fleet.hosts]
    fleet.run(15)
    trial = fleet.overview.trial
    assert (trial.step, len(trial.members)) == (0, 1)
    assert fleet.run(120, lambda: fleet.is_complete)
    assert [host.restarts for host in fleet.hosts] == restarts


@seeds
def test_a_bad_fix_reaches_only_one_of_the_hosts_that_are_up(seed):
    fleet = crash_loop(seed, survivors=2)
    fleet.put("bad fix")
    fleet.run(60)
    tried = {name for _, name, values in fleet.tried if values == ("bad fix",)}
    assert len(tried & {"host-0", "host-1"}) == 1
    assert [host.restarts for host in fleet.hosts[:2]].count(1) == 1


@pytest.mark.parametrize("value", ["bad fix", "crashing fix"])
def test_a_fix_follows_one_that_did_not_work(value):
    fleet = crash_loop()
    fleet.crashing.add("crashing fix")
    fleet.put(value)
    fleet.run(30)
    fleet.put("fix")
    assert fleet.run(35, lambda: fleet.all_run("fix"))
    assert fleet.run(200, lambda: fleet.is_complete)


def test_a_pause_prevents_an_early_run_and_an_abort_causes_no_outage():
    fleet = crash_loop()
    assert fleet.operate("paused")
    fleet.put("fix")
    assert not fleet.run(20, lambda: ("fix",) in fleet.running())
    assert fleet.operate("resumed")
    assert fleet.run(10, lambda: fleet.all_run("fix"))
    fleet.run(10)
    assert fleet.operate("aborted")
    assert not fleet.run(60, lambda: fleet.running() != [("fix",)] * 4)


def test_hosts_that_crash_while_a_fix_is_pending_are_unavailable():
    fleet = crash_loop()
    assert fleet.operate("paused")
    fleet.put("fix")
    fleet.run(15)
    assert not fleet.run(30, lambda: len(fleet.overview.unavailable) < 4)


def test_a_crash_loop_is_never_complete():
    fleet, seen = crash_loop(), 0
    fleet.crashing.clear()
    for _ in range(20):
        fleet.run(0.5)
        overview = fleet.overview
        seen += overview.total
        assert (overview.word, overview.current) == ("waiting", 0)
        assert overview.is_down
        for record in overview.hosts:
            assert judge(overview, record.sources, 0).state == "running"
        assert "revert -previous" in next_step(overview).command
        for host in fleet.hosts:
            host.crash_child()
    assert seen
    assert fleet.run(30, lambda: fleet.overview.current == 4)


@pytest.mark.parametrize("event", ["start", "change", "none"])
def test_the_status_asks_for_the_repair_of_an_unhealthy_host(event):
    fleet = Fleet(2, Rules(timeout_s=10, stable_s=1))
    fleet.hosts[0].is_sick = True
    if event == "start":
        fleet.hosts[0].stop(is_graceful=True, back_in=1)
    elif event == "change":
        fleet.put("good 1")
    fleet.run(50)
    assert next_step(fleet.overview).purpose.startswith("Repair the unhealthy")
    assert (fleet.overview.word, fleet.overview.unavailable) == ("waiting", ["host-0"])
    fleet.hosts[0].is_sick = False
    fleet.run(5)
    assert next_step(fleet.overview).purpose.startswith("No action")
