"""The ``spew_*`` functions, which show values while a template is being debugged."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, cast

import msgspec

from pyconsul_template.ctmpl.encode import DEPTH_MAX
from pyconsul_template.ctmpl.gotypes.core import is_nil
from pyconsul_template.ctmpl.gotypes.records import struct_values
from pyconsul_template.ctmpl.printf import printf
from pyconsul_template.ctmpl.values import (
    check_length,
    go_bytes,
    keys_sorted,
    print_values,
    printed,
    println_values,
    type_name,
)
from pyconsul_template.ctmpl.verbs import go_syntax
from pyconsul_template.errors import GoExecError
from pyconsul_template.side_effects import before_side_effect

if TYPE_CHECKING:
    from pyconsul_template.ctmpl.functions import Entries, Environment


def dump(*values: Any) -> str:
    """Return each value with its type and length, in the layout of go-spew."""
    return check_length("".join(f"{_dumped(value, 0)}\n" for value in values))


def _dumped(value: Any, depth: int) -> str:
    if depth > DEPTH_MAX:
        raise GoExecError(f"nested deeper than {DEPTH_MAX}")
    if value is None:
        return "(interface {}) <nil>"
    kind, inner = f"({type_name(value)})", depth + 1
    if is_nil(value):
        return f"{kind} <nil>"
    if isinstance(value, str):
        size = f" (len={len(go_bytes(value))})" if value else ""
        return f"{kind}{size} {go_syntax(str(value))}"
    if isinstance(value, msgspec.Struct):
        items = [
            f"{name}: {_dumped(item, inner)}" for name, item in struct_values(value)
        ]
        return f"{kind}({_block(items, depth)})"
    if isinstance(value, dict):
        mapping = cast("dict[Any, Any]", value)
        items = [
            f"{_dumped(key, inner)}: {_dumped(mapping[key], inner)}"
            for key in keys_sorted(mapping)
        ]
        size = f" (len={len(items)})"
    elif isinstance(value, list | tuple):
        items = [_dumped(item, inner) for item in cast("Sequence[Any]", value)]
        size = f" (len={len(items)} cap={len(items)})"
    else:
        return f"{kind} {printed(value)}"
    return f"{kind}{size if items else ''} {_block(items, depth)}"


def _block(items: list[str], depth: int) -> str:
    indent = " " * depth
    lines = ",".join(f"\n{indent} {item}" for item in items)
    return f"{{{lines}\n{indent}}}"


def to_stdout(formatter: Callable[..., str]) -> Callable[..., str]:
    """Wrap ``formatter`` to write to stdout instead of the template's output."""

    def write(*values: Any) -> str:
        before_side_effect()
        sys.stdout.buffer.write(go_bytes(formatter(*values)))
        sys.stdout.flush()
        return ""

    return write


FORMATTERS: dict[str, tuple[Callable[..., str], str]] = {
    "dump": (dump, "a*"),
    "print": (print_values, "a*"),
    "println": (println_values, "a*"),
    "printf": (printf, "sa*"),
}
"""The implementation and parameter types of each ``spew`` function.

For each name, such as ``dump``, ``spew_sdump`` returns the text and ``spew_dump``
prints it to stdout.
"""


def functions(environment: Environment) -> Entries:
    """Return the ``spew`` functions, which are the same for every template."""
    table: Entries = {}
    for name, (formatter, kinds) in FORMATTERS.items():
        table[f"spew_s{name}"] = formatter, kinds
        table[f"spew_{name}"] = to_stdout(formatter), kinds
    return table
