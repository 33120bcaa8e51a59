"""A rollout never makes a host less available than it would be without one."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace
from rollouts.fleet import MAX_DELAY, Fleet
from rollouts.tools import (
    APP,
    COUNTED,
    SEALED,
    VERSIONED,
    EnvconsulProcess,
    TemplateProcess,
)
from scale import scaled

from pyconsul_toolkit.rollout.rules import Rules, Step

FOUND_FAULTS = 10, 45, 76
RULES = Rules(limit=2, timeout_s=10, stable_s=1, steps=(Step(1, bake_s=20),))
both_caches = pytest.mark.parametrize("cache", [True, SEALED])


def restart(fleet, hosts=None, seconds=5):
    for host in hosts or fleet.hosts:
        host.stop(is_graceful=True, back_in=1)
    fleet.run(seconds)


def halt(fleet, value="bad 1"):
    fleet.put(value)
    assert fleet.run(100, lambda: fleet.shared.state.halt)
    fleet.run(15)


def arrives(fleet, value, seconds=300):
    return fleet.run(seconds, lambda: fleet.all_run(value) and fleet.is_complete)


def backends(fleet):
    return {host.values.get("db/id") for host in fleet.hosts}


@both_caches
@pytest.mark.parametrize("first", [EnvconsulProcess, TemplateProcess])
def test_a_fallback_that_crashes_is_followed_by_a_trial(cache, first):
    fleet = Fleet(2, RULES, has_caches=cache, tools=[first])
    restart(fleet, seconds=0.5)
    fleet.crashing.add("good 0")
    fleet.put("fix")
    assert arrives(fleet, "fix")
    assert [host.exits for host in fleet.hosts] == [0, 0]


def test_a_crash_ends_the_tool_if_no_other_version_is_coming():
    fleet = Fleet(2, RULES, has_caches=True)
    halt(fleet)
    restart(fleet, seconds=70)
    for host in fleet.hosts:
        host.crash_child()
    fleet.run(0.9)
    assert [host.exits for host in fleet.hosts] == [1, 1]


@both_caches
def test_membership_follows_the_catalog_after_a_restart_in_a_halt(cache):
    fleet = Fleet(2, RULES, has_caches=cache, backends=("a",))
    halt(fleet)
    restart(fleet, seconds=0.5)
    fleet.set_backends()
    fleet.run(5)
    assert (fleet.all_run("good 0"), backends(fleet)) == (True, {None})
    fleet.set_backends("b")
    fleet.run(MAX_DELAY)
    assert (fleet.all_run("good 0"), backends(fleet)) == (True, {"b"})


def test_the_file_of_a_host_without_a_cache_needs_the_ledgers_key():
    fleet = Fleet(2, replace(RULES, starts_early=False), has_caches=SEALED)
    halt(fleet)
    for host in fleet.hosts:
        assert b"good 0" not in host.disk["state"]
        assert b"Z29vZCAw" not in host.disk["state"]
    restart(fleet, seconds=0.5)
    fleet.write(fleet.shared.with_ledger(cache_key=b"").records("rollouts/web"))
    fleet.run(20)
    assert fleet.running() == []


def test_running_hosts_replace_a_key_that_the_ledger_has_lost():
    fleet = Fleet(2, RULES, has_caches=SEALED)
    fleet.run(5)
    fleet.write(fleet.shared.with_ledger(cache_key=b"").records("rollouts/web"))
    halt(fleet)
    restart(fleet)
    assert fleet.all_run("good 0")


@pytest.mark.parametrize("origin", ["has_caches", "has_history"])
def test_deleting_a_required_key_is_a_change_that_fails(origin):
    options = {origin: True, "tools": [EnvconsulProcess], "requires_mode": True}
    fleet = Fleet(2, RULES, **options)
    halt(fleet, None)
    assert fleet.shared.state.reason == "required and missing: MODE"
    assert [host.restarts for host in fleet.hosts] == [0, 0]
    restart(fleet)
    assert fleet.all_run("good 0")


@both_caches
def test_a_host_with_an_invalid_template_starts_with_the_previous_text(cache):
    fleet = Fleet(
        2, RULES, has_caches=cache, has_templates=True, tools=[TemplateProcess]
    )
    for host in fleet.hosts:
        host.text = "{{ if }}"
    restart(fleet, seconds=30)
    assert [host.running and host.values["text"] for host in fleet.hosts] == [
        "first"
    ] * 2
    assert fleet.shared.state.reason == "a template cannot be compiled"


def test_hosts_start_from_their_caches_while_the_cluster_is_unreachable():
    fleet = Fleet(2, RULES, has_caches=True)
    for host in fleet.hosts:
        host.cut_off(100)
    fleet.put("good 1")
    restart(fleet)
    assert fleet.all_run("good 0")
    assert [host.core.record().version for host in fleet.hosts] == [1, 1]
    assert arrives(fleet, "good 1")


@pytest.mark.parametrize("is_on_trial", [False, True])
def test_an_offline_host_uses_its_files_unless_a_trial_has_left_them(is_on_trial):
    fleet = Fleet(1, RULES, has_caches=True, backends=("a",), tools=[TemplateProcess])
    (host,) = fleet.hosts
    fleet.put("good 1")
    fleet.run(10 if is_on_trial else 60)
    host.cut_off(100)
    for _ in range(2):
        restart(fleet)
        assert host.uses_files != is_on_trial


def test_an_offline_start_does_not_accept_a_failed_secret_that_arrives_later():
    options = {"has_caches": True, "secrets": (VERSIONED,), "tools": [TemplateProcess]}
    fleet = Fleet(1, RULES, **options)
    (host,) = fleet.hosts
    fleet.put_secret(VERSIONED, "bad 1")
    fleet.run(60)
    host.cut_off(30)
    restart(fleet)
    assert host.uses_files
    fleet.run(60)
    assert host.running[VERSIONED] == ("0",)


def test_a_new_host_starts_without_a_leader():
    fleet = Fleet(2, RULES)
    fleet.has_leader = False
    hosts = fleet.add(), fleet.add()
    assert fleet.run(3, lambda: all(host.running for host in hosts))


def test_released_keys_in_history_win_over_an_outdated_cache():
    fleet = Fleet(3, RULES, has_caches=True, has_history=True)
    for host in fleet.hosts[:2]:
        host.stop(is_graceful=True, back_in=200)
    fleet.put("good 1")
    fleet.run(60)
    halt(fleet, "bad 2")
    assert fleet.run(200, lambda: fleet.all_run("good 1"))


class StartsWithoutConsul(EnvconsulProcess):
    def settings(self):
        return super().settings() | {"start_without_consul": True}


def test_released_keys_in_history_replace_an_empty_offline_start():
    fleet = Fleet(
        1, RULES, has_caches=True, has_history=True, tools=[StartsWithoutConsul]
    )
    fleet.judge.checks_trials = False  # The user has asked for a start without keys.
    halt(fleet)
    (host,) = fleet.hosts
    host.cut_off(30)
    restart(fleet, seconds=0.5)
    host.disk["cache"] = None
    fleet.run(10)
    assert fleet.running() == [()]
    assert fleet.run(60, lambda: fleet.all_run("good 0"))


def test_a_host_reads_a_secret_without_a_version_when_another_has_numbered_it():
    fleet = Fleet(2, replace(RULES, steps=()), secrets=(COUNTED,))
    fleet.put_secret(COUNTED, "new", lag=1e9)
    fleet.hosts[0].read_data()
    assert fleet.run(60, lambda: fleet.hosts[1].running[COUNTED] == ("new",))


def test_a_waiting_host_does_not_give_a_new_number_to_its_old_secret():
    fleet = Fleet(1, replace(RULES, steps=(), starts_early=False), secrets=(COUNTED,))
    fleet.put_secret(COUNTED, "bad 1")
    fleet.run(60)
    waiting = fleet.add()
    fleet.run(5)
    fleet.put_secret(COUNTED, "fix", lag=1e9)
    fleet.hosts[0].read_data()
    assert fleet.run(60, lambda: waiting.running)
    assert waiting.running[COUNTED] == ("fix",)


@pytest.mark.parametrize(
    "seed", sorted({*range(scaled(2, 1000, quick=1)), *FOUND_FAULTS})
)
def test_restarted_hosts_run_with_current_membership_in_any_state(seed):
    random, cache = Random(seed), (True, SEALED)[seed % 2]
    fleet = Fleet(
        4,
        RULES,
        seed,
        has_caches=cache,
        has_history=random.random() < 0.3,
        has_templates=seed % 4 < 2,
        registers=random.random() < 0.3,
        requires_mode=True,
        backends=("first",),
    )
    for count in range(8):
        host = random.choice(fleet.hosts)
        match random.randrange(5):
            case 0 | 1:
                fleet.put(random.choice([f"good {count}", f"bad {count}", None]))
            case 2 if fleet.has_templates:
                host.text = random.choice([f"text {count}", "bad", "{{ if }}"])
                host.reload()
            case 3:
                fleet.operate(random.choice(["paused", "resumed", "aborted"]))
            case _:
                host.is_sick = not host.is_sick
        fleet.run(random.choice([0.5, 5, 40]))
        host.stop(is_graceful=random.random() < 0.5, back_in=1)
        fleet.set_backends(f"db{count}")
        fleet.run(4)
        assert host.running, host.log
        assert fleet.run(MAX_DELAY, lambda c=count: backends(fleet) == {f"db{c}"})
    assert not any(host.exits for host in fleet.hosts)
    assert all(host.running[APP] for host in fleet.hosts[::2])


def host_behind_a_failure(tool):
    """Return a fleet with a failed change, and a host that has not tried it."""
    fleet = Fleet(3, RULES, has_caches=True, check_s=30, tools=[tool])
    halt(fleet)
    failed = fleet.shared.state.failed_host
    return fleet, next(host for host in fleet.hosts if host.name != failed)


@pytest.mark.parametrize("tool", [EnvconsulProcess, TemplateProcess])
def test_a_checks_result_from_before_a_start_causes_no_early_attempt(tool):
    fleet, host = host_behind_a_failure(tool)
    host.stop(is_graceful=True, back_in=1)
    host.fail_check()
    fleet.run(90)
    assert host.core.own.begun["change"] == 0
    assert host.running[APP] == ("good 0",)


def test_a_host_whose_check_keeps_failing_after_a_start_makes_an_attempt():
    fleet, host = host_behind_a_failure(EnvconsulProcess)
    host.stop(is_graceful=True, back_in=1)
    for _ in range(50):
        host.fail_check()
        fleet.run(1)
    assert host.core.own.begun["change"] == 1
