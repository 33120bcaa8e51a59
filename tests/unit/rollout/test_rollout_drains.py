"""Restarts that drain take turns, and a drained host leaves a trial to the others."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace
from rollouts.fleet import MAX_DELAY, SESSION_TTL, Fleet, runners
from rollouts.tools import EnvconsulProcess, TemplateProcess
from scale import scaled

from pyconsul_toolkit.rollout.rules import Rules, Step

RULES = Rules(limit=1, timeout_s=60, stable_s=1, steps=(Step(1, bake_s=300),))
both_tools = pytest.mark.parametrize("tool", [EnvconsulProcess, TemplateProcess])


def serving_fleet(size, tool, rules=RULES, seed=0):
    settings = {"backends": ("a",), "registers": True, "drain_s": 2}
    fleet = Fleet(size, rules, seed, tools=[tool], **settings)
    fleet.run(10)
    assert all(host.is_in_rotation for host in fleet.hosts)
    return fleet


def move_database(fleet, name="b", hosts=None):
    """Return the seconds until all hosts have it, and the fewest that were serving."""
    started_at, serving, hosts = fleet.now, [], hosts or fleet.hosts
    fleet.set_backends(name)
    while not all(host.values["db/id"] == name for host in hosts):
        assert fleet.now < started_at + 2 * MAX_DELAY
        fleet.run(0.2)
        serving.append(sum(host.is_in_rotation for host in fleet.hosts))
    return fleet.now - started_at, min(serving)


def begin_trial(fleet):
    fleet.put("good 1")
    assert fleet.run(60, lambda: runners(fleet, "good 1"))
    fleet.run(10)


def halt(fleet):
    fleet.put("bad 1")
    assert fleet.run(200, lambda: fleet.shared.state.halt)
    fleet.run(20)


STATES = {
    "idle": lambda fleet: None,
    "trial": begin_trial,
    "halt": halt,
    "pause": lambda fleet: fleet.operate("paused"),
}


@both_tools
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("size", [2, 3])
def test_hosts_take_turns_without_waiting_for_the_rollout(tool, state, size):
    fleet = serving_fleet(size, tool)
    STATES[state](fleet)
    before = fleet.running()
    for name in "bc":
        seconds, serving = move_database(fleet, name)
        assert serving == size - 1
        assert seconds < MAX_DELAY - 5
        fleet.run(10)
    assert fleet.running() == before


@both_tools
def test_a_failing_canary_does_not_delay_the_other_hosts(tool):
    fleet = serving_fleet(3, tool)
    fleet.put("bad 1")
    assert fleet.run(30, lambda: runners(fleet, "bad 1"))
    others = [host for host in fleet.hosts if host not in runners(fleet, "bad 1")]
    seconds, serving = move_database(fleet, hosts=others)
    assert (serving, seconds < 15) == (1, True)


@both_tools
def test_the_slot_of_a_dead_host_does_not_make_the_others_drain_together(tool):
    fleet = serving_fleet(3, tool)
    fleet.set_backends("b")

    def outdated():
        return [host for host in fleet.hosts if host.values["db/id"] == "a"]

    assert fleet.run(30, lambda: len(outdated()) == 1 and outdated()[0].core.turn)
    (dead,) = outdated()
    dead.stop(is_graceful=False, back_in=1000)
    fleet.run(SESSION_TTL)
    assert fleet.shared.state.holders
    others = [host for host in fleet.hosts if host is not dead]
    seconds, serving = move_database(fleet, "c", others)
    assert (serving, seconds < MAX_DELAY) == (1, True)


@both_tools
def test_a_large_fleet_does_not_drain_together_at_the_deadline(tool):
    fleet = serving_fleet(16, tool)
    seconds, serving = move_database(fleet)
    assert serving >= 6
    assert seconds < MAX_DELAY + 5


def test_without_servers_the_hosts_restart_immediately():
    fleet = serving_fleet(3, TemplateProcess)
    fleet.has_leader = False
    assert move_database(fleet)[0] < 4


def test_a_host_without_traffic_does_not_wait_for_a_slot():
    fleet = serving_fleet(3, TemplateProcess)
    for host in fleet.hosts:
        host.is_sick = True
    assert fleet.run(30, lambda: not any(h.is_in_rotation for h in fleet.hosts))
    assert move_database(fleet)[0] < 2


@pytest.mark.parametrize("seed", range(scaled(10, 300, quick=2)))
def test_changes_of_keys_and_instances_never_empty_the_service(seed):
    random, rules = Random(seed), replace(RULES, steps=(Step(1, bake_s=20),))
    tool = random.choice([EnvconsulProcess, TemplateProcess])
    fleet, value = serving_fleet(random.choice([3, 4]), tool, rules, seed), "good 0"
    for number in range(1, 9):
        if random.random() < 0.4:
            fleet.put(value := f"good {number}")
        else:
            fleet.set_backends(f"db{number}")
        for _ in range(random.choice([2, 15, 100])):
            fleet.run(0.2)
            assert any(host.is_in_rotation for host in fleet.hosts)
    assert fleet.run(200, lambda: fleet.all_run(value) and fleet.is_complete)
    assert {host.values["db/id"] for host in fleet.hosts} == {fleet.backends[-1]}


@both_tools
@pytest.mark.parametrize("seed", range(scaled(5, 50, quick=1)))
def test_the_canary_is_a_host_that_gets_requests(tool, seed):
    fleet = serving_fleet(4, tool, seed=seed)
    for host in fleet.hosts[:2]:
        host.is_drained = True
    begin_trial(fleet)
    assert runners(fleet, "good 1") in ([fleet.hosts[2]], [fleet.hosts[3]])


def test_a_drained_fleet_starts_its_trial_later():
    fleet = serving_fleet(2, EnvconsulProcess)
    for host in fleet.hosts:
        host.is_drained = True
    fleet.put("good 1")
    assert not fleet.run(29, lambda: runners(fleet, "good 1"))
    assert fleet.run(10, lambda: runners(fleet, "good 1"))
