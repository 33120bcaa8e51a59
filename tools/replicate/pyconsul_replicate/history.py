"""Read the times of restores and edits from a pyconsul cluster's change history.

Consul has no such history, so these reads then find nothing.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from datetime import datetime

import msgspec

from .store import Store

_PATH = "/v1/internal/ui/timeline"
_PAGES_MAX = 20
Period = tuple[float, float]
"""The earliest and the latest possible time of an edit, on the event loop's clock."""


class _Change(msgspec.Struct, rename="pascal"):
    time: datetime
    kind: str
    name: str
    prefix: bool = False


class _Gap(msgspec.Struct, rename="pascal"):
    start: datetime | None = None
    end: datetime | None = None
    reason: str = ""


class _Page(msgspec.Struct, rename="pascal"):
    changes: list[_Change]
    gaps: list[_Gap]
    cursor: str = ""


async def _read(store: Store, params: str) -> tuple[_Page, float] | None:
    """Return a page of the history and the server's present Unix time."""
    if response := await store.optional(f"{_PATH}?{params}"):
        try:
            now = datetime.fromisoformat(response.headers["x-consul-server-time"])
            return msgspec.json.decode(response.body, type=_Page), now.timestamp()
        except KeyError, ValueError, msgspec.MsgspecError:
            pass
    return None


async def restored_at(store: Store, *, stale: bool) -> float:
    """Return the Unix time at which a snapshot last replaced the state, or 0."""
    found = await _read(store, "category=elections" + ("&stale" if stale else ""))
    gaps = found[0].gaps if found else ()
    starts = (gap.start for gap in gaps if gap.reason == "snapshot")
    return max((start.timestamp() for start in starts if start), default=0.0)


async def edit_times(store: Store, keys: Collection[str]) -> dict[str, Period]:
    """Return when each key was last written, if the history has that.

    Only ages are taken from the server, so the clusters' clocks need not agree.
    """
    clock = asyncio.get_running_loop().time
    periods: dict[str, Period] = {}
    # An entry for many keys, or a gap, can conceal a later edit.
    concealed: dict[str, float] = {}
    cursor = "0"
    for _ in range(_PAGES_MAX):
        asked_at = clock()
        if not (found := await _read(store, f"category=kv&cursor={cursor}")):
            break
        (page, now), answered_at = found, clock()
        for gap in page.gaps:
            end = gap.end.timestamp() if gap.end else now
            concealed[""] = max(concealed.get("", -math.inf), end)
        for change in page.changes:
            at, name = change.time.timestamp(), change.name
            if change.prefix:
                concealed[name] = max(concealed.get(name, at), at)
            elif change.kind == "key" and name in keys and name not in periods:
                later = (concealed.get(name[:n], at) for n in range(len(name) + 1))
                periods[name] = asked_at + at - now, answered_at + max(at, *later) - now
        cursor = page.cursor
        if not cursor.isdecimal() or len(periods) == len(keys):
            break
    return periods
