"""Rarely used template functions for CSV and sorting.

This module is imported only when a template uses one of them. For an invalid value, a
function raises ``HelperError`` with the function's name in the message.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Mapping
from typing import Any, cast

from msgspec import Struct

from pyconsul_template.data.records import spellings
from pyconsul_template.functions.grouping import HelperError

ROWS_MAX = 1_000_000


def parse_csv(
    *given: str, header: bool = False, delimiter: str = ""
) -> list[list[str]] | list[dict[str, str]]:
    """Parse CSV text, which is the last positional argument, and return its rows.

    Each row is a list of strings. If ``header`` is true, the first row supplies the
    column names, and each other row becomes a map keyed by those names. Go templates
    have no keyword arguments, so they pass the string ``"header"`` and the delimiter as
    positional arguments before the text.
    """
    if not given:
        raise HelperError("parse_csv: missing the text argument")
    *words, text = given
    for word in words:
        if word == "header":
            header = True
        else:
            delimiter = word
    delimiter = delimiter or ","
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise HelperError(f"parse_csv: {delimiter!r} is not a valid delimiter")
    try:
        rows = [
            row
            for row in csv.reader(
                text.splitlines(keepends=True), delimiter=delimiter, strict=True
            )
            if row
        ]
    except csv.Error as error:
        raise HelperError(f"parse_csv: {error}") from None
    if len(rows) > ROWS_MAX:
        raise HelperError(f"parse_csv: over {ROWS_MAX} rows")
    if not header:
        return rows
    names, *rest = rows or [[]]
    if len(set(names)) < len(names):
        raise HelperError("parse_csv: two columns have the same name")
    records: list[dict[str, str]] = []
    for number, row in enumerate(rest, 2):
        if len(row) > len(names):
            raise HelperError(f"parse_csv: row {number} has over {len(names)} fields")
        row += [""] * (len(names) - len(row))
        records.append(dict(zip(names, row, strict=True)))
    return records


def sort_by(names: str, values: Any) -> list[Any]:
    """Sort a list by the comma-separated field names in ``names``.

    For example, ``"node,-port"`` sorts by node and then by descending port.
    ``meta.zone`` selects a nested field. Missing values sort first, then numbers, then
    strings. The sort is stable.
    """
    if isinstance(values, str | Mapping) or not isinstance(values, Iterable):
        kind = type(cast("object", values)).__name__
        raise HelperError(f"sort_by: a {kind} is not a list")
    items = list(cast("Iterable[Any]", values))
    for word in reversed(names.split(",")):
        path = word.strip().removeprefix("-").split(".")
        items.sort(
            key=lambda value: _sort_key(_nested_field(value, path)),
            reverse=word.strip().startswith("-"),
        )
    return items


def _nested_field(value: Any, path: list[str]) -> Any:
    for name in path:
        if isinstance(value, Mapping):
            value = cast("Mapping[str, Any]", value).get(name)
        elif isinstance(value, Struct):
            field = spellings(type(value)).get(name)
            if field is None:
                raise HelperError(f"sort_by: no {name} in a {type(value).__name__}")
            value = getattr(value, field)
        elif value is not None:
            raise HelperError(f"sort_by: no {name} in a {type(value).__name__}")
    return value


def _sort_key(value: Any) -> tuple[int, float, str]:
    if value is None:
        return 0, 0, ""
    if isinstance(value, int | float):
        return 1, value, ""
    return 2, 0, str(value)
