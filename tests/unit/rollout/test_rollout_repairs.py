"""A rollout must not stand in the way of a repair, on simulated fleets."""

from __future__ import annotations

from contextlib import nullcontext
from random import Random

import pytest
from msgspec.structs import replace
from rollouts.fleet import MAX_DELAY, SESSION_TTL, Fleet, runners
from rollouts.operator import release, revert
from rollouts.tools import APP, COUNTED, VERSIONED, TemplateProcess
from scale import scaled

from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.control import ControlError
from pyconsul_toolkit.rollout.shared.next_step import next_step
from pyconsul_toolkit.rollout.shared.sync_watches import session_name

pytestmark = pytest.mark.long

FOUND_FAULTS = 10, 62, 918
CANARY = Rules(steps=(Step(1, bake_s=20),), timeout_s=20, stable_s=1)
PLANS = [(), (Step(1, bake_s=12),), (Step(1, bake_s=8), Step(50, True, 8))]


def reaches_all(fleet, value, seconds=300):
    return fleet.run(seconds, lambda: runners(fleet, value) == fleet.hosts)


def tried(fleet, value):
    return {host for _, host, values in fleet.tried if value in values}


def edit_texts(fleet, text):
    """Give each host its own template, as configuration management does."""
    for host in fleet.hosts:
        host.text = f"{text}-{host.name}"
        host.reload()


class Incident:
    """A fleet with random handicaps gets good and bad changes, and then breaks."""

    def __init__(self, seed):
        random = self.random = Random(seed)
        steps = PLANS[seed % 3]
        rules = replace(
            CANARY,
            limit=random.randint(1, 2),
            steps=steps,
            has_probe=bool(steps),
            timeout_s=10,
        )
        has_texts = seed % 4 == 1
        texts = (
            {"tools": (TemplateProcess,), "has_templates": True} if has_texts else {}
        )
        has_caches = has_texts or random.random() < 0.7
        fleet = self.fleet = Fleet(
            4,
            rules,
            seed,
            has_history=True,
            has_caches=has_caches,
            probe_s=2,
            backends=("first",),
            **texts,
        )
        if has_texts:
            edit_texts(fleet, "own")
            self.settle()
        random.choice(fleet.hosts).is_sick = random.random() < 0.5
        self.has_busy_key, self.is_ticking = seed % 4 == 2, False

    def settle(self):
        self.fleet.run(2)
        assert self.fleet.run(400, lambda: self.fleet.is_complete), self.fleet.overview

    def tick(self):
        if self.is_ticking:
            self.fleet.put(f"tick{self.fleet.now:.3f}", "app/OTHER")
            self.fleet.after(self.random.uniform(2, 6), self.tick)

    def play(self):
        self.a_bad_change_stays_within_its_step()
        self.a_host_restarts_during_the_halt()
        self.a_good_change_needs_no_operator()
        self.one_command_repairs_the_fleet()

    def a_bad_change_stays_within_its_step(self):
        fleet = self.fleet
        fleet.put("bad 1")
        fleet.run(50)
        assert 0 < len(tried(fleet, "bad 1")) <= fleet.rules.step(0).hosts(4)
        assert (fleet.overview.word, runners(fleet, "bad 1")) == ("failed", [])

    def restart(self, *, is_wiped):
        """Restart a host, which must run again within seconds."""
        fleet = self.fleet
        host = self.random.choice([h for h in fleet.hosts if not h.core.turn])
        host.stop(is_graceful=True, back_in=1)
        if is_wiped:
            fleet.after(0.9, host.disk.clear)
        assert fleet.run(4, lambda: host.running), host.log
        return host

    def a_host_restarts_during_the_halt(self):
        fleet = self.fleet
        host = self.restart(is_wiped=self.random.random() < 0.5)
        assert host.running[APP] == ("good 0",)
        fleet.set_backends("second")
        assert fleet.run(MAX_DELAY + 1, lambda: host.values["db/id"] == "second")

    def a_good_change_needs_no_operator(self):
        fleet, self.is_ticking = self.fleet, self.has_busy_key
        fleet.put("slow")
        self.tick()
        if self.random.random() < 0.5:
            fleet.run(self.random.uniform(0, 10))
            fleet.has_history = False
            self.restart(is_wiped=True)
            fleet.has_history = True
        assert reaches_all(fleet, "slow"), fleet.overview
        self.is_ticking = False
        self.settle()

    def one_command_repairs_the_fleet(self):
        fleet, random = self.fleet, self.random
        random.choice([fleet.broken, fleet.broken, set()]).add("slow")
        problem = random.choice(["errors", None])
        fleet.fleet_probe = lambda: problem
        for _ in range(random.randint(0, 6)):
            self.disturb()
            fleet.run(random.choice([0.1, 3, 25]) * random.random())
        if self.has_busy_key or random.random() < 0.5:
            fleet.put(good := "fix", lag=random.choice([0.3, 5]))
            fleet.run(random.choice([0, 0, 20]))
            self.is_ticking = self.has_busy_key
            fleet.after(6, self.tick)
            for _ in range(random.randint(1, 2)):
                release(fleet)
        else:
            good = "good 0"
            revert(fleet, previous=True)
        assert reaches_all(fleet, good, 120), (fleet.running(), fleet.overview)
        if not self.is_ticking:
            self.settle()
            assert fleet.all_run(good)

    def disturb(self):
        fleet, random = self.fleet, self.random
        busy = [host for host in fleet.hosts if host.core and host.core.turn]
        host = random.choice(busy or fleet.hosts)
        match random.randrange(6):
            case 0 | 1:
                fleet.put(f"bad {fleet.raft_index}")
            case 2:
                host.stop(
                    is_graceful=random.random() < 0.5, back_in=random.choice([1, 40])
                )
            case 3:
                host.cut_off(random.uniform(1, 40))
            case _:
                fleet.operate(random.choice(["paused", "aborted", "resumed"]))


