"""The recordings of ``make compare`` are current, and its exemptions hide no fault."""

import pytest
from differential.tools import comparison, scenarios
from differential.tools.exemptions import Exemption
from differential.tools.references import references_of
from differential.tools.suites import REFERENCES, Suite

# The seeds that reveal the regressions of version 0.4, and the field that differs.
REGRESSIONS = {
    "start_without_a_readable_service": (0, "files"),
    "reimport_while_running": (2, "copies"),
    "route_to_an_unreadable_service": (6, "files"),
    "command_lists_the_directory": (7, "command-lb"),
    "command_reloads_the_tool": (8, "command-lb"),
    "key_was_locked_and_released": (10, "copies"),
    "forwarded_drain_exceeds_half_the_timeout": (14, "signals"),
    "tombstone_expires_between_runs": (142, "copies"),
    "event_during_a_restart_with_a_state_file": (53, "events"),
}


@pytest.fixture(scope="module")
def references(tmp_path_factory):
    root = tmp_path_factory.mktemp("references")
    found = references_of([Suite(name, root) for name in REFERENCES])
    return {one.version: one for one in found}


def judge(references, seed, version, **changed):
    """Judge a version's recording as if the checkout had produced it."""
    expected = {r: r.stored(seed) for r in references.values() if r.scenario(seed)}
    seen = (one and one | changed for one in references[version].stored(seed))
    return comparison.judge(scenarios.generate(seed), expected, lambda *_: next(seen))


def test_every_seed_has_a_current_recording(references):
    for one in references.values():
        missing = [n for n in scenarios.SEEDS if one.scenario(n) and not one.stored(n)]
        assert not missing, f"run `make compare` to record {one.name}"


@pytest.mark.parametrize("trigger", REGRESSIONS)
def test_a_regression_fails_although_its_version_is_exempt(references, trigger):
    seed, field = REGRESSIONS[trigger]
    broken, working = (judge(references, seed, version) for version in ("0.4", "0.3"))

    assert any(line.startswith(f"  {field}:") for line in broken.problems)
    assert not working.problems
    assert (trigger, "0.4") in comparison.unused([broken])
    assert (trigger, "0.4") not in comparison.unused([working])


def test_a_value_that_matches_no_reference_fails_although_all_are_exempt(
    references, monkeypatch
):
    everything = Exemption(lambda _: True, ["template"], [*references], [""])
    monkeypatch.setattr(comparison, "EXEMPTIONS", [everything])

    assert not judge(references, 0, "0.4").problems
    assert judge(references, 0, "0.4", status="exit 99").problems
