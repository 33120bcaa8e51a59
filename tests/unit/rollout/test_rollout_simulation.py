"""The rollout protocol in chosen situations, on simulated fleets."""

from __future__ import annotations

import math
from collections import Counter

import pytest
from msgspec.structs import replace
from rollouts.fleet import MAX_DELAY, SESSION_TTL, Fleet, OlderHost
from rollouts.tools import (
    APP,
    COUNTED,
    EXTRA,
    ROTATED,
    SEALED,
    VERSIONED,
    TemplateProcess,
)
from scale import scaled

from pyconsul_toolkit.rollout.rules import Rules, Step

pytestmark = pytest.mark.long

QUICK = Rules(limit=1, timeout_s=10, stable_s=1)
CANARY = replace(QUICK, limit=4, steps=(Step(1, bake_s=60),))
WAITING = replace(CANARY, starts_early=False)
"""The rules with ``on_halted_start = "wait"``."""
STEPS = replace(
    QUICK, limit=3, steps=(Step(1, False, 30), Step(20, True, 30), Step(50, True, 30))
)


def roll_out(fleet, value, seconds=600):
    fleet.put(value)
    is_done = fleet.run(seconds, lambda: fleet.all_run(value) and fleet.is_complete)
    assert is_done, Counter(fleet.running())


def tries(fleet, *values):
    return [host for _, host, tried in fleet.tried if tried == values]


def statuses(fleet):
    return Counter(record.status for record in fleet.overview.hosts)


def canary(fleet, value):
    """Write a value, and return the first host that runs it."""
    fleet.put(value)
    assert fleet.run(20, lambda: (value,) in fleet.running())
    return next(host for host in fleet.hosts if host.running[APP] == (value,))


def disturb(fleet, seconds, count):
    """Kill and cut off hosts at random times, mostly while they apply a change."""
    random = fleet.random

    def strike():
        busy = sorted(fleet.applying, key=lambda host: host.name)
        host = random.choice(busy if busy and random.random() < 0.6 else fleet.hosts)
        if random.random() < 0.3:
            host.stop(is_graceful=False, back_in=5)
        else:
            host.cut_off(random.uniform(1, 90))

    for _ in range(count):
        fleet.after(random.uniform(0, seconds), strike)


def test_the_number_of_writes_is_linear_in_the_hosts():
    """The count includes the hosts' own records, and writes that lose a race."""
    steps = (Step(1, bake_s=10), Step(10, True, 10))
    rules = Rules(limit=5, is_percent=True, steps=steps, timeout_s=40, stable_s=2)
    per_host = {}
    small, large = scaled(20, 40), scaled(80, 1000)
    for size in (small, large):
        fleet = Fleet(size, rules, probe_s=3)
        roll_out(fleet, "good 1", 1200)
        per_host[size] = fleet.writes / size
        assert size * 0.04 <= fleet.peak <= size * 0.05
        assert {host.restarts for host in fleet.hosts} == {1}
    assert per_host[large] < min(12, 1.5 * per_host[small]), per_host


