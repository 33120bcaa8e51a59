"""Random histories of a fleet. ``--scale`` sets their number."""

from __future__ import annotations

from random import Random

import pytest
from rollouts.fleet import SESSION_TTL, Fleet, OlderHost, Violation, is_bad
from rollouts.tools import COUNTED, EXTRA, ROTATED, VERSIONED
from scale import scaled

from pyconsul_envconsul import held_variables
from pyconsul_template.data import held
from pyconsul_toolkit.rollout import core, decision
from pyconsul_toolkit.rollout.health import AgentChecks
from pyconsul_toolkit.rollout.host.view import View
from pyconsul_toolkit.rollout.rules import Rules, Step

pytestmark = pytest.mark.long

SEEDS = scaled(2, 1000, quick=1)
FOUND_FAULTS = 417, 525, 871, 924
PLANS = [(), (Step(1, bake_s=20),), (Step(1, bake_s=10), Step(50, True, 15))]


class History:
    """One random sequence of changes, faults and operators."""

    def __init__(self, seed):
        random = self.random = Random(seed)
        steps = PLANS[seed % 3]
        rules = Rules(
            limit=random.randint(1, 3),
            steps=steps,
            needs_promotion=bool(steps) and random.random() < 0.2,
            has_probe=bool(steps) and seed % 2 == 0,
            timeout_s=20,
            starts_early=seed % 5 != 4,
            stable_s=random.choice([1, 4]),
        )
        self.fleet = Fleet(
            5,
            rules,
            seed,
            secrets=(VERSIONED, COUNTED, ROTATED),
            has_history=random.random() < 0.5,
            has_caches=random.random() < 0.5,
            has_group=seed % 4 == 3,
            check_s=random.choice([0, 0, 30]),
            wait_s=random.choice([0, 0, 5]),
        )
        if random.random() < 0.25:
            OlderHost(self.fleet)
        self.snapshot = self.fleet.snapshot()
        self.count = 0

    def play(self):
        fleet, random = self.fleet, self.random
        events = [self.edit] * 5 + [self.restart] * 4 + [self.operate] * 2
        events += [self.edit_several, self.undo, self.edit_secret, self.rotate]
        events += [self.add_host, self.partition, self.reload, self.save, self.restore]
        events += [self.fail_late]
        for _ in range(30):
            random.choice(events)()
            fleet.run(random.choice([0.01, 1, 5, 15, 60]) * random.random())
        fleet.run(100 + 2 * SESSION_TTL)
        self.finish()

    def finish(self):
        """Make a good change, which must reach every host."""
        fleet = self.fleet
        if fleet.shared.state.paused:
            fleet.operate("resumed")
        for source in (VERSIONED, COUNTED):
            fleet.put_secret(source, "last")
        fleet.run(5)
        for key in [*fleet.keys]:
            fleet.put(None, key)
        fleet.put("last", "extra")
        fleet.put("last")

        def has_arrived():
            fleet.operate("promoted")
            if fleet.shared.state.halt == "aborted":  # An abort also holds deletions.
                fleet.operate("retried")
            return fleet.all_run("last") and fleet.is_complete

        assert fleet.run(1500, has_arrived), (fleet.overview, fleet.running())
        for host in fleet.hosts:
            held = [host.running[name] for name in (EXTRA, VERSIONED, COUNTED)]
            assert held == [("last",)] * 3
        assert not any(is_bad(older.accepted[0]) for older in fleet.older)
        assert fleet.peak <= fleet.rules.limit or self.has_restored

    has_restored = False

    def value(self):
        self.count += 1
        return f"{self.random.choice(['good', 'good', 'bad'])} {self.count}"

    def host(self):
        fleet = self.fleet
        busy = [host for host in fleet.hosts if host.core and host.core.turn]
        return self.random.choice(
            busy if busy and self.random.random() < 0.7 else fleet.hosts
        )

    def edit(self):
        key = self.random.choice(["app/MODE", "app/OTHER", "extra"])
        is_deleted = key != "app/MODE" and self.random.random() < 0.4
        self.fleet.put(
            None if is_deleted else self.value(), key, self.random.choice([0.3, 8])
        )

    def edit_several(self):
        for _ in range(3):
            self.edit()
            self.fleet.run(2 * self.random.random())

    def undo(self):
        fleet = self.fleet
        _, keys = self.random.choice(fleet.history[-3:])
        for key in sorted(keys.keys() | fleet.keys.keys()):
            if keys.get(key) != fleet.keys.get(key):
                fleet.put(keys[key].text if key in keys else None, key)

    def edit_secret(self):
        fleet = self.fleet
        if self.random.random() < 0.5:
            fleet.put_secret(VERSIONED, self.value(), lag=20)
        elif (
            sum(h.core is not None and h.cut_until < fleet.now for h in fleet.hosts) > 2
        ):
            # A secret without a version is safe only once a host has seen the change.
            fleet.run(8)
            fleet.put_secret(COUNTED, self.value())
            fleet.run(8)

    def rotate(self):
        self.fleet.put_secret(ROTATED, str(self.fleet.now))

    def restart(self):
        host, random = self.host(), self.random
        if random.random() < 0.2:
            host.disk.clear()
        host.stop(is_graceful=random.random() < 0.6, back_in=random.choice([1, 5, 90]))

    def fail_late(self):
        """Let the fleet-wide probe or a host fail for a while, whatever they run."""
        fleet, host = self.fleet, self.host()
        if fleet.rules.has_probe:
            target, name, values = fleet, "fleet_probe", (lambda: "errors", lambda: "")
        else:
            target, name, values = host, "is_broken", (True, False)
        for delay, value in zip((0, 30), values, strict=True):
            fleet.after(delay, setattr, target, name, value)

    def add_host(self):
        for _ in range(self.random.randint(1, 3)):
            self.fleet.add(has_cache=self.random.random() < 0.5)

    def partition(self):
        self.host().cut_off(self.random.uniform(1, 90))

    def reload(self):
        self.host().reload()

    def operate(self):
        actions = ["paused", "resumed", "resumed", "retried", "aborted", "promoted"]
        self.fleet.operate(self.random.choice(actions))

    def save(self):
        self.snapshot = self.fleet.snapshot()

    def restore(self):
        self.has_restored = True
        self.fleet.restore(self.snapshot, lag=8)


