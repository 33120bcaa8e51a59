"""The status and the release plan say what the hosts run, and what has failed."""

from __future__ import annotations

import pytest
from rollouts.fleet import Fleet, runners
from rollouts.operator import plan_release
from rollouts.tools import VERSIONED

from pyconsul_toolkit.rollout.rules import Rules, Step

RULES = Rules(limit=1, timeout_s=10, stable_s=1, steps=(Step(1, bake_s=60),))
with_and_without_history = pytest.mark.parametrize("has_history", [True, False])


def failed_fleet(*changes, **settings):
    fleet = Fleet(2, RULES, keys={"app/OLD": "1", "app/LIMIT": "100"}, **settings)
    for key, value in changes:
        fleet.put(value, key)
    assert fleet.run(100, lambda: fleet.shared.state.halt)
    fleet.run(15)
    return fleet


def write(fleet, key, value):
    fleet.put(value, key)
    fleet.run(1)


def failed_names(fleet):
    plan = plan_release(fleet)
    names = [name for each in plan.failed for name in each.names]
    assert all(name in " ".join(plan.warnings) for name in names)
    return names


@with_and_without_history
def test_a_release_names_each_failed_key_until_it_is_corrected(has_history):
    changes = ("app/MODE", "bad 1"), ("app/SIZE", "2")
    fleet = failed_fleet(*changes, has_history=has_history)
    assert failed_names(fleet) == ["app/MODE", "app/SIZE"]
    write(fleet, "app/LIMIT", "10")
    assert failed_names(fleet) == ["app/MODE", "app/SIZE"]
    write(fleet, "app/SIZE", "3")
    assert failed_names(fleet) == ["app/MODE"]
    write(fleet, "app/MODE", "good 1")
    assert failed_names(fleet) == []


def test_history_reveals_a_failed_deletion_and_a_value_that_is_written_again():
    fleet = failed_fleet(("app/MODE", "bad 1"), ("app/OLD", None), has_history=True)
    write(fleet, "app/MODE", "bad 1")
    assert failed_names(fleet) == ["app/MODE", "app/OLD"]


def test_a_release_names_a_failed_secret_after_a_write_to_a_key():
    fleet = Fleet(2, RULES, secrets=[VERSIONED])
    fleet.put_secret(VERSIONED, "bad 1")
    assert fleet.run(100, lambda: fleet.shared.state.halt)
    write(fleet, "app/LIMIT", "10")
    assert failed_names(fleet) == [VERSIONED]


def test_the_status_has_the_version_that_each_host_runs():
    def versions():
        return {host.host: host.running_version for host in fleet.overview.hosts}

    fleet = Fleet(2, RULES)
    old = fleet.keys_index
    fleet.put("good 1")
    fleet.run(15)
    [canary] = runners(fleet, "good 1")
    released = {host.name: old for host in fleet.hosts}
    assert versions() == released | {canary.name: fleet.keys_index}
    fleet.operate("aborted")
    fleet.run(15)
    assert versions() == released