@pytest.mark.parametrize("size", [scaled(40, 1000)])
def test_kills_and_partitions_stay_within_the_limit(size):
    rules = replace(CANARY, limit=5, is_percent=True, timeout_s=40)
    fleet = Fleet(size, rules, probe_s=3)
    fleet.after(90, disturb, fleet, 150, size // 8)
    roll_out(fleet, "good 1", 1500)
    assert fleet.peak <= size * 0.05
    fleet.run(200)
    fleet.put("bad 2")
    fleet.run(100)
    assert len(tries(fleet, "bad 2")) == 1
    assert fleet.all_run("good 1")


# Trials


def test_the_canary_runs_alone_for_its_period():
    fleet = Fleet(10, CANARY)
    roll_out(fleet, "good 1")
    (first, *_), (second, *_) = fleet.tried[:2]
    assert second - first > 60
    assert fleet.peak == 4


def test_a_canary_that_becomes_unhealthy_halts_the_rollout():
    fleet = Fleet(4, CANARY)
    host = canary(fleet, "good at first")
    fleet.run(30)
    host.is_broken = True
    fleet.run(100)
    assert fleet.all_run("good 0")
    assert "canary period" in fleet.shared.state.reason


@pytest.mark.parametrize("is_graceful", [True, False], ids=["stopped", "killed"])
@pytest.mark.parametrize("has_caches", [True, SEALED], ids=["cache", "no cache"])
def test_a_restarted_canary_replaces_itself_once(is_graceful, has_caches):
    fleet = Fleet(4, replace(CANARY, timeout_s=60), has_caches=has_caches)
    host = canary(fleet, "bad 1")
    for count in (1, 2):
        assert fleet.run(40, lambda n=count: len(fleet.tried) == n)
        assert ("bad 1",) in fleet.running()
        host.stop(is_graceful=is_graceful, back_in=1)
    fleet.run(300)
    assert tries(fleet, "bad 1") == [host.name] * 2
    assert fleet.overview.explanation.endswith("repeatedly stopped during its trial.")


def test_a_killed_canary_that_has_lost_its_state_is_replaced_by_one_host():
    fleet = Fleet(4, replace(CANARY, timeout_s=20))
    canary(fleet, "bad 1").stop(is_graceful=False, back_in=1)
    fleet.run(120)
    assert (len(tries(fleet, "bad 1")), fleet.overview.word) == (2, "failed")


def test_a_good_change_survives_one_restart_of_its_canary():
    fleet = Fleet(3, CANARY)
    canary(fleet, "good 1").stop(is_graceful=False, back_in=1)
    assert fleet.run(200, lambda: fleet.all_run("good 1") and fleet.is_complete)


def test_a_fix_does_not_wait_for_a_killed_canary_that_has_returned():
    fleet = Fleet(3, replace(CANARY, timeout_s=120))
    canary(fleet, "bad 1").stop(is_graceful=False, back_in=1)
    fleet.put("good 2")
    assert fleet.run(2 * SESSION_TTL + 10, lambda: tries(fleet, "good 2"))


def test_a_host_that_loses_power_in_its_turn_is_updated_after_its_reservation():
    rules = replace(QUICK, timeout_s=60, stable_s=5)
    fleet = Fleet(3, rules, has_caches=True)
    canary(fleet, "good 1")
    assert fleet.run(60, lambda: fleet.running().count(("good 1",)) == 2)
    [host] = fleet.applying
    host.stop(is_graceful=False, back_in=10)
    fleet.run(rules.reserved_s - 5)
    assert len(tries(fleet, "good 1")) == 2
    assert fleet.run(40, lambda: fleet.all_run("good 1") and fleet.is_complete)


def test_a_host_that_is_cut_off_keeps_its_slot_until_its_verdict():
    fleet = Fleet(3, replace(QUICK, timeout_s=8 * SESSION_TTL))
    first = canary(fleet, "bad 1")
    first.cut_off(1000)
    fleet.put("good 2")
    fleet.run(500)
    assert fleet.peak == 1
    assert sorted(fleet.running()) == [("good 0",), ("good 2",), ("good 2",)]


def test_hosts_that_are_stopped_while_unhealthy_halt_a_released_change():
    fleet = Fleet(6, replace(QUICK, timeout_s=60))
    first = canary(fleet, "good here")
    for host in fleet.hosts:
        host.is_broken = host is not first

    def supervise():
        for host in [*fleet.applying]:
            if host.core.turn.failing_s > 10:
                host.stop(is_graceful=True, back_in=1)

    fleet.run(200, supervise)
    assert len(tries(fleet, "good here")) == 3
    assert "stopped while they were unhealthy" in fleet.overview.explanation


def test_a_later_change_replaces_the_canarys_without_a_rollback():
    fleet = Fleet(4, CANARY)
    host = canary(fleet, "good 1")
    fleet.run(30)
    roll_out(fleet, "good 2")
    assert tries(fleet, "good 1") == [host.name] == tries(fleet, "good 2")[:1]
    assert host.restarts == 2


def test_a_deletion_that_restores_an_older_state_needs_a_trial():
    fleet = Fleet(4, CANARY)
    fleet.put("needed", "extra")
    assert fleet.run(200, lambda: len(fleet.tried) == 4 and fleet.is_complete)
    fleet.put(None, "extra")
    fleet.run(50)
    assert sum(host.running[EXTRA] == () for host in fleet.hosts) == 1


def test_an_agents_check_counts_only_after_it_has_run_again():
    fleet = Fleet(4, QUICK, check_s=30)
    fleet.put("bad 1")
    fleet.run(200)
    assert len(tries(fleet, "bad 1")) == 1
    roll_out(fleet, "good 2")


@pytest.mark.parametrize("affected", [0, 1])
def test_a_host_on_which_a_change_has_no_effect_proves_nothing(affected):
    fleet = Fleet(4, WAITING)
    for host in fleet.hosts[affected:]:
        host.ignores_changes = True
    fleet.put("good 1")
    fleet.run(40)
    new = fleet.add()
    fleet.run(5)
    assert (new.running is None) == bool(affected)
    assert fleet.run(60, lambda: fleet.all_run("good 1") and fleet.is_complete)


# Halts


def edit(fleet, source, value):
    if source == APP:
        fleet.put(value, lag=60)
    else:
        fleet.put_secret(source, value, lag=60)
    fleet.run(200)
    return {host.running[source] for host in fleet.hosts}


@pytest.mark.parametrize("source", [APP, VERSIONED, COUNTED])
def test_a_failure_halts_the_others_until_a_later_change(source):
    fleet = Fleet(6, QUICK, secrets=(VERSIONED, COUNTED))
    assert edit(fleet, source, "good 1") == {("good 1",)}
    assert edit(fleet, source, "bad 2") == {("good 1",)}
    assert [name for _, name, _ in fleet.tried[6:]] == [fleet.shared.state.failed_host]
    assert statuses(fleet) == {"failed": 1, "held": 5}
    assert edit(fleet, source, "good 3") == {("good 3",)}
    assert fleet.is_complete


def test_a_later_write_stops_a_release_that_has_not_reached_every_host():
    fleet = Fleet(6, QUICK)
    fleet.put("good 1")
    assert fleet.run(60, lambda: len(tries(fleet, "good 1")) == 2)
    fleet.put("bad 2")
    fleet.run(100)
    assert fleet.shared.state.halt == "failed"
    assert Counter(fleet.running()) == {("good 0",): 4, ("good 1",): 2}
    roll_out(fleet, "good 3")


@pytest.mark.parametrize("source", [APP, VERSIONED, COUNTED])
def test_undoing_a_failed_change_ends_the_halt_without_restarts(source):
    fleet = Fleet(4, CANARY, secrets=(VERSIONED, COUNTED))
    (before,) = fleet.hosts[0].running[source]
    edit(fleet, source, "bad 1")
    edit(fleet, source, before)
    assert fleet.is_complete
    assert sum(host.restarts for host in fleet.hosts) == 2
    new = fleet.add()
    assert fleet.run(3, lambda: new.running)
    assert len(fleet.tried) == 1


def test_a_good_change_that_failed_with_a_bad_one_continues_when_that_is_deleted():
    fleet = Fleet(4, QUICK, wait_s=5)
    fleet.put("good 1")
    fleet.put("bad 2", "extra")
    fleet.run(60)
    assert fleet.overview.phase == "failed"
    fleet.put(None, "extra")
    assert fleet.run(100, lambda: fleet.all_run("good 1") and fleet.is_complete)


def test_a_restore_does_not_release_the_failed_change():
    fleet = Fleet(4, CANARY, wait_s=5)
    snapshot = fleet.snapshot()
    fleet.put("bad 1")
    fleet.run(60)
    fleet.restore(snapshot, lag=30)
    fleet.run(100)
    assert (len(fleet.tried), fleet.is_complete) == (1, True)


def test_resume_retries_a_failed_version():
    fleet = Fleet(3, QUICK)
    fleet.put("bad 1")
    fleet.run(60)
    assert fleet.operate("resumed")
    fleet.run(60)
    assert len(tries(fleet, "bad 1")) == 2


def test_a_pause_also_holds_later_changes_and_an_abort_fails_them():
    fleet = Fleet(3, QUICK)
    fleet.operate("paused")
    fleet.put("good 1")
    fleet.run(60)
    assert fleet.operate("aborted")
    fleet.operate("resumed")
    fleet.run(60)
    assert (fleet.tried, fleet.overview.phase) == ([], "aborted")
    roll_out(fleet, "good 2")


def test_an_abort_rolls_back_the_canary():
    fleet = Fleet(3, CANARY)
    canary(fleet, "good 1")
    fleet.operate("aborted")
    fleet.run(700)
    assert fleet.all_run("good 0")
    assert (fleet.shared.state.halt, fleet.shared.state.holders) == ("aborted", {})


def test_older_hosts_obey_a_halt_and_are_obeyed():
    fleet = Fleet(2, QUICK)
    older = OlderHost(fleet)
    fleet.put("bad 1")
    older.read_data()
    assert fleet.run(10, lambda: fleet.shared.state.halt or fleet.tried)
    fleet.run(100)
    assert len(fleet.tried) + (fleet.shared.state.reason == "older") == 1
    roll_out(fleet, "good 2")
    assert older.accepted[0][APP] == ("good 2",)


# Starts


def test_a_new_host_waits_for_the_canary_and_says_so():
    fleet = Fleet(2, WAITING)
    canary(fleet, "good 1")
    new = fleet.add()
    fleet.run(30)
    assert new.running is None
    waiting = fleet.records[new.core.session].waiting
    assert waiting == "waits to start, for the trial on another host"
    assert fleet.run(40, lambda: new.running)


def test_a_new_host_starts_with_the_released_keys_from_history():
    fleet = Fleet(2, CANARY, has_history=True)
    canary(fleet, "good 1")
    hosts = fleet.add(), fleet.add()
    fleet.run(2)
    assert [host.running[APP] for host in hosts] == [("good 0",)] * 2
    assert fleet.run(100, lambda: fleet.all_run("good 1"))


@pytest.mark.parametrize("value", ["good 1", "bad 1"])
def test_a_fleet_that_starts_with_a_change_proves_it_on_one_host(value):
    fleet = Fleet(4, WAITING)
    for host in fleet.hosts:
        host.stop(is_graceful=True, back_in=5)
    fleet.put(value)
    fleet.run(200)
    assert len(fleet.tried) == 1
    assert fleet.running() == [(value,)] * (4 if value == "good 1" else 0)


@pytest.mark.parametrize("has_rolled_back", [True, False])
def test_a_waiting_host_uses_its_files_unless_a_trial_has_left_them(has_rolled_back):
    options = {"secrets": (COUNTED,), "has_caches": SEALED, "tools": [TemplateProcess]}
    fleet = Fleet(1, WAITING, **options)
    (host,) = fleet.hosts
    fleet.put_secret(COUNTED, "bad 1")
    fleet.run(60 if has_rolled_back else 5)
    host.stop(is_graceful=False, back_in=60)
    fleet.operate("paused")
    fleet.run(65)
    assert (host.running, host.uses_files) == (None, has_rolled_back)


# Steps


def test_steps_grow_after_each_bake_time():
    fleet = Fleet(20, STEPS)
    counts = Counter()
    fleet.put("good 1")
    fleet.run(200, lambda: counts.update([fleet.running().count(("good 1",))]))
    assert [count for count, seconds in counts.items() if seconds >= 30] == [
        1,
        4,
        10,
        20,
    ]
    assert fleet.peak == 3


@pytest.mark.parametrize("by_probe", [True, False], ids=["probe", "host"])
def test_a_late_failure_rolls_back_all_members_within_the_limit(by_probe):
    fleet = Fleet(20, replace(STEPS, limit=1, has_probe=by_probe))
    fleet.put("good 1")
    assert fleet.run(300, lambda: fleet.running().count(("good 1",)) == 10)
    fleet.run(10)
    fleet.fleet_probe = lambda: "too many errors"
    member = next(h for h in fleet.hosts if h.running[APP] == ("good 1",))
    member.is_broken = not by_probe
    turns = []

    def count():
        turns.append(
            sum(h.core.turn.kind == "rollback" for h in fleet.hosts if h.core.turn)
        )

    fleet.run(100, count)
    assert (fleet.all_run("good 0"), len(fleet.tried)) == (True, 10)
    assert max(turns) == 1


def test_a_step_waits_for_hosts_that_have_not_read_the_change():
    fleet = Fleet(10, STEPS, secrets=(VERSIONED,))
    fleet.put_secret(VERSIONED, "good 1", lag=1e9)
    fleet.hosts[0].read_data()
    fleet.run(300)
    assert fleet.overview.trial.step == 1


def test_a_pause_stops_the_bake_time():
    fleet = Fleet(10, STEPS)
    canary(fleet, "good 1")
    fleet.operate("paused")
    fleet.run(300)
    fleet.operate("resumed")
    fleet.run(25)
    assert len(fleet.tried) == 1


def test_a_canary_waits_for_its_promotion():
    fleet = Fleet(5, replace(STEPS, needs_promotion=True))
    canary(fleet, "good 1")
    assert not fleet.operate("promoted")
    fleet.run(1000)
    assert len(fleet.tried) == 1
    assert fleet.operate("promoted")
    assert fleet.run(200, lambda: fleet.all_run("good 1") and fleet.is_complete)


def test_the_fleet_wide_probe_holds_or_fails_a_step():
    fleet = Fleet(10, replace(STEPS, has_probe=True))
    fleet.fleet_probe = lambda: None
    fleet.put("good 1")
    fleet.run(500)
    assert (len(fleet.tried), fleet.overview.trial.awaits) == (1, "probe")
    fleet.fleet_probe = lambda: "too many errors" * (len(fleet.tried) == 5)
    fleet.run(500)
    assert (fleet.all_run("good 0"), len(fleet.tried)) == (True, 5)
    assert fleet.shared.state.reason == "too many errors"


def test_a_percentage_follows_the_size_of_the_fleet():
    fleet = Fleet(3, replace(QUICK, limit=25, is_percent=True))
    roll_out(fleet, "good 1")
    assert fleet.peak == 1
    for _ in range(13):
        fleet.add()
    fleet.run(5)
    roll_out(fleet, "good 2")
    assert fleet.peak == 4


# Refreshes


def test_a_refresh_passes_a_halt_and_keeps_the_previous_data():
    fleet = Fleet(4, QUICK, secrets=(ROTATED,))
    fleet.put("bad 1")
    fleet.run(60)
    before = [host.restarts for host in fleet.hosts]
    fleet.put_secret(ROTATED, "1")
    fleet.run(1)
    assert sum(host.restarts for host in fleet.hosts) == sum(before) + 1
    fleet.run(MAX_DELAY)
    assert [host.restarts - 1 for host in fleet.hosts] == before
    assert [host.running[ROTATED] for host in fleet.hosts] == [("1",)] * 4
    assert fleet.all_run("good 0")


@pytest.mark.parametrize("origin", ["has_caches", "has_history"])
def test_a_host_that_restarts_during_the_halt_of_a_secret_gets_credentials(origin):
    fleet = Fleet(2, QUICK, secrets=(VERSIONED, ROTATED), **{origin: True})
    fleet.put("bad 1")
    fleet.put_secret(VERSIONED, "bad 2")
    fleet.run(100)
    for host in fleet.hosts:
        host.stop(is_graceful=True, back_in=1)
    fleet.run(5)
    fleet.put_secret(ROTATED, "1")
    fleet.run(MAX_DELAY + 1)
    released = {APP: ("good 0",), EXTRA: (), VERSIONED: ("0",), ROTATED: ("1",)}
    assert [host.running for host in fleet.hosts] == [released] * 2


def test_a_refresh_needs_no_cluster_after_its_deadline():
    fleet = Fleet(1, QUICK, secrets=(ROTATED,))
    (host,) = fleet.hosts
    fleet.put_secret(ROTATED, "1", lag=0)
    fleet.after(1e-4, host.cut_off, 1000)
    fleet.run(MAX_DELAY - 1)
    assert host.restarts == 0
    fleet.run(2)
    assert host.running[ROTATED] == ("1",)


def test_a_refresh_does_not_fail_the_trial_that_it_restarts():
    fleet = Fleet(10, replace(STEPS, steps=(Step(50, True, 100),)), secrets=(ROTATED,))
    host = canary(fleet, "good 1")
    fleet.run(30)
    fleet.put_secret(ROTATED, "1")
    fleet.run(1)
    assert sum(host.running[ROTATED] == ("1",) for host in fleet.hosts) <= STEPS.limit
    assert fleet.run(200, lambda: fleet.all_run("good 1"))
    assert host.restarts == 2


def test_unknown_health_is_no_reason_for_a_rollback():
    fleet = Fleet(1, QUICK)
    core = canary(fleet, "bad 1").core
    fleet.run(4)
    for now in range(math.ceil(fleet.now), 100):
        core.measured(now, None)
        core.tick(now)
    assert not core.actions
