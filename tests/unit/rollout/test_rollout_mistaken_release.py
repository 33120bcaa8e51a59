"""Hosts stay available after an operator has released a version that crashes."""

import pytest
from rollouts.fleet import Fleet
from rollouts.operator import release, revert
from rollouts.tools import SEALED

from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.overview import UnchangedError

RULES = Rules(timeout_s=10, stable_s=1, steps=(Step(1, bake_s=20),))


@pytest.fixture(params=[True, SEALED])
def fleet(request):
    fleet = Fleet(2, RULES, has_caches=request.param, has_history=True)
    fleet.crashing.add("mistake")
    fleet.put("mistake")
    fleet.run(20)
    release(fleet)
    fleet.run(30)
    assert fleet.all_run("good 0")
    return fleet


@pytest.mark.parametrize("event", ["stop", "kill", "reload", "stop in a later halt"])
def test_a_host_keeps_the_version_to_which_it_has_rolled_back(fleet, event):
    if event == "stop in a later halt":
        fleet.put("bad 1")
        fleet.run(40)
    for host in fleet.hosts * 2:
        if event == "reload":
            host.reload()
        else:
            host.stop(is_graceful=event != "kill", back_in=1)
        fleet.run(40)
        assert (host.exits, fleet.all_run("good 0")) == (0, True), host.log


def test_a_repaired_host_applies_the_release_after_a_restart(fleet):
    fleet.crashing.clear()
    for host in fleet.hosts:
        host.stop(is_graceful=True, back_in=1)
    assert fleet.run(60, lambda: fleet.all_run("mistake") and fleet.is_complete)


def test_a_repeated_abort_says_that_the_first_has_worked():
    fleet = Fleet(2, RULES)
    fleet.put("good 1")
    fleet.run(10)
    assert fleet.operate("aborted")
    fleet.run(10)
    with pytest.raises(UnchangedError, match="is already aborted"):
        fleet.overview.aborted()


def test_a_repeated_resume_does_not_retry_a_failed_version():
    fleet = Fleet(2, RULES)
    fleet.put("bad 1")
    fleet.run(20)
    for action in ("paused", "resumed", "resumed", "resumed"):
        fleet.operate(action)
        fleet.run(2)
    assert (len(fleet.tried), fleet.overview.word) == (1, "failed")
    assert fleet.operate("retried")
    assert fleet.run(5, lambda: len(fleet.tried) == 2)


def test_new_hosts_avoid_a_release_that_the_others_have_rolled_back(fleet):
    added = fleet.add(), fleet.add()
    fleet.run(60)
    assert [host.exits for host in added] == [0, 0]
    assert fleet.all_run("good 0")
    fleet.put("good 1")
    assert fleet.run(120, lambda: fleet.all_run("good 1") and fleet.is_complete)


@pytest.mark.parametrize("size", [1, 3])
def test_a_host_that_was_stopped_during_the_release_starts_with_its_cache(size):
    fleet = Fleet(size, RULES, has_caches=True)
    fleet.crashing.add("mistake")
    fleet.put("mistake")
    fleet.run(20)
    for host in fleet.hosts[:2]:
        host.stop(is_graceful=True, back_in=30)
    fleet.run(5)
    release(fleet)
    fleet.run(90)
    assert [host.exits for host in fleet.hosts] == [0] * size
    assert fleet.all_run("good 0")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_fix_gets_a_trial_without_another_release(fleet, restarts):
    fleet.put("bad 1")
    assert fleet.run(60, lambda: fleet.shared.state.halt == "failed")
    for host in fleet.hosts * restarts:
        host.stop(is_graceful=True, back_in=1)
    fleet.run(40)
    fleet.put("good 1")
    assert fleet.run(120, lambda: fleet.all_run("good 1") and fleet.is_complete)


@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("has_run", [False, True])
def test_revert_skips_a_release_only_if_no_host_ran_it(fleet, is_released, has_run):
    if has_run:
        fleet.crashing.clear()
        fleet.hosts[0].stop(is_graceful=True, back_in=1)
        fleet.run(60)
    fleet.put("good 1")
    if is_released:
        release(fleet)
    assert fleet.run(120, lambda: fleet.all_run("good 1") and fleet.is_complete)
    revert(fleet, previous=True)
    expected = "mistake" if has_run else "good 0"
    assert fleet.run(60, lambda: fleet.all_run(expected) and fleet.is_complete)
