"""Hosts stay available after an operator has released a version that crashes."""

import pytest
from rollout_fleet import Fleet
from rollout_operator import release
from rollout_tools import SEALED

from pyconsul_toolkit.rollout.rules import Rules, Step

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
    with pytest.raises(ValueError, match="is already aborted"):
        fleet.overview.aborted()