@pytest.mark.parametrize("seed", sorted({*range(scaled(4, 1000)), *FOUND_FAULTS}))
def test_an_incident_is_repaired(seed):
    Incident(seed).play()


# Hosts and probes that were already failing


def test_the_fix_of_a_broken_release_passes_by_itself():
    fleet = Fleet(3, CANARY)
    fleet.broken.add("good 0")
    fleet.put("fix")
    assert reaches_all(fleet, "fix")


def test_a_revert_deletes_a_new_key_that_the_hosts_reported_before_a_later_write():
    fleet = Fleet(2, CANARY, has_history=True)
    fleet.put("bad 1", "app/NEW")
    assert fleet.run(60, lambda: fleet.overview.halt)
    fleet.put("unread", lag=60)
    revert(fleet)
    assert {key: p.text for key, p in fleet.keys.items()} == {"app/MODE": "good 0"}


def test_hosts_that_stay_unhealthy_prove_nothing_until_one_recovers():
    fleet = Fleet(4, CANARY)
    for host in fleet.hosts:
        host.is_sick = True
    fleet.put("good 1")
    fleet.run(150)
    assert (fleet.tried, fleet.overview.trial) == ([], None)
    assert not fleet.run(60, lambda: len(runners(fleet, "good 1")) > 1)
    assert fleet.overview.word == "waiting"
    assert " release " in next_step(fleet.overview).command
    fleet.hosts[0].is_sick = False
    assert reaches_all(fleet, "good 1")


def test_a_probe_that_was_already_failing_holds_the_canary_until_it_passes():
    fleet = Fleet(3, replace(CANARY, has_probe=True))
    fleet.fleet_probe = lambda: "errors"
    fleet.put("fix")
    fleet.run(100)
    assert (len(runners(fleet, "fix")), fleet.overview.word) == (1, "waiting")
    fleet.fleet_probe = lambda: ""
    assert reaches_all(fleet, "fix")


def test_each_change_has_its_own_baseline():
    fleet = Fleet(1, replace(CANARY, has_probe=True, stable_s=0))
    fleet.put("slow")
    fleet.run(1)
    release(fleet)
    assert fleet.run(10, lambda: fleet.is_complete)
    fleet.fleet_probe = lambda: "errors"
    fleet.put("fix")
    fleet.run(60)
    assert fleet.all_run("fix")


def test_a_bad_edit_of_each_hosts_own_template_is_tried_once():
    fleet = Fleet(3, CANARY, tools=(TemplateProcess,), has_templates=True)
    edit_texts(fleet, "first")
    fleet.run(120)
    fleet.tried.clear()
    edit_texts(fleet, "bad")
    fleet.run(120)
    assert len(fleet.tried) == 1
    edit_texts(fleet, "fixed")
    assert fleet.run(200, lambda: all("fixed" in h.values["text"] for h in fleet.hosts))


# Second trials


@pytest.mark.parametrize("text", ["first", "fixed"], ids=["undone", "corrected"])
def test_a_key_that_failed_with_an_edit_gets_a_trial_without_it(text):
    fleet = Fleet(3, CANARY, tools=(TemplateProcess,), has_templates=True)
    canary = fleet.hosts[0]
    fleet.operate("paused")
    canary.text = "bad"
    canary.reload()
    fleet.put("new", lag=1e9)
    canary.read_data()
    fleet.run(5)
    fleet.operate("resumed")
    assert fleet.run(60, lambda: fleet.shared.state.halt)
    for host in fleet.hosts:
        host.read_data()
    assert fleet.run(60, lambda: runners(fleet, "new") == fleet.hosts[1:])
    canary.text = text
    canary.reload()
    assert reaches_all(fleet, "new")


