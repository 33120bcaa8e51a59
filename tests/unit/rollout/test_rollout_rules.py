"""The four rules of the reference, in chosen situations."""

import pytest
from msgspec.structs import replace
from rollouts.fleet import Fleet
from rollouts.operator import revert
from rollouts.tools import APP, COUNTED, EXTRA, VERSIONED, TemplateProcess
from scale import scaled

from pyconsul_toolkit.rollout.host.members import REPLACEMENTS
from pyconsul_toolkit.rollout.rules import Rules, Step
from pyconsul_toolkit.rollout.shared.next_step import next_step

QUICK = Rules(timeout_s=10, stable_s=1)
SLOW = Rules(timeout_s=10, stable_s=1, steps=(Step(1, bake_s=3600),))


def settles(fleet, word="complete"):
    fleet.run(2)
    return fleet.run(100, lambda: fleet.overview.word == word)


@pytest.mark.parametrize("has_failed", [False, True])
def test_unhealthy_hosts_follow_the_first_that_recovers(has_failed):
    fleet = Fleet(12, SLOW)
    fleet.broken = {"fix"} if has_failed else {"good 0"}
    fleet.put("fix")
    fleet.run(20 * has_failed)
    fleet.broken = {"good 0"}
    assert fleet.run(35, lambda: fleet.running() == [("fix",)] * 12)
    assert not fleet.run(40, lambda: fleet.running() != [("fix",)] * 12)
    assert next_step(fleet.overview).action == ("resume" if has_failed else "status")


@pytest.mark.parametrize("seconds", [8, 60])
def test_an_outage_of_a_shared_database_does_not_spread_a_change(seconds):
    fleet = Fleet(5, SLOW)
    fleet.put("unproven")
    fleet.run(20)
    for is_sick in (True, False):
        for host in fleet.hosts:
            host.is_sick = is_sick
        assert not fleet.run(seconds, lambda: fleet.running().count(("unproven",)) > 1)


def test_a_host_that_works_with_no_version_backs_off():
    fleet = Fleet(2, SLOW)
    fleet.hosts[0].is_sick = True
    fleet.put("good 1")
    fleet.run(200)
    assert 3 <= len(fleet.attempts) <= 6


@pytest.mark.parametrize("is_graceful", [True, False])
def test_a_healthy_canary_is_replaced_a_bounded_number_of_times(is_graceful):
    fleet = Fleet(REPLACEMENTS + 2, SLOW)
    fleet.put("good 1")
    for _ in range(REPLACEMENTS + 1):
        assert fleet.run(90, lambda: ("good 1",) in fleet.running())
        fleet.run(6)
        next(h for h in fleet.hosts if h.core and h.core.turn).stop(
            is_graceful=is_graceful
        )
    assert settles(fleet, "failed")
    assert fleet.running() == [("good 0",)]


@pytest.mark.parametrize("source", [VERSIONED, COUNTED])
@pytest.mark.parametrize("order", [1, -1])
def test_a_key_and_a_secret_that_only_work_together_are_released(source, order):
    fleet = Fleet(2, QUICK, secrets=(source,))
    fleet.logins["user"] = "password"
    first, second = (
        lambda: fleet.put("user", "extra"),
        lambda: fleet.put_secret(source, "password"),
    )[::order]
    first()
    assert settles(fleet, "failed")
    second()
    assert settles(fleet)
    assert all(host.running[EXTRA] and host.is_healthy for host in fleet.hosts)


def test_a_secret_that_failed_with_a_key_is_tried_alone():
    fleet = Fleet(2, QUICK, secrets=(VERSIONED,), wait_s=2)
    fleet.put("bad 1")
    for count, value in enumerate(("first", "second"), 1):
        fleet.put_secret(VERSIONED, value)
        fleet.run(50)
        assert {host.running[VERSIONED] for host in fleet.hosts} == {(value,)}
        assert [values for *_, values in fleet.tried].count(("bad 1",)) == count


def test_a_deletion_that_failed_and_was_undone_gets_another_trial():
    fleet = Fleet(2, QUICK, keys={"app/QUEUE": "jobs"})
    for needs, value, word in [
        ("QUEUE", None, "failed"),
        ("QUEUE", "jobs", "complete"),
        ("", None, "complete"),
    ]:
        for host in fleet.hosts:
            host.needs = needs
        fleet.put(value, "app/QUEUE")
        assert settles(fleet, word)
    assert fleet.all_run("good 0")


def test_a_failure_ends_when_no_template_reads_its_key():
    fleet = Fleet(1, QUICK, tools=[TemplateProcess], keys={"old": "a", "new": "b"})
    (host,) = fleet.hosts
    for key, word in (("old", "failed"), ("new", "complete")):
        host.text = f'{{{{ key "{key}" }}}}'
        host.reload()
        fleet.run(5)
        fleet.put(None, "old")
        assert settles(fleet, word)


