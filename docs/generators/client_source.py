"""Read the declarations of the client library, for its reference and ``SyncClient``."""

from __future__ import annotations

import ast
import functools
import inspect
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

Function = ast.FunctionDef | ast.AsyncFunctionDef


@functools.cache
def class_source(kind: type) -> ast.ClassDef:
    """Return the syntax tree of a class."""
    tree = ast.parse(Path(inspect.getfile(kind)).read_text("utf-8"))
    classes = {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}
    return classes[kind.__name__]


def functions(kind: type) -> dict[str, Function]:
    """Return the methods and properties that a class itself declares."""
    body = class_source(kind).body
    return {node.name: node for node in body if isinstance(node, Function)}


def methods(kind: type) -> list[Function]:
    """Return the public methods that a class itself declares."""
    found = functions(kind).values()
    return [one for one in found if one.name[0] != "_" and not one.decorator_list]


def library_classes(kind: type) -> list[type]:
    """Return a class and its bases in the library, starting with the first base."""
    return [one for one in kind.__mro__[::-1] if "pyconsul_client" in one.__module__]


def groups(owner: object) -> Iterator[tuple[str, object]]:
    """Yield the name and object of each group of calls, such as ``kv``."""
    for name in dir(owner):
        if name[0] != "_" and name != "connect":
            value = getattr(owner, name)
            if type(value).__name__.endswith("Api"):
                yield name, value


def record_name(group: object) -> str:
    """Return the name of the record that ``T`` means in a generic group, if any."""
    return getattr(getattr(group, "record", None), "__name__", "")


def ruff(source: str, *arguments: str) -> str:
    """Pass source code through a ruff command, with the project's settings."""
    name = "--stdin-filename=client/pyconsul_client/sync/generated.py"
    return subprocess.run(
        [sys.executable, "-m", "ruff", *arguments, "--quiet", name],
        cwd=Path(__file__).parents[2],
        input=source,
        stdout=subprocess.PIPE,
        encoding="utf-8",
        check=True,
    ).stdout
