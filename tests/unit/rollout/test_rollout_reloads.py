"""The restarts for a reload of every host take turns."""

from __future__ import annotations

import pytest
from rollouts.fleet import MAX_DELAY, Fleet, runners
from rollouts.tools import ROTATED, VERSIONED, EnvconsulProcess, TemplateProcess

from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.vault.revocation import Urgency

RULES = Rules(limit=1, timeout_s=60, stable_s=3, steps=(Step(1, bake_s=600),))


def serving_fleet(size, seed=0):
    settings = {"registers": True, "drain_s": 5, "on_reload": "restart"}
    tools, secrets = [EnvconsulProcess], [VERSIONED]
    fleet = Fleet(size, RULES, seed, tools=tools, secrets=secrets, **settings)
    fleet.run(10)
    return fleet


def reload(fleet, hosts=None):
    """Return the seconds until each has a new child, and the fewest that served."""
    started_at, serving = fleet.now, []
    before = {host: host.process.child for host in hosts or fleet.hosts}
    for host in before:
        host.process.call(host.process.hang_up)
    while any(host.process.child is child for host, child in before.items()):
        assert fleet.now < started_at + 300
        fleet.run(0.2)
        serving.append(sum(host.is_in_rotation for host in fleet.hosts))
    return fleet.now - started_at, min(serving)


def pause_a_trial(fleet):
    fleet.put("good 1")
    assert fleet.run(60, lambda: runners(fleet, "good 1"))
    fleet.run(10)
    fleet.operate("paused")


def halt(fleet):
    fleet.put("bad 1")
    assert fleet.run(200, lambda: fleet.shared.state.halt)
    fleet.run(20)


STATES = {
    "idle": lambda fleet: None,
    "new secret": lambda fleet: fleet.put_secret(VERSIONED, "1"),
    "paused trial": pause_a_trial,
    "halt": halt,
}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("size", [2, 7])
def test_only_one_host_is_out_of_rotation(state, size):
    fleet = serving_fleet(size, seed=size)
    STATES[state](fleet)
    seconds, serving = reload(fleet)
    assert serving == size - 1
    assert size == 2 or seconds > MAX_DELAY


def blocked_host(fleet):
    """Return a host whose peer keeps the only slot for a minute."""
    first, second = fleet.hosts
    first.is_sick = True
    reload(fleet, [first])
    return second


def test_a_healthy_host_waits_longer_than_max_delay():
    fleet = serving_fleet(2)
    assert reload(fleet, [blocked_host(fleet)])[0] > MAX_DELAY + 15


@pytest.mark.parametrize("cause", ["unhealthy", "revoked"])
def test_max_delay_applies_if_the_old_child_does_not_work(cause):
    fleet = serving_fleet(2)
    host = blocked_host(fleet)
    host.is_sick = cause == "unhealthy"
    host.process.urgency = Urgency.ENDED if cause == "revoked" else Urgency.NONE
    fleet.run(15 * (cause == "unhealthy"))
    assert reload(fleet, [host])[0] < MAX_DELAY + 7


def test_two_reloads_during_the_wait_cause_one_restart():
    fleet = serving_fleet(2)
    before = [host.restarts for host in fleet.hosts]
    fleet.operate("paused")
    blocked_host(fleet).reload()
    fleet.run(5)
    fleet.hosts[1].reload()
    fleet.run(200)
    assert [host.restarts - 1 for host in fleet.hosts] == before


@pytest.mark.parametrize("tool", [EnvconsulProcess, TemplateProcess])
@pytest.mark.parametrize("value", ["good 1", "bad 1"])
def test_a_revocation_spreads_no_unreleased_change(tool, value):
    fleet = Fleet(3, RULES, tools=[tool], secrets=[ROTATED], registers=True)
    fleet.put(value)
    fleet.run(120)
    canaries = runners(fleet, value)
    fleet.broken.add("0")
    for host in fleet.hosts:
        host.process.urgency = Urgency.ENDED
    fleet.put_secret(ROTATED, "1")
    assert fleet.run(8, lambda: all(host.runs_any({"1"}) for host in fleet.hosts))
    fleet.run(60)
    assert all(host.is_in_rotation for host in fleet.hosts)
    assert runners(fleet, value) == canaries
    assert len({host for _, host, _ in fleet.tried + fleet.attempts}) == 1
