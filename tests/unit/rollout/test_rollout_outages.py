"""Outages end quickly, and leave no host on a failed change that it does not need."""

import pytest
from msgspec.structs import replace
from rollouts.fleet import Fleet, runners
from rollouts.tools import COUNTED, VERSIONED, EnvconsulProcess, TemplateProcess

from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.next_step import next_step

pytestmark = pytest.mark.long

RULES = Rules(steps=(Step(1, bake_s=3600),), timeout_s=60, stable_s=2, has_probe=True)


def healthy(fleet):
    return sum(host.is_healthy for host in fleet.hosts)


def set_sick(hosts, is_sick):
    for host in hosts:
        host.is_sick = is_sick


def with_failed_change(size, rules=RULES, **options):
    """Return a fleet whose probe has failed a change that the health checks pass."""
    fleet = Fleet(size, rules, **options)
    fleet.fleet_probe = lambda: "errors" * bool(runners(fleet, "errors"))
    fleet.put("errors")
    assert fleet.run(30, lambda: fleet.overview.halt and fleet.all_run("good 0"))
    fleet.run(10)
    return fleet


def lowest_health(fleet, seconds):
    counts = []
    fleet.run(seconds, lambda: counts.append(healthy(fleet)))
    return min(counts)


# A database outage during a failure


@pytest.mark.parametrize("size", [1, 2, 4])
def test_hosts_return_from_a_failed_change_after_each_outage(size):
    fleet = with_failed_change(size)
    for _ in range(2):
        set_sick(fleet.hosts, True)
        assert fleet.run(150, lambda: runners(fleet, "errors"))
        fleet.run(15)
        set_sick(fleet.hosts, False)
        assert lowest_health(fleet, 45) == size
        assert fleet.all_run("good 0")
    assert not any(host.is_early for host in fleet.overview.hosts)


@pytest.mark.parametrize("tool", [EnvconsulProcess, TemplateProcess])
def test_all_hosts_return_if_only_new_processes_reconnect(tool):
    fleet = with_failed_change(4, tools=[tool])
    set_sick(fleet.hosts, True)
    fleet.run(30)
    restarts = {host: host.restarts for host in fleet.hosts}
    set_sick(runners(fleet, "errors"), False)

    def reconnect():
        set_sick([h for h in fleet.hosts if h.restarts > restarts[h]], False)

    fleet.run(90, reconnect)
    assert (fleet.all_run("good 0"), healthy(fleet)) == (True, 4)


def test_a_returning_host_keeps_the_rotated_secret():
    fleet = with_failed_change(3, secrets=(VERSIONED,))
    fleet.broken.add("0")
    fleet.put_secret(VERSIONED, "rotated")
    assert fleet.run(10, lambda: healthy(fleet))
    assert runners(fleet, "errors")
    assert lowest_health(fleet, 60) > 0
    assert (fleet.all_run("good 0"), healthy(fleet)) == (True, 3)


def test_one_host_finds_out_that_the_failed_change_is_needed():
    fleet = with_failed_change(4)
    before = [host.restarts for host in fleet.hosts]
    fleet.broken.add("good 0")
    assert fleet.run(40, lambda: healthy(fleet) >= 3)
    fleet.run(10)
    assert lowest_health(fleet, 150) == 3
    assert fleet.writes < 50
    restarts = sorted(h.restarts - n for h, n in zip(fleet.hosts, before, strict=True))
    assert (restarts, healthy(fleet)) == ([1, 1, 1, 3], 4)
    assert next_step(fleet.overview).action == "resume"


def test_a_lone_host_that_needs_the_failed_change_leaves_it_only_briefly():
    fleet = with_failed_change(1)
    fleet.broken.add("good 0")
    assert fleet.run(150, lambda: healthy(fleet))
    counts = []
    fleet.run(400, lambda: counts.append(healthy(fleet)))
    assert 0 < counts.count(0) <= 10