@pytest.mark.parametrize("seed", sorted({*range(SEEDS), *FOUND_FAULTS}))
def test_the_invariants_hold_and_a_good_change_reaches_every_host(seed):
    History(seed).play()


def start_with_anything(patch):
    patch.setattr(decision, "are_new", lambda *_: True)


def ignore_other_trials(patch):
    patch.setattr(decision, "_trial_in_the_way", lambda *_: "")


def forget_interruptions(patch):
    def parting(host, shared):
        trial = shared.ledger.trial
        if trial is not None and host.own.key in trial.members:
            shared = shared.with_member(host.own.key, None)
        return shared.with_state(shared.state.without([host.session]))

    patch.setattr(core.Host, "parting", parting)


def trust_old_reads(patch):
    patch.setattr(View, "is_verified", lambda *_: True)


def trust_old_checks(patch):
    patch.setattr(AgentChecks, "_period", lambda *_: 0)


def hold_credentials_in_envconsul(patch):
    patch.setattr(held_variables, "is_credential", lambda *_: False)


def hold_credentials_in_templates(patch):
    patch.setattr(held, "is_credential", lambda *_: False)


def publish_after_the_wait(patch):
    propose = core.Host.propose

    def only_if_quiet(host, candidate, fallback=None, *, is_quiet=True):
        if is_quiet:
            propose(host, candidate, fallback)

    patch.setattr(core.Host, "propose", only_if_quiet)


@pytest.mark.parametrize(
    ("remove_guard", "invariant", "first_seed"),
    [
        (start_with_anything, 1, 1),
        (ignore_other_trials, 2, 1),
        (forget_interruptions, 2, 1),
        (trust_old_reads, 3, 3),
        (trust_old_checks, 4, 3),
        (hold_credentials_in_envconsul, 5, 0),
        (hold_credentials_in_templates, 5, 0),
        (publish_after_the_wait, 6, 3),
    ],
)
def test_the_simulation_notices_a_removed_guard(
    monkeypatch, remove_guard, invariant, first_seed
):
    """``first_seed`` only shortens the search."""
    remove_guard(monkeypatch)
    broken = set()
    for seed in range(first_seed, 100):
        try:
            History(seed).play()
        except Violation as violation:
            broken.add(violation.number)
        except AssertionError:
            broken.add(0)  # The last change did not arrive.
        if invariant in broken:
            break
    assert invariant in broken
