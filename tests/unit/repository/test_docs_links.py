"""Relative links and anchors in the top-level pages and the manual resolve."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
INDEX = ROOT / "docs/README.md"
MANUAL = sorted((ROOT / "docs").rglob("*.md"))
CONTRIBUTORS = [ROOT / "tests/README.md", ROOT / "tests/bench/README.md"]
DESIGN_INDEX = ROOT / "docs/design/contents.md"


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```$", "", page.read_text("utf-8"), flags=re.M | re.S)


def links(page: Path) -> list[tuple[Path, str]]:
    """Return the target file and anchor of each relative link."""
    text = re.sub(r"`[^`\n]*`", "", prose(page))
    found = re.findall(r"\]\((?![a-z]+:)([^)#\s]*)#?([^)\s]*)\)", text)
    return [((page.parent / (to or page.name)).resolve(), at) for to, at in found]


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a page."""
    counts = Counter(
        re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        for heading in re.findall(r"^#+ (.*)$", prose(page), re.M)
    )
    repeated = {f"{name}-{n}" for name in counts for n in range(1, counts[name])}
    return set(counts) | repeated


@pytest.mark.parametrize(
    "page",
    [*sorted(ROOT.glob("*.md")), *MANUAL, *CONTRIBUTORS],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_relative_links_resolve(page: Path) -> None:
    broken = [
        f"{target}#{anchor}"
        for target, anchor in links(page)
        if not target.is_file() or (anchor and anchor not in anchors(target))
    ]
    assert broken == []


def listed_pages(index: Path) -> set[Path]:
    """Return the pages that an index lists, directly or in a section's index."""
    listed = {target for target, _ in links(index)}
    for page in sorted(listed):
        if (
            page.name == "README.md"
            and page.is_relative_to(index.parent)
            and page != index
        ):
            listed |= listed_pages(page)
    return listed


def test_every_page_is_in_the_users_or_the_contributors_index() -> None:
    design = {page for page in MANUAL if "design" in (page.stem, page.parent.name)}
    assert set(MANUAL) - design - listed_pages(INDEX) <= {INDEX}
    assert design - listed_pages(DESIGN_INDEX) <= {DESIGN_INDEX}
    assert design.isdisjoint(target for target, _ in links(INDEX))


def test_the_index_is_short() -> None:
    assert len(links(INDEX)) <= 50
