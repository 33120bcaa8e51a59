"""The generated pages match the source code."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]
GENERATE = runpy.run_path(str(ROOT / "docs" / "generate.py"))
PAGES = GENERATE["PAGES"]


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_that_of_the_sources(name: str) -> None:
    page = ROOT / "docs" / name
    assert page.read_text("utf-8") == PAGES[name](), "run make docs"


@pytest.mark.parametrize("directory", GENERATE["DIRECTORIES"])
def test_a_generated_directory_is_up_to_date(directory: str) -> None:
    stored = {
        f"{directory}/{path.name}": path.read_text("utf-8")
        for path in (ROOT / "docs" / directory).glob("*.md")
    }
    assert stored == GENERATE["DIRECTORIES"][directory](), "run make docs"


def test_who_reaches_a_limit_of_an_agent_is_counted() -> None:
    texts = [path.read_text("utf-8") for path in (ROOT / "server").rglob("*.py")]
    counts = re.compile(r"\b(\w+)\.(?:is_full|is_below|reached)\(")
    counted = {name for text in texts for name in counts.findall(text)}
    # A cache counts the limit that it is given.
    caches = re.compile(r"(?:memoize\(|max_bytes(?:=|: Limit = )|\]\(\s*)(\w+_BYTES)\b")
    counted |= {name for text in texts for name in caches.findall(text)}
    # So do an input budget and the reader of RPC messages.
    given = re.compile(
        r"max_(?:bytes|anonymous_bytes|message)(?:=|: int = )(\w+_MAX)\b"
    )
    counted |= {name for text in texts for name in given.findall(text)}
    # So does a budget for regular expressions.
    budgets = re.compile(r"(?:PatternBudget\(|limit: Limit = )(\w+_MAX)\b")
    counted |= {name for text in texts for name in budgets.findall(text)}
    # So do the length check and the deadline of an unfinished request.
    passed = re.compile(
        r"\b_check\(.*, (\w+_BYTES)\)|return (\w+) if .* else (\w+_SECONDS)"
    )
    counted |= {name for text in texts for row in passed.findall(text) for name in row}
    # So does the log of each category of the change history.
    logs = (ROOT / "server/pyconsul/timeline/change_log.py").read_text("utf-8")
    counted |= set(re.findall(r'"\w+": (\w+_BYTES),', logs))
    limits = {name for _, name, _ in GENERATE["declared"]("server")}
    assert len(limits) > 20
    assert limits <= counted


def test_the_second_paragraph_of_a_limits_docstring_is_its_reason(tmp_path):
    (tmp_path / "example.py").write_text(
        'SIZE = Limit(1, "size")\n'
        '"""Size of a\nname; a longer one is rejected.\n\n'
        'Names are short;\nsee DNS.\n"""\n'
    )
    ((_, _, docstring),) = GENERATE["declared"](str(tmp_path))
    assert GENERATE["limit_cells"](docstring) == (
        "Size of a name",
        "a longer one is rejected",
        "Names are short; see DNS.",
    )
