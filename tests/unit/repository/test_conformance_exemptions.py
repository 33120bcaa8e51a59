"""An exempt conformance step is still compared, and an unused exemption fails."""

from pathlib import Path

import pytest
from conformance_setup import exemptions
from conformance_setup.exceptions import Runner, steps

ERROR = {"status": 500, "text": "no such node"}
FORWARDED = {"status": 500, "text": "rpc error making call: no such node"}
NODES = {"json": [{"ID": 1, "IDs": 2}]}


def problems(monkeypatch, line, expect, answer, name="example"):
    parsed = exemptions.parse(line)
    monkeypatch.setattr(exemptions, "load", lambda *_: parsed)
    monkeypatch.setattr(Runner, "_answer", lambda *_: answer)
    step = {"http": "GET /", "expect": expect}
    case = steps.Case(Path(name), {"steps": [step]})
    return Runner({}, None, case, listings=["differences"]).run(step)


@pytest.mark.parametrize(
    ("words", "expect", "right", "wrong"),
    [
        ("text", ERROR, FORWARDED, FORWARDED | {"status": 200}),
        ("text", ERROR, FORWARDED, ERROR),
        ("text sometimes", ERROR, ERROR, {"status": 200, "json": True}),
        ("rpc-prefix", ERROR, FORWARDED, FORWARDED | {"status": 200}),
        ("rpc-prefix", ERROR, FORWARDED, ERROR | {"text": "rpc error making call: x"}),
        ("status=404", ERROR, ERROR | {"status": 404}, ERROR | {"status": 200}),
        ("more(json)", NODES, {"json": NODES["json"] * 2}, {"json": []}),
        ("json[*].ID", NODES, {"json": [{"IDs": 2}]}, {"json": [{"ID": 1, "IDs": 3}]}),
    ],
)
def test_only_the_named_part_may_differ(monkeypatch, words, expect, right, wrong):
    line = f"example 1 {words}  # a reason"
    assert problems(monkeypatch, line, expect, right) == []
    assert problems(monkeypatch, line, expect, wrong)


def test_an_unused_exception_fails(monkeypatch):
    [problem] = problems(monkeypatch, "", ERROR, ERROR, "peering-no-tls")
    assert problem.startswith("unused exception: ")


@pytest.mark.parametrize("line", ["kv 1 2  # why", "kv 1 text", "kv 1 status  # why"])
def test_a_vague_exemption_is_rejected(line):
    with pytest.raises(ValueError, match=line):
        exemptions.parse(line)


def test_every_exemption_names_an_existing_step():
    names = "differences cluster client follower consul_server consul_command"
    cases = Path(steps.__file__).with_name("cases")
    for case, number in exemptions.load(*names.split()):
        assert 1 <= number <= len(steps.Case.load(cases / f"{case}.json").steps)
