"""A host that is healthy without a rollout is also healthy with one."""

import pytest
from rollouts.pairs import OutageError, compare, random_events
from scale import scaled

pytestmark = pytest.mark.long
both_tools = pytest.mark.parametrize("seed", [0, 1])


@pytest.mark.parametrize("seed", range(scaled(4, 1000)))
def test_a_rollout_causes_no_outage(seed):
    compare(seed, random_events(seed))


@both_tools
def test_a_deploy_that_ends_the_canary_keeps_the_new_build_running(seed):
    fleet = compare(
        seed, ["added_key", 10, "deploy", 60], has_history=True, bake_s=3600
    )
    assert fleet.overview.word == "running"


@both_tools
def test_a_failed_key_does_not_lock_the_hosts_out_after_a_rotation(seed):
    compare(seed, ["good_key", 10, "database_outage", 30, "rotation"], bake_s=3600)


@both_tools
@pytest.mark.parametrize("rotation", ["sudden_rotation", "mistyped_rotation"])
def test_a_rotation_during_a_bake_causes_no_outage(seed, rotation):
    compare(seed, ["good_key", 10, rotation], bake_s=3600, timeout_s=60, limit=1)


@both_tools
def test_a_database_outage_leaves_no_host_on_a_failed_change(seed):
    fleet = compare(seed, ["outage_after_failure"], bake_s=3600, timeout_s=60)
    assert fleet.overview.word == "failed"


def test_a_new_host_reads_nested_keys_at_the_released_version():
    fleet = compare(1, ["nested_key", 10, "deploy"], has_history=True, bake_s=3600)
    assert [host.values.get("port") for host in fleet.hosts[3:]].count("80") == 2


def test_new_hosts_must_try_a_failed_version_if_they_have_no_other():
    events = ["good_key", 10, "database_outage", 30, "deploy"]
    compare(0, events, has_history=False, bake_s=3600)
    with pytest.raises(OutageError):
        compare(0, events, has_history=False, bake_s=3600, starts_early=False)
