"""The list of public Python modules is true, and has what the manual imports."""

import importlib
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/reference/python-modules.md").read_text()
LISTED = dict(re.findall(r"^\| `([\w.]+)` \|([^|]*)\|", PAGE, re.MULTILINE))


def test_each_listed_name_exists():
    assert "pyconsul_client" in LISTED
    for name, cell in LISTED.items():
        module = importlib.import_module(name)
        assert [n for n in re.findall(r"`(\w+)`", cell) if not hasattr(module, n)] == []


def test_the_manual_imports_only_listed_modules():
    pages = [p for p in (ROOT / "docs").rglob("*.md") if p.parent.name != "design"]
    text = "".join(page.read_text() for page in (ROOT / "README.md", *pages))
    imported = re.findall(r"^ *(?:from|import) (pyconsul[\w.]*)", text, re.MULTILINE)
    assert imported
    assert set(imported) <= LISTED.keys()
