"""Hosts that start with neither a cache nor KV history."""

import pytest
from rollouts.fleet import MAX_DELAY, Fleet
from rollouts.operator import release
from rollouts.tools import APP, SEALED

from pyconsul_toolkit.rollout.rules import Rules, Step

RULES = Rules(timeout_s=10, stable_s=1, steps=(Step(1, bake_s=40),))


def join(fleet, value):
    fleet.put(value)
    fleet.run(2)
    added = fleet.add(), fleet.add()
    fleet.run(4)
    assert [host.running[APP] for host in added] == [(value,)] * 2
    return added


@pytest.mark.parametrize("has_group", [False, True])
def test_an_early_start_is_visible_and_is_cached_only_after_its_turn(has_group):
    fleet = Fleet(2, RULES, has_caches=True, has_group=has_group)
    added = join(fleet, "good 1")
    fleet.run(25)
    assert sum("early" in each.detail for each in fleet.overview.listed) == 2
    assert fleet.running().count(("good 0",)) == 1
    assert not any(host.disk for host in added)
    assert fleet.run(60, lambda: fleet.all_run("good 1") and fleet.is_complete)
    assert [(host.restarts, len(host.disk)) for host in added] == [(0, 1)] * 2


def test_an_early_host_follows_the_catalog_during_a_halt_and_gets_the_undo():
    fleet = Fleet(2, RULES, backends=("a",))
    join(fleet, "good 1")
    assert fleet.operate("aborted")
    fleet.set_backends("b")
    fleet.run(MAX_DELAY)
    assert {host.running and host.values["db/id"] for host in fleet.hosts} == {"b"}
    fleet.put("good 0")
    assert fleet.run(30, lambda: fleet.all_run("good 0") and fleet.is_complete)


def test_a_host_starts_with_a_fix_but_not_with_a_value_that_was_aborted():
    fleet = Fleet(2, RULES)
    fleet.put("bad 1")
    fleet.run(5)
    assert fleet.operate("aborted")
    added = fleet.add(), fleet.add()
    fleet.run(5)
    fleet.put("unrelated", "app/OTHER")
    assert not fleet.run(20, lambda: any(host.running for host in added))
    fleet.put(None, "app/OTHER")
    fleet.put("fix")
    assert fleet.run(4, lambda: all(host.running for host in added))


@pytest.mark.parametrize("value", ["good 1", "bad 1"])
def test_a_fleet_without_state_starts_at_once_but_still_needs_the_trial(value):
    fleet = Fleet(3, RULES)
    for host in fleet.hosts:
        host.stop(is_graceful=True, back_in=1)
    fleet.put(value)
    fleet.run(5)
    assert fleet.running() == [(value,)] * 3
    fleet.run(30)
    assert fleet.overview.unreleased
    fleet.run(30)
    assert fleet.overview.word == ("complete" if value == "good 1" else "failed")


@pytest.mark.parametrize("cache", [True, SEALED])
def test_a_wiped_host_does_not_cache_a_release_that_crashes(cache):
    fleet = Fleet(3, RULES, has_caches=cache, has_history=True)
    for host in fleet.hosts[:2]:
        host.stop(is_graceful=True, back_in=5)
        fleet.after(1, host.disk.clear)
    fleet.hosts[2].cut_off(12)
    fleet.crashing.add("mistake")
    fleet.put("mistake")
    release(fleet)
    fleet.run(60)
    assert not any(host.exits for host in fleet.hosts[:2])
    assert fleet.all_run("good 0")
