"""Only the changelog and the upgrade notes name versions of pyconsul."""

import re

import pytest
from typed_docs import ROOT

from pyconsul import __version__

HISTORY = {"CHANGES.md", "UPGRADING.md", "UPGRADING-OLDER.md"}
PAGES = sorted(
    {
        path.relative_to(ROOT).as_posix()
        for pattern in ("*.md", "docs/**/*.md", "contrib/**/*.md", "tests/README.md")
        for path in ROOT.glob(pattern)
    }
    - HISTORY
)
MAJOR, MINOR = map(int, __version__.split(".")[:2])
# The minor number restarts at 1.0, so the changelog supplies the earlier versions.
RELEASED = re.findall(r"(?m)^## 0\.(\d+)", (ROOT / "CHANGES.md").read_text("utf-8"))
LAST_MINOR = max(*map(int, RELEASED), MINOR if MAJOR == 0 else 0)
MINORS = "|".join(map(str, range(LAST_MINOR, 0, -1)))
NUMBER = rf"0\.(?:{MINORS})"
# A number with a unit, and a number in a table of figures or in code, is no version.
UNIT = r"(?:[µm]?s|seconds?|times|%|[KMG]i?B|cores?)(?!\w)"
IN_PROSE = re.compile(rf"(?<=[A-Za-z,] )(?<!default is ){NUMBER}(?!\.?\d| ?{UNIT})")
NAMED = re.compile(rf"(?i)(?:pyconsul[-_ ]v?|version |release |\+py){NUMBER}(?!\d)")


def versions(text):
    prose = re.sub(r"(?ms)^```.*?^```$", "", text)
    return [
        line
        for pattern, searched in ((NAMED, text), (IN_PROSE, prose))
        for line in searched.splitlines()
        if pattern.search(line)
    ]


@pytest.mark.parametrize("page", PAGES)
def test_a_page_names_no_version_of_pyconsul(page):
    found = versions((ROOT / page).read_text("utf-8"))
    assert found == [], "Describe the present, and move this to the upgrade notes."


@pytest.mark.parametrize(
    ("text", "is_version"),
    [
        ("Reports of 0.2 lack self-tests.", True),
        ("### Roll back to 0.4", True),
        ("A 0.4 leader pauses.", True),
        ("Servers of 0.10 have it.", True),
        ("```\ntar -xJf pyconsul-0.5.0-linux-amd64.tar.xz\n```", True),
        ("`Consul v1.22.0+py0.5.0`", True),
        ("It starts in about 0.3 s, and stops after 0.2 seconds.", False),
        ("It needs consul-template 0.39.1 or consul-replicate v0.4.0.", False),
        ("| The leader is killed | 0.5 / 0.6 |", False),
    ],
)
def test_versions_are_distinguished_from_other_numbers(text, is_version):
    assert bool(versions(text)) == is_version
