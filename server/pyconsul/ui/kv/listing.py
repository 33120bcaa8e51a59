"""The page that lists or recursively searches the keys under a KV prefix."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pyconsul.http.routes.kv import public_key
from pyconsul.types.kv.outline import KeyOutline, OutlineQuery
from pyconsul.types.kv.pages import cut_page
from pyconsul.types.messages import Row as StoredRow
from pyconsul.types.records import DirEntry, Session
from pyconsul.ui.kv.edits import rule
from pyconsul.ui.kv.reads import (
    KeyAges,
    entries_under,
    get,
    holders,
    key_ages,
    layout_context,
    read_outline,
)
from pyconsul.ui.kv.search import search
from pyconsul.ui.kv.text_diff import is_secret, preview_match
from pyconsul.ui.page import Outcome, PageRequest, TemplateResponse
from pyconsul.ui.rendering import in_thread
from pyconsul.ui.tables import ROWS, Table, page_of

RECURSIVE_THRESHOLD = 50
"""A prefix with at most this many keys is listed recursively by default."""
_ANY_COUNT = 1 << 40


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the key list: a prefix with ``count`` keys, or a key and its entry."""

    key: str
    count: int = 0
    entry: DirEntry | None = None
    wanted: str = ""
    """The search text, if the row is a search result."""

    @property
    def secret(self) -> bool:
        """Whether the value is hidden until the user asks to see it."""
        return is_secret(self.key)

    @property
    def text(self) -> str | None:
        """A short preview of the key's value, or ``None`` if the value is binary.

        For a search result, the preview shows the text around the match.
        """
        return (
            preview_match(self.entry.value, self.wanted)
            if self.entry is not None
            else None
        )


async def show(visit: PageRequest, folder: str) -> Outcome:
    """Show the keys under a prefix, or the search results if ``?q`` is given."""
    text = visit.query.get("q").strip()
    if text:
        return await _search(visit, folder, text)
    deep = visit.query.get("deep")
    query = OutlineQuery(
        folder=folder,
        page_size=ROWS,
        page=page_of(visit.query, _ANY_COUNT)[0],
        deep_up_to={"yes": _ANY_COUNT, "no": -1}.get(deep, RECURSIVE_THRESHOLD),
    )
    known = await read_outline(visit, query)
    is_deep = known.key_count <= query.deep_up_to
    entries = known.entries or ()
    page, pages = page_of(visit.query, known.entry_count)
    if is_deep:
        stored = await _page(visit, folder, known.after)
    else:
        keys = [entry.key for entry in entries if not entry.key_count]
        stored = await asyncio.gather(*(get(visit, key, follow=False) for key in keys))
    values = {entry.key: entry for entry in stored if entry is not None}
    rows = [
        Row(entry.key, entry.key_count, values.get(entry.key))
        for entry in entries
        if entry.key_count or entry.key in values  # or deleted after it was listed
    ]
    table = Table(rows, known.entry_count, known.key_count, {}, "", "", "", page, pages)
    context = await _context(visit, folder, known, table)
    context |= {"live": True, "deep": is_deep, "total": known.key_count}
    return TemplateResponse("keys.html", lambda: context)


async def _page(
    visit: PageRequest, folder: str, after: str
) -> Sequence[DirEntry | None]:
    """Return the entries of one page of a prefix, with one RPC."""
    rows: Sequence[StoredRow] = await visit.read(
        "KVS.List",
        key=public_key(folder),
        limit=ROWS,
        after=after,
        follow=False,
        rule=rule(folder, "list"),
    )
    return [row.record for row in cut_page(rows, after, ROWS)[0]]


async def _search(visit: PageRequest, folder: str, text: str) -> Outcome:
    """Show the keys under ``folder`` whose name or value contains ``text``.

    The page has no live updates, because each update would repeat the search.
    """
    entries = await entries_under(visit, folder)
    result = await in_thread(lambda: search(entries, text, len(folder)))
    rows = [Row(entry.key, 0, entry, text) for entry in result.entries]
    table = Table(rows, len(rows), len(entries), {}, "", text, "", 1, 1)
    context = await _context(visit, folder, None, table)
    context |= {"deep": True, "total": len(entries), "found": result}
    return TemplateResponse("keys.html", lambda: context)


async def _context(
    visit: PageRequest, folder: str, known: KeyOutline | None, table: Table[Row]
) -> dict[str, Any]:
    locks: Mapping[str, Session] = await holders(
        visit, (row.entry for row in table.rows)
    )
    ages: KeyAges = await key_ages(visit, (row.key for row in table.rows))
    return {
        **await layout_context(visit, folder, known),
        "table": table,
        "holders": locks,
        "locked": sum(1 for row in table.rows if row.entry and row.entry.session),
        "ages": ages,
        "found": None,
        "rule": rule(folder, "read") if visit.options.acl_enabled else "",
    }
