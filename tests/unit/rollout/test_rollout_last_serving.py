"""Beside a drained peer, a rollout does not drain the last serving host."""

import pytest
from msgspec.structs import replace
from rollouts.fleet import Fleet, runners
from rollouts.operator import release
from rollouts.tools import VERSIONED, EnvconsulProcess, TemplateProcess

from pyconsul_toolkit.rollout.peers import REBOOT_S
from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.next_step import next_step

RULES = Rules(limit=1, timeout_s=20, stable_s=1, steps=(Step(1, bake_s=5), Step(2)))


def drained_fleet(size=2, tool=EnvconsulProcess, rules=RULES, **settings):
    """Return a fleet and its hosts, of which the first is drained."""
    fleet = Fleet(size, rules, tools=[tool], registers=True, drain_s=2, **settings)
    fleet.run(10)
    fleet.hosts[0].is_drained = True
    return fleet, *fleet.hosts


def serve(fleet, seconds):
    for _ in range(2 * seconds):
        fleet.run(0.5)
        assert any(h.is_in_rotation and not h.is_drained for h in fleet.hosts)


@pytest.mark.parametrize("tool", [EnvconsulProcess, TemplateProcess])
def test_the_last_serving_host_waits_until_its_peer_is_resumed(tool):
    fleet, drained, last = drained_fleet(tool=tool)
    fleet.put("good 1")
    serve(fleet, 70)
    assert (runners(fleet, "good 1"), fleet.overview.trial) == ([drained], None)
    assert fleet.overview.obstacle.startswith(f"the last serving host, {last.name},")
    assert next_step(fleet.overview).action == "release"
    reads = fleet.api.service_reads
    serve(fleet, 60)
    assert fleet.api.service_reads - reads <= 2
    drained.is_drained = False
    serve(fleet, 15)
    assert fleet.all_run("good 1")


@pytest.mark.parametrize("seconds", [10, 70], ids=["unproven", "released"])
def test_a_release_overrides_the_hold(seconds):
    fleet, *_ = drained_fleet()
    fleet.put("good 1")
    serve(fleet, seconds)
    release(fleet)
    assert fleet.run(30, lambda: fleet.all_run("good 1"))


def test_a_bad_change_fails_on_the_drained_host():
    fleet, drained, _ = drained_fleet()
    fleet.put("bad 1")
    serve(fleet, 70)
    assert fleet.shared.state.failed_host == drained.name


def test_a_fleet_wide_probe_waits_for_a_canary_with_requests():
    fleet, drained, _ = drained_fleet(rules=replace(RULES, has_probe=True))
    fleet.put("good 1")
    serve(fleet, 70)
    assert runners(fleet, "good 1") == []
    drained.is_drained = False
    serve(fleet, 50)
    assert fleet.all_run("good 1")


def test_two_slots_do_not_take_both_serving_hosts():
    rules = replace(RULES, limit=3, steps=(Step(3),))
    fleet, *_ = drained_fleet(3, rules=rules)
    fleet.put("good 1")
    serve(fleet, 60)
    assert fleet.all_run("good 1")


def test_the_hold_outlasts_a_reboot_of_the_peer_but_not_its_removal():
    fleet, drained, last = drained_fleet()
    fleet.put("good 1")
    serve(fleet, 10)
    drained.stop(is_graceful=True)
    serve(fleet, 120)
    assert fleet.run(REBOOT_S, lambda: runners(fleet, "good 1") == [last])


def test_a_dead_peer_in_maintenance_is_named_and_holds_only_as_long_as_a_reboot():
    fleet = Fleet(1, RULES, tools=[EnvconsulProcess], registers=True, drain_s=2)
    fleet.run(10)
    fleet.api.dead_nodes = ("Web-2",)
    fleet.put("good 1")
    serve(fleet, 30)
    assert fleet.overview.stage.endswith("a drained peer (drained: Web-2/web).")
    assert "Web-2/web" in fleet.overview.listed[0].detail
    assert not fleet.run(REBOOT_S - 40, lambda: runners(fleet, "good 1"))
    assert fleet.run(80, lambda: fleet.all_run("good 1") and fleet.is_complete)
    fleet.put("good 2")
    assert fleet.run(30, lambda: fleet.all_run("good 2"))


@pytest.mark.parametrize("is_held", [False, True])
def test_a_rotated_secret_is_not_held_back(is_held):
    fleet, _, last = drained_fleet(secrets=[VERSIONED])
    if is_held:
        fleet.put("good 1")
        serve(fleet, 70)
    fleet.put_secret(VERSIONED, "new")
    assert fleet.run(15, lambda: last.runs_any({"new"}))


def test_a_critical_standby_does_not_hold_the_active_host():
    fleet, standby, active = drained_fleet()
    standby.is_drained, standby.is_sick = False, True
    assert fleet.run(30, lambda: not standby.is_in_rotation)
    fleet.put("good 1")
    assert fleet.run(60, lambda: active in runners(fleet, "good 1"))


def test_a_token_that_sees_no_peers_warns_once_and_proceeds():
    fleet, _, last = drained_fleet()
    fleet.api.hides_nodes = True
    for value in ("good 1", "good 2"):
        fleet.put(value)
        fleet.run(70)
        assert fleet.all_run(value)
    assert sum("node:read" in str(line) for line in last.log) == 1
