"""What "Put back" needs, for some minutes, in this agent's memory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from secrets import token_urlsafe
from time import monotonic

from pyconsul.ui.kv.edits import Edit
from pyconsul.ui.page import PageRequest
from pyconsul_client.limits import Limit

KEEP_S = 600.0

ROOM = Limit(64 << 20, "ui_put_back_bytes")
"""Old values that the UI can put back, of ten minutes; the oldest go first."""


@dataclass(frozen=True, slots=True)
class UndoEntry:
    """What somebody did, in words, and the edits that take it back."""

    said: str
    back: Sequence[Edit]
    token: str
    datacenter: str
    size: int
    until: float


class UndoStore:
    """What was done lately, by a name that only who did it knows."""

    def __init__(self) -> None:
        self._kept: dict[str, UndoEntry] = {}

    def put(self, visit: PageRequest, said: str, back: Sequence[Edit] = ()) -> str:
        """Keep what was done; return its name."""
        self._clear()
        size = sum(100 + len(one.after.value) for one in back if one.after)
        if ROOM.is_below(size):
            back, size = (), 0
        while ROOM.is_below(size + sum(one.size for one in self._kept.values())):
            del self._kept[next(iter(self._kept))]
        name = token_urlsafe(12)
        until = monotonic() + KEEP_S
        self._kept[name] = UndoEntry(
            said, back, visit.token, visit.datacenter, size, until
        )
        return name

    def look(self, visit: PageRequest, name: str) -> UndoEntry | None:
        """Return what the same visitor did, unless it was too long ago."""
        self._clear()
        done = self._kept.get(name)
        if done is None or (done.token, done.datacenter) != (
            visit.token,
            visit.datacenter,
        ):
            return None
        return done

    def drop(self, name: str) -> None:
        """Forget it: it was taken back."""
        self._kept.pop(name, None)

    def _clear(self) -> None:
        now = monotonic()
        for name in [name for name, one in self._kept.items() if one.until < now]:
            del self._kept[name]


SHELF = UndoStore()
