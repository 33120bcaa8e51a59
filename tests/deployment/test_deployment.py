"""The deployment satisfies all observers throughout each sequence of operations."""

import time

import pytest
from foreign import needs
from scale import scaled, soak_only

from deployment import harm, probes, releases, runner, sequences, workloads
from deployment.registry import Violation
from deployment.regressions import EXPECTED_FAILURES, REGRESSIONS
from deployment.world import Settings

pytestmark = [needs("haproxy"), pytest.mark.timeout(900)]


def run_every_step(text, root, **settings):
    skipped = runner.run(sequences.parse(text), root, Settings(**settings))
    assert not skipped


def test_the_short_sequence(tmp_path):
    run_every_step(sequences.SHORT, tmp_path)


@soak_only()
@pytest.mark.parametrize("release", ["0.3", releases.PREVIOUS])
def test_an_upgrade_from_an_earlier_release(release, tmp_path):
    if not releases.is_in_history(release):
        pytest.skip("the Git history lacks the previous release")
    run_every_step(sequences.UPGRADE, tmp_path, default_timings=True, release=release)


@soak_only()
@pytest.mark.parametrize("seed", range(scaled(1, 4)))
def test_a_generated_sequence_with_default_timings(seed, tmp_path):
    steps = sequences.generate(seed, periods=12)
    runner.run(steps, tmp_path, Settings(default_timings=True), seed)


@soak_only()
@pytest.mark.parametrize("name", REGRESSIONS)
def test_a_sequence_that_has_found_a_fault(name, tmp_path):
    observer, steps, default_timings = REGRESSIONS[name]
    try:
        run_every_step(steps, tmp_path, default_timings=default_timings)
    except Violation as violation:
        if name in EXPECTED_FAILURES and observer in violation.problems:
            pytest.xfail(violation.problems[observer])
        raise
    assert name not in EXPECTED_FAILURES, "it passes: remove the expected failure"


@soak_only()
def test_observers_notice_harm_that_no_known_fault_causes(tmp_path):
    with runner.deployed(tmp_path, Settings(), releases.Programs()) as d:

        def expect(observer):
            d.wait(observer.__name__, lambda: list(observer(d)))

        d.wan.is_cut = True
        d.put("app/c", "new")
        time.sleep(5)
        assert "app/c" not in probes.replica(d)

        for name in ("lock-1", "lock-2"):
            d.processes[name].words = workloads.app("job")
            d.processes[name].restart()
        expect(harm.locks_have_one_holder)

        d.put("config/web/VERSION", "crashing-1")
        for name in ("web-1", "web-2", "web-3"):
            d.processes[name].words = ["envconsul", "-prefix=config/web", "./start.sh"]
            d.processes[name].restart()
        expect(harm.bad_versions_reach_one_host)
        expect(harm.traffic_is_served)
        expect(harm.programs_keep_running)
