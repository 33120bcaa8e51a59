"""Filters, sorting and pages of a table, all of them in the address."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from pyconsul.http.routing import Query
from pyconsul.ui.filters import STATES

ROWS = 200
"""Rows of one page: browsers need seconds for thousands."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Table(Generic[T]):
    """What a page shows of some rows; ``tables.html`` draws it."""

    rows: Sequence[T]
    """Of this page."""
    found: int
    """Rows that the filters let through."""
    total: int
    """Rows without any filter."""
    counts: Mapping[str, int]
    """Rows by state, whatever state is asked for."""
    state: str
    text: str
    sort: str
    page: int
    pages: int


def table(
    rows: Iterable[T],
    query: Query,
    *,
    names: Callable[[T], Iterable[str]],
    sorts: Mapping[str, Callable[[T], Any]],
    facts: Mapping[str, Callable[[T], Iterable[str]]] | None = None,
    meta: Callable[[T], Iterable[tuple[str, str]]] | None = None,
    state: Callable[[T], str] | None = None,
) -> Table[T]:
    """Return what ``?state``, ``?q``, ``?sort`` and ``?page`` ask for.

    Words of ``q`` are looked for in ``names``, ``tag:http`` in ``facts["tag"]``, any
    other ``zone:a`` in ``meta``. The first of ``sorts`` is the usual one; ``-`` turns
    the order around.
    """
    everything = list(rows)
    text, wanted = query.get("q"), query.get("state")
    kept = everything
    for word in text.split():
        fits = _fits(word.casefold(), names, facts or {}, meta)
        kept = [row for row in kept if fits(row)]
    counts: dict[str, int] = dict.fromkeys(STATES, 0)
    if state is not None:
        for row in kept:
            counts[state(row)] += 1
        if wanted in counts:
            kept = [row for row in kept if state(row) == wanted]
    sort = query.get("sort")
    if sort.removeprefix("-") not in sorts:
        sort = next(iter(sorts))
    kept.sort(key=sorts[sort.removeprefix("-")], reverse=sort.startswith("-"))
    pages = max((len(kept) + ROWS - 1) // ROWS, 1)
    digits = query.get("page")
    page = int(digits) if digits.isascii() and digits.isdigit() else 1
    page = min(max(page, 1), pages)
    return Table(
        kept[(page - 1) * ROWS : page * ROWS],
        len(kept),
        len(everything),
        counts,
        wanted,
        text,
        sort,
        page,
        pages,
    )


def _fits(
    word: str,
    names: Callable[[T], Iterable[str]],
    facts: Mapping[str, Callable[[T], Iterable[str]]],
    meta: Callable[[T], Iterable[tuple[str, str]]] | None,
) -> Callable[[T], bool]:
    field, colon, value = word.partition(":")
    fact = facts.get(field) if colon else None
    if fact is not None:
        return lambda row: any(one.casefold().startswith(value) for one in fact(row))

    def fits(row: T) -> bool:
        if any(word in name.casefold() for name in names(row)):
            return True
        pairs = meta(row) if colon and meta is not None else ()
        return any(
            name.casefold() == field and one.casefold().startswith(value)
            for name, one in pairs
        )

    return fits
