"""Pages that are made from the sources are those of today."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from pyconsul.cli.main import COMMANDS

ROOT = Path(__file__).parents[2]
GENERATE = runpy.run_path(str(ROOT / "docs" / "generate.py"))
PAGES = GENERATE["PAGES"]


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_that_of_the_sources(name: str) -> None:
    page = ROOT / "docs" / name
    assert page.read_text("utf-8") == PAGES[name](), "run make docs"


def test_the_page_of_the_command_line_has_every_command() -> None:
    table = (
        (ROOT / "docs/reference/commands.md").read_text("utf-8").partition("\n## ")[0]
    )
    named = set(re.findall(r"`([a-z -]+)`", table))
    assert [
        name for name in COMMANDS if not {name, name.rpartition(" ")[0]} & named
    ] == []


def test_who_reaches_a_limit_of_an_agent_is_counted() -> None:
    texts = [path.read_text("utf-8") for path in (ROOT / "server").rglob("*.py")]
    counts = re.compile(r"\b(\w+)\.(?:is_full|is_below|reached)\(")
    counted = {name for text in texts for name in counts.findall(text)}
    limits = {name for _, name, _ in GENERATE["declared"]("server")}
    assert len(limits) > 20
    assert limits <= counted
