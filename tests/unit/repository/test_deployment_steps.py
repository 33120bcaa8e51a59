"""The parts of the deployment test that need no running deployment."""

import ast

import pytest
from deployment import sequences
from deployment.registry import ALWAYS, EVENTUALLY, OPERATIONS
from deployment.regressions import EXPECTED_FAILURES, REGRESSIONS
from deployment.releases import ROOT


def test_the_manual_prints_the_commands_that_the_deployment_runs():
    manual = "".join(page.read_text("utf-8") for page in ROOT.glob("docs/**/*.md"))
    commands = [
        node.args[0].value
        for path in ROOT.glob("tests/deployment/*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "printed"
    ]
    assert commands
    assert [command for command in commands if command not in manual] == []


def test_named_sequences_use_existing_steps_and_observers():
    observers = {observer.__name__ for observer in ALWAYS + EVENTUALLY}
    assert sequences.parse(sequences.UPGRADE)
    for regression in REGRESSIONS.values():
        assert sequences.parse(regression.steps)
        assert regression.observer in {*observers, "operation"}
    for name, omitted in EXPECTED_FAILURES.items():
        assert name in REGRESSIONS
        assert all(one in OPERATIONS or sequences.parse(one) for one in omitted.split())


def test_a_seed_gives_one_sequence_that_can_be_replayed():
    steps = sequences.generate(1, 20)
    assert steps == sequences.generate(1, 20) != sequences.generate(2, 20)
    assert sequences.parse(" ".join(steps)) == steps


def test_an_unknown_step_is_rejected_with_the_choices():
    with pytest.raises(ValueError, match=r"unknown step kill:boss: .*kill:leader"):
        sequences.parse("kill:boss")


@pytest.mark.parametrize("needed", [[], [0], [3, 4], [1, 17, 29]], ids=str)
def test_shortening_keeps_only_the_steps_that_a_failure_needs(needed):
    assert sequences.shorten(list(range(30)), set(needed).issubset) == needed
