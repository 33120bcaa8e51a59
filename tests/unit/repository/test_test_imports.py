"""Tests share code through helper modules, and never import each other."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
IMPORT_OF_A_TEST = re.compile(
    r"^ *(?:(?:from|import) (?:[\w.]*\.)?test_|from \S+ import test_)\w*", re.MULTILINE
)


@pytest.mark.parametrize(
    ("line", "is_rejected"),
    [
        ("from test_a import b", True),
        ("    import test_a as a", True),
        ("from deployment.test_a import b", True),
        ("from . import test_a", True),
        ("from pyconsul.testing import Cluster", False),
        ("import pytest_timeout", False),
    ],
)
def test_an_import_of_a_test_is_recognized(line, is_rejected):
    assert bool(IMPORT_OF_A_TEST.search(line)) == is_rejected


def test_no_module_imports_a_test_module():
    found = [
        f"{path.relative_to(TESTS)}: {line.strip()}"
        for path in TESTS.rglob("*.py")
        for line in IMPORT_OF_A_TEST.findall(path.read_text("utf-8"))
    ]
    assert not found, "move what these modules import into a helper module"