@pytest.mark.parametrize("back", [0, 1, 2, 3])
def test_a_revert_restores_any_release_and_keeps_the_secrets(back):
    fleet, states = Fleet(2, QUICK, secrets=(VERSIONED,), has_history=True), []
    for count, key in enumerate(["app/MODE", "extra", "app/MODE"], 1):
        states.append({name: fleet.hosts[0].running[name] for name in (APP, EXTRA)})
        fleet.put(f"good {count}", key)
        assert settles(fleet)
    fleet.put_secret(VERSIONED, "rotated")
    assert settles(fleet)
    revert(fleet, previous=not back, to=back and fleet.overview.releases[back - 1])
    assert settles(fleet)
    expected = states[-max(back, 1)] | {VERSIONED: ("rotated",)}
    assert [host.running for host in fleet.hosts] == [expected] * 2


@pytest.mark.parametrize("is_revoked", [False, True])
def test_keys_are_shown_as_failed_during_the_trial_of_a_secret(is_revoked):
    fleet = Fleet(3, SLOW, secrets=(VERSIONED,))
    fleet.put("bad 1")
    fleet.run(20)
    fleet.put_secret(VERSIONED, "rotated")
    fleet.broken = {"0"} if is_revoked else set()
    assert not fleet.run(60, lambda: next_step(fleet.overview).action != "revert")
    purpose, command = next_step(fleet.overview)
    assert "retry the keys" in purpose
    assert f"-version={fleet.overview.label} " in command
    assert (fleet.overview.word, [*fleet.overview.trial.changed]) == (
        "failed",
        [VERSIONED],
    )


def stop_canaries(fleet, count, seconds=0, *, is_graceful=False):
    for _ in range(count):
        assert fleet.run(90, lambda: ("new",) in fleet.running())
        fleet.run(seconds)
        canary = next(host for host in fleet.hosts if host.core and host.core.turn)
        canary.stop(is_graceful=is_graceful)


@pytest.mark.parametrize(
    ("count", "seconds", "is_graceful", "word"),
    [
        (1, 0, False, "running"),
        (2, 0, False, "failed"),
        (2, 0, True, "running"),
        (2, 15, True, "failed"),
    ],
)
def test_a_canary_that_stops_before_its_verdict_is_replaced_unless_that_recurs(
    count, seconds, is_graceful, word
):
    fleet = Fleet(3, Rules(timeout_s=20, steps=SLOW.steps))
    fleet.broken = {"new"}
    fleet.put("new")
    stop_canaries(fleet, count, seconds, is_graceful=is_graceful)
    fleet.broken = set()
    fleet.run(60)
    assert fleet.overview.word == word
    assert fleet.running().count(("new",)) == (word == "running")


@pytest.mark.parametrize("source", [VERSIONED, COUNTED])
def test_a_secret_that_passes_alone_gives_the_failed_key_another_trial(source):
    fleet = Fleet(3, QUICK, secrets=(source,))
    fleet.broken = {"new"}
    fleet.put("new")
    fleet.run(30)
    fleet.put_secret(source, "unrelated")
    fleet.run(60)
    assert fleet.overview.word == "failed"
    fleet.broken = set()
    fleet.put_secret(source, "needed")
    assert settles(fleet)
    assert fleet.all_run("new")


@pytest.mark.long
def test_the_retry_of_a_key_holds_back_no_secret_and_invites_no_release():
    rules = replace(SLOW, steps=(Step(1),), needs_promotion=True)
    fleet = Fleet(4, rules, secrets=(VERSIONED,))
    fleet.broken = {"new"}
    fleet.put("new")
    fleet.run(30)
    fleet.broken = set()
    fleet.put_secret(VERSIONED, "rotated", lag=1e9)
    fleet.hosts[0].read_data()
    assert fleet.run(30, lambda: fleet.operate("promoted"))
    assert fleet.run(30, lambda: ("new",) in fleet.running())
    assert next_step(fleet.overview).action == "revert"
    for host in fleet.hosts:
        host.read_data()
    fleet.run(30)
    assert {host.running[VERSIONED] for host in fleet.hosts} == {("rotated",)}
    assert fleet.running().count(("new",)) == 1


@pytest.mark.long
@pytest.mark.parametrize("has_failed_key", [False, True])
@pytest.mark.parametrize("bake_s", [15, 86400])
def test_hosts_recover_from_a_rotation_without_overlap_in_any_bake_time(
    bake_s, has_failed_key
):
    rules = replace(SLOW, steps=(Step(1, bake_s=bake_s),))
    fleet = Fleet(scaled(6, 40), rules, secrets=(VERSIONED,))
    if has_failed_key:
        fleet.put("bad 1")
        fleet.run(20)
    fleet.put_secret(VERSIONED, "rotated")
    fleet.broken = {"0"}
    assert fleet.run(30, lambda: all(host.is_healthy for host in fleet.hosts))


@pytest.mark.parametrize("back_in", [None, 1])
def test_the_status_advises_no_release_after_a_canary_was_killed(back_in):
    fleet = Fleet(3, SLOW)
    fleet.put("bad 1")
    assert fleet.run(10, lambda: ("bad 1",) in fleet.running())
    canary = next(host for host in fleet.hosts if host.core.turn)
    canary.stop(is_graceful=False, back_in=back_in)
    assert not fleet.run(80, lambda: next_step(fleet.overview).action == "release")
    assert fleet.overview.word == "failed"