@pytest.mark.parametrize("source", [VERSIONED, COUNTED])
@pytest.mark.parametrize("command", ["revert", "resume"])
def test_a_rotated_secret_arrives_without_the_failed_key(source, command):
    fleet = Fleet(2, CANARY, secrets=(source,), has_history=True)
    fleet.broken.add("new")
    fleet.put("new")
    fleet.run(40)
    fleet.put_secret(source, "rotated")
    fleet.run(80)
    values = [value for *_, (value,) in fleet.tried]
    assert values == ["new", "good 0", "good 0", "new"]
    assert {host.running[source] for host in fleet.hosts} == {("rotated",)}
    assert fleet.overview.word == "failed"
    if command == "revert":
        revert(fleet)
    else:
        fleet.broken.clear()
        fleet.operate("resumed")
    assert fleet.run(100, lambda: fleet.is_complete)


# Commands


def test_a_release_does_not_wait_for_timeouts():
    fleet = Fleet(4, replace(CANARY, timeout_s=600))
    for host in fleet.hosts:
        host.is_sick = True
    fleet.put("bad 1")
    assert fleet.run(60, lambda: runners(fleet, "bad 1"))
    fleet.put("fix")
    release(fleet)
    assert reaches_all(fleet, "fix", 30)


def test_a_release_includes_secrets_and_its_version_names_them():
    fleet = Fleet(3, replace(CANARY, needs_promotion=True), secrets=(VERSIONED,))
    labels = {fleet.overview.label}
    for value in ("first", "second"):
        fleet.put_secret(VERSIONED, value)
        fleet.run(10)
        labels.add(fleet.overview.label)
    release(fleet)
    fleet.run(30)
    assert {host.running[VERSIONED] for host in fleet.hosts} == {("second",)}
    assert len(labels) == 3


def test_an_undo_does_not_wait_for_an_unhealthy_canary():
    fleet = Fleet(2, replace(CANARY, timeout_s=600))
    fleet.put("bad 1")
    assert fleet.run(10, lambda: runners(fleet, "bad 1"))
    fleet.put("good 0")
    assert reaches_all(fleet, "good 0", 5)


def test_a_fix_does_not_wait_for_a_killed_canary_after_an_abort():
    fleet = Fleet(3, replace(CANARY, timeout_s=600))
    fleet.put("bad 1")
    assert fleet.run(10, lambda: runners(fleet, "bad 1"))
    runners(fleet, "bad 1")[0].stop(is_graceful=False)
    assert fleet.operate("aborted")
    fleet.put("fix")
    assert fleet.run(2 * SESSION_TTL + 10, lambda: runners(fleet, "fix"))


@pytest.mark.parametrize("aborted", ["wrong", None], ids=["value", "deletion"])
@pytest.mark.parametrize("unrelated", ["app/OTHER", "extra"])
def test_an_unrelated_write_does_not_release_an_aborted_one(aborted, unrelated):
    fleet = Fleet(2, CANARY, has_caches=True)
    fleet.put("right", "app/FLAG")
    fleet.run(60)
    fleet.put(aborted, "app/FLAG")
    fleet.run(10)
    assert fleet.operate("aborted")
    fleet.tried.clear()
    fleet.put("new", unrelated)
    for host in fleet.hosts:
        fleet.run(30)
        host.stop(is_graceful=True, back_in=1)
    fleet.run(60)
    assert (fleet.tried, fleet.overview.phase) == ([], "aborted")
    fleet.put("corrected", "app/FLAG")
    assert reaches_all(fleet, "corrected")


def test_a_value_that_a_sync_writes_back_after_a_revert_is_held():
    fleet = Fleet(3, CANARY, has_history=True)
    fleet.put("wrong")
    fleet.run(10)
    fleet.after(1, fleet.put, "wrong")
    with pytest.raises(ControlError, match="did not last"):
        revert(fleet)
    fleet.run(100)
    assert (fleet.all_run("good 0"), fleet.shared.state.paused) == (True, False)


@pytest.mark.parametrize(
    ("prefix", "later", "problem"),
    [
        ("app/", "", "might not last"),
        ("app/", "writes", "did not last"),
        ("app/", "agrees", ""),
        ("other/", "", ""),
    ],
)
def test_a_revert_waits_for_a_slow_sync(prefix, later, problem):
    def report():
        fleet.other_sessions = [{"Name": session_name(prefix, fleet.keys_index)}]

    fleet = Fleet(1, CANARY, has_history=True)
    fleet.put("wrong")
    fleet.run(5)
    report()
    if later == "writes":
        fleet.after(5, fleet.put, "wrong")
    if later:
        fleet.after(6, report)
    with pytest.raises(ControlError, match=problem) if problem else nullcontext():
        revert(fleet)
    assert reaches_all(fleet, "good 0", 10)
