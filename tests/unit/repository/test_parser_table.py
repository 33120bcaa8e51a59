"""Every parser raises only its own errors, and its worst inputs stay within budget."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from parser_table import NOT_PARSERS, check_mutation, parse_all, parsers
from scale import scaled
from system_features import needs_proc

ROOT = Path(__file__).parents[3]
PARSER_FILE = re.compile(r"/formats/|(pars|lex|codec|decod|framing|frames)[^/]*$")
PARSER_CLASS = re.compile(r"^class \w*(Parser|Lexer|Scanner|Decoder)\b", re.MULTILINE)


def test_every_parser_module_has_a_row():
    sources = {
        path.relative_to(ROOT).with_suffix("").as_posix(): path.read_text("utf-8")
        for folder in ("client", "server", "support", "tools")
        for path in (ROOT / folder).rglob("*.py")
    }
    listed = {f"/{name}" for row in parsers().values() for name in row.modules.split()}
    listed |= {f"/{name}" for name in NOT_PARSERS}
    missing = [
        module
        for module, source in sources.items()
        if (PARSER_FILE.search(module) or PARSER_CLASS.search(source))
        and not module.endswith(tuple(listed))
    ]
    assert not missing, "add these modules to tests/support/parser_table.py"
    assert not [name for name in listed if not any(m.endswith(name) for m in sources)]


@pytest.mark.parametrize("name", list(parsers()))
def test_mutated_input_raises_only_the_parsers_own_errors(name):
    parser = parsers()[name]
    assert parser.largest
    assert parser.beyond or parser.limited_by
    for sample in parser.samples:
        parse_all(parser, sample)
    for seed in range(scaled(60, 300, quick=15)):
        check_mutation(name, seed)


@needs_proc
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "is_timed", [False, pytest.param(True, marks=pytest.mark.long)]
)
def test_the_most_expensive_inputs_stay_within_their_budgets(is_timed):
    script = ROOT / "tests" / "support" / "parser_costs.py"
    rows = dict(sorted(parsers().items())[:: 1 if is_timed else 8])
    argv = [sys.executable, script, *rows, *([] if is_timed else ["--untimed"])]
    done = subprocess.run(argv, capture_output=True, text=True)
    lines = done.stdout.splitlines()
    assert [line for line in lines if "FAILED" in line] == []
    assert done.returncode == 0, done.stderr
    cases = sum(len(row.largest) + len(row.beyond) for row in rows.values())
    assert len(lines) == cases
