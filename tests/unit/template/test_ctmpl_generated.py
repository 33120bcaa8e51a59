"""The ordinary consumers of each function's result, on full, reduced and empty data."""

import os
import re

import pytest
from differential.templates.cases import FUNCTIONS, VARYING, generate
from differential.templates.comparison import UNKNOWN, differences
from differential.templates.renderers import ours
from scale import scaled

PYTHON_TEXT = re.compile(r"\b(None|True|False)\b|[\[{]'\w\w|pyconsul_| object at 0x")
TYPE_ERROR = re.compile(
    r"untyped nil|len of|wrong type|invalid (value|type)|incompatible|can't |should be"
)
UNTYPED = re.compile(
    r"(?i)JSON\b[ )]|parseYAML|explode|secret|\((and|or|node) |"
    r"sprig_(must)?(first|last|default|coalesce|ternary|append|push|prepend|slice)"
)
"""Matches the expressions whose Go type depends on the data, or that can be nil."""


@pytest.fixture(scope="module", params=range(scaled(1, 20)))
def results(request):
    return {case: ours(case.text) for case in generate(request.param)}


def test_every_function_is_called(results):
    missing = set(FUNCTIONS) - {case.function for case in results}
    assert not missing, "add arguments to ARGUMENTS in differential/templates/cases.py"


def test_no_output_has_a_python_value(results):
    leaks = {
        case.text: result.output
        for case, result in results.items()
        if case.function not in VARYING and PYTHON_TEXT.search(result.output or "")
    }
    assert leaks == {}


def test_missing_data_does_not_change_a_type(results):
    typed = {
        case.shape
        for case, result in results.items()
        if case.level == "full" and not (result.error or UNTYPED.search(case.shape))
    }
    errors = {
        case.text: result.error
        for case, result in results.items()
        if case.shape in typed and TYPE_ERROR.search(result.error)
    }
    assert len(typed) > 200
    assert errors == {}


if PROGRAM := os.environ.get("CONSUL_TEMPLATE"):

    def test_consul_template_differs_only_as_intended(results):
        found = differences(PROGRAM, list(results))
        assert [rest for kind, *rest in found if kind == UNKNOWN] == []