def test_a_second_outage_does_not_prove_that_the_failed_change_is_needed():
    fleet = with_failed_change(3)
    set_sick(fleet.hosts, True)
    fleet.run(30)
    set_sick(fleet.hosts, False)
    assert fleet.run(30, lambda: not runners(fleet, "errors"))
    set_sick(fleet.hosts, True)
    fleet.run(80)
    set_sick(fleet.hosts, False)
    fleet.run(60)
    assert fleet.all_run("good 0")


def test_the_status_advises_a_revert_while_the_released_version_works():
    fleet = with_failed_change(3)
    set_sick(fleet.hosts, True)
    fleet.run(30)
    fleet.operate("paused")
    set_sick(fleet.hosts, False)
    fleet.run(30)
    step = next_step(fleet.overview)
    assert len(runners(fleet, "errors")) == 1
    assert (step.action, "released version works" in step.purpose) == ("revert", True)


# No host is healthy


@pytest.mark.parametrize("size", [1, 2, 12])
@pytest.mark.parametrize("source", [VERSIONED, COUNTED])
def test_a_rotation_during_a_bake_reaches_a_host_within_seconds(size, source):
    fleet = Fleet(size, RULES, secrets=(source,))
    fleet.put("good 1")
    fleet.run(20)
    fleet.broken.add("0")
    fleet.run(2)
    fleet.put_secret(source, "rotated")
    assert fleet.run(10, lambda: healthy(fleet))
    assert fleet.run(30, lambda: healthy(fleet) == size)


def test_a_bad_key_does_not_delay_a_rotated_secret():
    fleet = Fleet(2, RULES, secrets=(VERSIONED,))
    fleet.put("bad 1")
    fleet.run(20)
    fleet.broken.add("0")
    fleet.put_secret(VERSIONED, "rotated")
    assert fleet.run(15, lambda: healthy(fleet))
    assert fleet.run(30, lambda: healthy(fleet) == 2)


@pytest.mark.parametrize("size", [1, 3])
def test_a_correction_ends_the_attempt_at_a_mistyped_secret(size):
    fleet = Fleet(size, RULES, secrets=(VERSIONED,))
    fleet.broken |= {"0", "typo"}
    fleet.put_secret(VERSIONED, "typo")
    fleet.run(20)
    fleet.put_secret(VERSIONED, "right")
    assert fleet.run(3, lambda: healthy(fleet))


def test_a_key_that_keeps_changing_does_not_move_an_unhealthy_fleet():
    fleet = Fleet(8, replace(RULES, has_probe=False))
    set_sick(fleet.hosts, True)
    for count in range(20):
        fleet.put(f"good {count + 1}")
        fleet.run(3)
        assert len(runners(fleet, "good 0")) >= 5
    assert max(host.restarts for host in fleet.hosts) <= 5


def test_a_canary_that_makes_all_hosts_unhealthy_attracts_no_other_host():
    fleet = Fleet(3, RULES)
    fleet.put("bad 1")
    fleet.run(5)
    set_sick(fleet.hosts, True)
    assert not fleet.run(50, lambda: len(runners(fleet, "bad 1")) > 1)


def test_the_status_counts_a_canary_that_is_down():
    fleet = Fleet(2, RULES)
    fleet.put("bad 1")
    fleet.run(20)
    details = {each.record.status: each.detail for each in fleet.overview.listed}
    assert (fleet.overview.alarm, details["canary"]) == ("", "canary; not healthy yet")
    set_sick(fleet.hosts, True)
    fleet.run(8)
    for _ in range(10):
        assert fleet.overview.alarm.startswith("2 of 2 hosts are unhealthy")
        fleet.run(10)
    assert next_step(fleet.overview).purpose.startswith("No host is healthy")


def test_the_status_does_not_advise_a_revert_of_keys_after_a_new_secret():
    fleet = Fleet(1, replace(RULES, steps=(), has_probe=False), secrets=(VERSIONED,))
    fleet.put("good 1")
    fleet.run(20)
    assert next_step(fleet.overview).action == "previous"
    fleet.put_secret(VERSIONED, "wrong")
    fleet.run(20)
    for is_sick in (False, True):
        set_sick(fleet.hosts, is_sick)
        fleet.run(20)
        step = next_step(fleet.overview)
        assert (step.action, "Vault" in step.purpose) == ("status", True)
