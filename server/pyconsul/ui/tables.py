"""Filtering, sorting and pagination of tables, controlled by query parameters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pyconsul.http.routing import Query
from pyconsul.ui.filters import STATES

ROWS = 200
"""Rows per page. Browsers take seconds to lay out thousands of rows."""


@dataclass(frozen=True, slots=True)
class Table[T]:
    """One page of a filtered and sorted table, rendered by ``tables.html``."""

    rows: Sequence[T]
    """The rows on this page."""
    found: int
    """The number of rows that match the filters."""
    total: int
    """The number of rows before filtering."""
    counts: Mapping[str, int]
    """Row counts by health state, ignoring the state filter."""
    state: str
    text: str
    sort: str
    page: int
    pages: int
    priorities: Counter[int] = field(default_factory=Counter[int])
    """The number of matching rows with each priority, on all pages."""


def table[T](
    rows: Iterable[T],
    query: Query,
    *,
    names: Callable[[T], Iterable[str]],
    sorts: Mapping[str, Callable[[T], Any]],
    facts: Mapping[str, Callable[[T], Iterable[str]]] | None = None,
    meta: Callable[[T], Iterable[tuple[str, str]]] | None = None,
    state: Callable[[T], str] | None = None,
    priority: Callable[[T], int] | None = None,
) -> Table[T]:
    """Filter, sort and paginate a UI table's rows as the URL's query parameters ask.

    - ``?state`` keeps the rows for which ``state(row)`` returns that health state.
    - ``?q`` is a search text. Each word must occur in one of the strings that
      ``names(row)`` returns. A word like ``tag:http`` is instead matched against
      ``facts["tag"](row)``. If the part before the colon is not in ``facts``, as in
      ``zone:a``, the word can also match the row's metadata, ``meta(row)``.
    - ``?sort`` selects a key function from ``sorts``, whose first item is the default.
      A leading ``-`` reverses the order. Rows with a lower ``priority(row)`` come first
      in every order, so that failing rows are never on a later page than passing ones.
    - ``?page`` is the page number.
    """
    everything = list(rows)
    text, wanted = query.get("q"), query.get("state")
    selected = everything
    for word in text.split():
        matches = _word_filter(word.casefold(), names, facts or {}, meta)
        selected = [row for row in selected if matches(row)]
    counts: dict[str, int] = dict.fromkeys(STATES, 0)
    if state is not None:
        for row in selected:
            counts[state(row)] += 1
        if wanted in counts:
            selected = [row for row in selected if state(row) == wanted]
    sort = query.get("sort")
    if sort.removeprefix("-") not in sorts:
        sort = next(iter(sorts))
    selected.sort(key=sorts[sort.removeprefix("-")], reverse=sort.startswith("-"))
    if priority is not None:
        selected.sort(key=priority)
    page, pages = page_of(query, len(selected))
    return Table(
        selected[(page - 1) * ROWS : page * ROWS],
        len(selected),
        len(everything),
        counts,
        wanted,
        text,
        sort,
        page,
        pages,
        Counter(map(priority, selected)) if priority else Counter(),
    )


def page_of(query: Query, row_count: int) -> tuple[int, int]:
    """Return the existing page that is nearest to ``?page``, and the page count."""
    pages = max((row_count + ROWS - 1) // ROWS, 1)
    digits = query.get("page")
    page = int(digits) if digits.isascii() and digits.isdigit() else 1
    return min(max(page, 1), pages), pages


def _word_filter[T](
    word: str,
    names: Callable[[T], Iterable[str]],
    facts: Mapping[str, Callable[[T], Iterable[str]]],
    meta: Callable[[T], Iterable[tuple[str, str]]] | None,
) -> Callable[[T], bool]:
    prefix, colon, value = word.partition(":")
    fact = facts.get(prefix) if colon else None
    if fact is not None:
        return lambda row: any(term.casefold().startswith(value) for term in fact(row))

    def matches(row: T) -> bool:
        if any(word in name.casefold() for name in names(row)):
            return True
        pairs = meta(row) if colon and meta is not None else ()
        return any(
            name.casefold() == prefix and label.casefold().startswith(value)
            for name, label in pairs
        )

    return matches
