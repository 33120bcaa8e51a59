"""The tools give their settings the meanings that the originals were observed to give.

``tests/data/settings/README.md`` describes the recordings.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest
import settings_cases
import settings_of_originals
import settings_of_tools
from settings_cases import FILES, Case
from settings_differences import ABSENT, DIFFERENCES, REJECTIONS

from pyconsul_envconsul.config import SCHEMA
from pyconsul_support.settings import meanings, schema
from pyconsul_template.settings.files import KEYS

ROOT = Path(__file__).parents[3]
RECORDINGS = sorted((ROOT / "tests/data/settings").glob("*.json.xz"))
if other := os.environ.get("SETTINGS_RECORDING"):
    RECORDINGS = [Path(other).absolute()]
SCHEMAS = {"template": KEYS, "envconsul": SCHEMA}
_IGNORED = (
    r".*\.transport\.(max_idle|tls_).*|(consul|nomad)\.transport\..*_timeout"
    r"|deduplicate\.(max_stale|block_query_wait)"
)
WITHOUT_EFFECT = {
    "template": _IGNORED,
    "envconsul": rf"{_IGNORED}|consul\..*max_conns.*|exec\.(reload_signal|timeout)",
}
"""The keys that a tool accepts and ignores."""
TABLES = {
    "template": "docs/how-to/tools/template/go-templates.md",
    "envconsul": "docs/reference/envconsul.md",
}


@pytest.fixture(scope="module")
def cases() -> list[Case]:
    return [case for path in RECORDINGS for case in settings_cases.load(path)]


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def problems(case: Case, used: set | None = None) -> list[str]:
    """Replay a case, and add the differences that it needs to ``used``."""
    used = set() if used is None else used
    result = settings_of_tools.run(case, Path.cwd())
    if case.effective is None:
        return []  # No team has input that the original rejects.
    if result.error:
        for rejection in REJECTIONS:
            if (
                re.search(rejection.given, str(case))
                and rejection.error in result.error
            ):
                used.add((case.tool, rejection))
                return []
        return [f"rejected: {result.error}"]
    found, theirs = [], settings_of_originals.meanings(case)
    for key in sorted(theirs.keys() | result.meanings.keys()):
        expected, ours = theirs.get(key, ABSENT), result.meanings.get(key, ABSENT)
        for difference in _differences(case.tool, key):
            before, expected = expected, difference.rule(case, key, expected)
            if expected != before:
                used.add((case.tool, difference))
        if ours != expected:
            found.append(f"{key}: {ours!r} instead of {expected!r}")
    return found


@cache
def _differences(tool: str, key: str) -> list:
    return [d for d in DIFFERENCES if tool in d.tools and re.fullmatch(d.keys, key)]


def test_each_setting_has_the_originals_meaning_or_a_listed_difference(cases):
    used: set = set()
    found = [f"{case}\n    {text}" for case in cases for text in problems(case, used)]
    assert not found, f"{len(found)} differences:\n" + "\n".join(found[:60])
    assert all(count > 100 for count in Counter(c.tool for c in cases).values())
    tables = {tool: (ROOT / page).read_text() for tool, page in TABLES.items()}
    rows = {(tool, rule.row) for tool, rule in used if rule.row}
    assert {(t, row) for t, row in rows if f"\n| {row} |" not in tables[t]} == set()
    assert all(rule.reason for _, rule in used)
    if not other:
        assert {*DIFFERENCES, *REJECTIONS} - {rule for _, rule in used} == set()


def _keys(keys, where=""):
    """Yield the path and entry of each key, also in nested blocks."""
    for name, at in keys.items():
        if isinstance(at, schema.Blocks):
            yield from _keys(at.schema, f"{where}{name}.")
        else:
            yield where + name, at


def _sets_zero(case: Case, path: str, key: schema.Key) -> bool:
    try:
        value = case.last(path)
        return value is not None and meanings.is_zero(key(value))
    except ValueError:
        return False


@pytest.mark.skipif(bool(other), reason="Another recording can have other keys.")
@pytest.mark.parametrize("tool", SCHEMAS)
def test_the_replay_fails_if_one_zero_changes_its_meaning(cases, tool, monkeypatch):
    cases = [case for case in cases if case.tool == tool and case.effective]
    missed, count = [], 0
    for path, key in _keys(SCHEMAS[tool]):
        name = path.rpartition(".")[2]
        zeros = [c for c in cases if name in str(c) and _sets_zero(c, path, key)]
        if not zeros or re.fullmatch(WITHOUT_EFFECT[tool], path):
            continue
        is_text = key(zeros[0].last(path)) == ""
        mutants = ["2.txt" if is_text else 21]
        # A zero that stands for another value must not become an ordinary one.
        has_floor = path == "vault.retry.backoff"
        if key.zero is not meanings.LITERAL and not (is_text or has_floor):
            mutants.append(meanings.LITERAL)
        for zero in mutants:
            count += 1
            with monkeypatch.context() as patch:
                patch.setattr(key, "zero", zero)
                if not any(map(problems, zeros)):
                    missed.append((path, zero))
    assert not missed, "\n".join(map(str, missed))
    assert count > 50
