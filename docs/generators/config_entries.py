"""The reference for config entry fields, from ``types/config_entry_kinds.py``."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from generators.text import (
    DescriptionError,
    code_list,
    descriptions,
    logical_lines,
    page,
    rebase_links,
    table,
)
from pyconsul.types import config_entry_kinds
from pyconsul.types.config_entries import Field
from pyconsul.types.config_entry_kinds import KINDS, UNSUPPORTED_KINDS

INTRO = """
Write a config entry with `pyconsul config write` or
[`PUT /v1/config`](http-api/config.md). Field names ignore case and underscores, so
`connect_timeout` is the same as `ConnectTimeout`. A duration is a string such as `5s`.

A dagger (†) marks a field that Consul added after version 1.10. The mark also applies
to the fields nested in it. [Config entry rules](config-entries.md) explains how a
cluster with older servers treats the marked fields, and what happens to unsupported
fields.
"""
HELP = """
Describe a field in the string that follows its constant in config_entry_kinds.py, in a
line of the form "Parent.Field: Description." The key can be any suffix of the field's
path, and the longest one applies. Then run `make docs`.
"""
_TYPES = {
    "str": "string",
    "bool": "boolean",
    "float": "number",
    "nanoseconds": "duration",
    **dict.fromkeys(("int", "uint32", "uint64"), "integer"),
}
_LINE = re.compile(r"([A-Z][\w.]*): (.+)")


class Descriptions:
    """The descriptions of kinds and fields. It tracks which ones were not used."""

    def __init__(self) -> None:
        self.summaries: dict[str, str] = {}
        self._texts: dict[tuple[str, str], str] = {}
        for statement, text in descriptions(Path(config_entry_kinds.__file__)):
            match statement:
                case ast.Assign([ast.Name(constant)]):
                    self._add(getattr(config_entry_kinds, constant), text)
                case _:
                    pass
        self.unused = set(self._texts)

    def _add(self, value: object, text: str) -> None:
        kind = next((name for name, one in KINDS.items() if one is value), "")
        if kind:
            summary, _, text = text.partition("\n\n")
            self.summaries[kind] = " ".join(summary.split())
        for line in logical_lines(text):
            if found := _LINE.fullmatch(line):
                self._texts[kind, found[1]] = found[2]

    def of_field(self, kind: str, path: tuple[str, ...]) -> str:
        """Return a field's description, or raise ``DescriptionError``."""
        for start in range(len(path)):
            for key in ((owner, ".".join(path[start:])) for owner in (kind, "")):
                if key in self._texts:
                    self.unused.discard(key)
                    return self._texts[key]
        raise DescriptionError(f"{kind}: {'.'.join(path)} has no description\n{HELP}")


def reference() -> str:
    """Return the Markdown for the config entry fields."""
    texts = Descriptions()
    parts = [INTRO]
    for kind, fields in KINDS.items():
        unsupported: list[str] = []
        rows = [*_rows(texts, kind, fields, (), {}, unsupported)]
        parts += [
            f"## {kind}",
            rebase_links(texts.summaries[kind], "../"),
            table(("Field", "Type", "Description"), rows),
            f"Not supported: {code_list(unsupported)}." if unsupported else "",
        ]
    if texts.unused:
        raise DescriptionError(f"these describe no field: {sorted(texts.unused)}")
    parts += [
        "## Unsupported kinds",
        f"A write of one of these kinds is rejected: {code_list(UNSUPPORTED_KINDS)}.",
    ]
    return page("Config entry fields", *parts)


def _rows(
    texts: Descriptions,
    kind: str,
    fields: tuple[Field, ...],
    parents: tuple[Field, ...],
    seen: dict[tuple[str, ...], str],
    unsupported: list[str],
) -> Iterator[tuple[str, str, str]]:
    """Yield the rows of supported fields, and add the others to ``unsupported``.

    ``seen`` has the path of each listed object, keyed by the names of its members.
    """
    for field in fields:
        path = tuple(one.name for one in (*parents, field))
        name = ".".join(path)
        if field.unsupported:
            unsupported.append(name)
            continue
        text = rebase_links(texts.of_field(kind, path), "../")
        members = field.of if isinstance(field.of, tuple) else ()
        if len(members) > 2:
            first = seen.setdefault(tuple(one.name for one in members), name)
            if first != name:
                text, members = f"{text} It has the same fields as `{first}`.", ()
        is_new = field.optional and not any(one.optional for one in parents)
        yield f"`{name}`{' †' * is_new}", _type_name(field), text
        yield from _rows(texts, kind, members, (*parents, field), seen, unsupported)


def _type_name(field: Field) -> str:
    name = "object" if isinstance(field.of, tuple) else _TYPES.get(field.of, field.of)
    if field.form not in ("list", "map"):
        return name
    return field.form if name == "any" else f"{field.form} of {name}s"
