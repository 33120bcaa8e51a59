"""Write the pages of this folder that are made from the sources: ``make docs``."""

from __future__ import annotations

import ast
import importlib
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from pyconsul.config import key_table
from pyconsul_client.limits import Limit

ROOT = Path(__file__).parents[1]
LIMITS = """\
# Limits

`make docs` makes this page from the sources. Limits that a setting changes name it; the
value is its default then. How much of a limit is in use, and how often it was reached,
is in the [metrics](../how-to/operate/monitoring.md#metrics) of an agent.
"""
COUNTED = """
## Of an agent

The metric `limits.reached` counts each time, with the name as its label `limit`.
"""
TOLD = """
## Of the tools and the client library

What is refused is named in an error or in the log.
"""
HEAD = """
| name | most | of what | what happens at it |
|---|---|---|---|
"""


def declared(*folders: str) -> Iterator[tuple[str, str, str]]:
    """Yield file, name in the source and text of each ``Limit``."""
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            body = ast.parse(path.read_text("utf-8")).body
            for node, after in pairwise(body):
                match node, after:
                    case (
                        ast.Assign(
                            targets=[ast.Name(constant)],
                            value=ast.Call(func=ast.Name("Limit")),
                        ),
                        ast.Expr(ast.Constant(str(text))),
                    ):
                        yield str(path), constant, " ".join(text.split())
                    case _:
                        pass


def limits() -> str:
    """Return the page of all limits."""
    return LIMITS + COUNTED + _rows("server") + TOLD + _rows("tools", "client")


def _rows(*folders: str) -> str:
    rows: list[str] = []
    for path, constant, text in declared(*folders):
        parts = Path(path).relative_to(ROOT).with_suffix("").parts
        module = parts[2:] if parts[0] == "tools" else parts[1:]
        limit = getattr(importlib.import_module(".".join(module)), constant)
        (name,) = (name for name, one in Limit.known.items() if one is limit)
        what, _, effect = text.removesuffix(".").partition("; ")
        rows.append(f"| `{name}` | {_shown(name, limit)} | {what} | {effect} |")
    return HEAD + "\n".join(sorted(rows)) + "\n"


def _shown(name: str, value: int) -> str:
    if value < 0:
        return "not set"
    if not name.endswith("_bytes"):
        return f"{value:,}"
    for unit, size in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= size:
            return f"{value / size:.4g} {unit}"
    return f"{value} bytes"


PAGES = {
    "reference/configuration-keys.md": key_table.table,
    "reference/limits.md": limits,
}

if __name__ == "__main__":
    for name, page in PAGES.items():
        (Path(__file__).parent / name).write_text(page(), encoding="utf-8")
