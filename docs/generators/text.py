"""Helpers for reading descriptions from source files and for writing Markdown."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).parents[2]
GENERATED = "<!-- `make docs` generates this page from the source code. -->"


class DescriptionError(Exception):
    """A description in the source code is missing or does not match the code."""


@cache
def descriptions(path: Path) -> list[tuple[ast.stmt, str]]:
    """Return each string that follows a statement, together with that statement.

    Python does not compile such strings, so they cost a running agent nothing. Only the
    top level of the module and of its functions is searched.
    """
    module = syntax_tree(path)
    functions = [node for node in module.body if isinstance(node, ast.FunctionDef)]
    found: list[tuple[ast.stmt, str]] = []
    for scope in (module, *functions):
        for statement, after in pairwise(scope.body):
            match after:
                case ast.Expr(ast.Constant(str(text))):
                    found.append((statement, inspect.cleandoc(text)))
                case _:
                    pass
    return found


@cache
def syntax_tree(path: Path) -> ast.Module:
    """Parse a source file."""
    return ast.parse(path.read_text("utf-8"))


def logical_lines(text: str) -> list[str]:
    """Split a description into lines, and join the indented continuation lines."""
    return re.sub(r"\n +", " ", text).splitlines()


def page(title: str, *parts: str) -> str:
    """Return a generated page that consists of the non-empty ``parts``."""
    blocks = (f"# {title}", GENERATED, *parts)
    return "\n\n".join(block.strip() for block in blocks if block) + "\n"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table, or ``""`` if there are no rows."""
    lines = [
        "| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |"
        for row in (head, *rows)
    ]
    if len(lines) == 1:
        return ""
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def code_list(names: Iterable[str]) -> str:
    """Return the names as inline code, separated by commas."""
    return ", ".join(f"`{name}`" for name in names)


def anchor(heading: str) -> str:
    """Return the anchor that GitHub and the site generate for a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def rebase_links(text: str, to_docs: str) -> str:
    """Convert links that are relative to ``docs/`` for a page in a subdirectory."""
    return text.replace("](", f"]({to_docs}")
