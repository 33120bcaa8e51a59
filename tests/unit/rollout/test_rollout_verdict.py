"""What a waiting pipeline is told, compared with what simulated hosts really run."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from rollouts.fleet import Fleet
from rollouts.tools import APP
from scale import scaled

from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.stamps import Mark, stamp_of_pairs
from pyconsul_toolkit.rollout.shared.verdict import judge

pytestmark = pytest.mark.long

SEEDS = scaled(12, 1000)
RULES = Rules(limit=2, timeout_s=10, stable_s=1, steps=(Step(1, bake_s=5),))


def verdict(fleet):
    pairs = fleet.results()[APP]
    marks = {APP: Mark(stamp_of_pairs(pairs), fleet.keys_index)}
    return judge(fleet.overview, marks, fleet.keys_index)


@pytest.mark.parametrize("seed", range(SEEDS))
def test_success_means_that_all_live_hosts_run_the_keys(seed):
    """A halt is reported only for a bad change, unless a host was stopped."""
    random = Random(seed)
    fleet = Fleet(4, RULES, seed, has_caches=seed % 2, wait_s=seed % 3 * 4)
    seen, has_stopped, check_hosts = Counter(), False, fleet.judge.after_event

    def check():
        check_hosts()
        state = verdict(fleet).state
        seen[state] += 1
        values = sorted(pair.text for pair in fleet.results()[APP])
        if state == "complete":
            live = [
                h for h in fleet.hosts if h.core and h.core.session in fleet.records
            ]
            assert all(h.running and sorted(h.running[APP]) == values for h in live)
        elif state == "halted":
            assert has_stopped or any(value.startswith("bad") for value in values)

    fleet.judge.after_event = check
    for number in range(8):
        value = f"{random.choice(('good', 'good', 'bad'))} {number}"
        match random.choice(("edit", "edit", "add", "delete", "resume", "stop")):
            case "edit":
                fleet.put(value, lag=random.choice((0.3, 20)))
            case "add":
                fleet.put(value, "app/NEW")
            case "delete":
                fleet.put(None, "app/NEW")
            case "resume":
                fleet.operate("resumed")
            case _:
                has_stopped = True
                random.choice(fleet.hosts).stop(is_graceful=True, back_in=1)
        check()
        fleet.run(random.choice((2, 5, 60)))
    fleet.put("bad last")
    assert fleet.run(600, lambda: verdict(fleet).state == "halted")
    fleet.put(None, "app/NEW")
    fleet.put("good last")
    assert fleet.run(600, lambda: verdict(fleet).state == "complete")
    assert seen.keys() >= {"running", "halted", "complete"}


def test_a_canary_that_runs_a_deleted_key_is_not_updated():
    fleet = Fleet(2, RULES)
    fleet.put("bad", "app/NEW")
    assert fleet.run(20, lambda: fleet.overview.trial and fleet.tried)
    fleet.put(None, "app/NEW")
    assert fleet.run(100, lambda: verdict(fleet).state == "complete")
    assert fleet.running() == [("good 0",)] * 2
