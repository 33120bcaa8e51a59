"""In-memory storage of the edits that undo recent KV changes made in the UI."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from secrets import token_urlsafe
from time import monotonic

from pyconsul.ui.kv.edits import Edit
from pyconsul.ui.page import PageRequest
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets

UNDO_TTL_S = 600.0

UNDO_BYTES = Limit(64 << 20, "ui_put_back_bytes")
"""Old values that the UI stores for undo, for ten minutes; the oldest are evicted
first.
"""


@hide_secrets
@dataclass(frozen=True, slots=True)
class UndoEntry:
    """A message that describes a completed operation, and the edits that undo it."""

    said: str
    back: Sequence[Edit]
    token: SecretStr
    datacenter: str
    size: int
    until: float


class UndoStore:
    """An in-memory store of the edits that would undo recent KV changes made in the UI.

    Each operation is stored under a random ID, and can be retrieved only with the ACL
    token that performed the operation.
    """

    def __init__(self) -> None:
        self._entries: dict[str, UndoEntry] = {}

    def put(self, visit: PageRequest, said: str, back: Sequence[Edit] = ()) -> str:
        """Store how to undo a completed KV operation, and return the new entry's ID.

        ``said`` is the message that describes the operation to the user, and ``back``
        holds the edits that would undo it.
        """
        self._expire()
        size = sum(100 + len(edit.after.value) for edit in back if edit.after)
        if UNDO_BYTES.is_below(size):
            back, size = (), 0
        while UNDO_BYTES.is_below(
            size + sum(entry.size for entry in self._entries.values())
        ):
            del self._entries[next(iter(self._entries))]
        name = token_urlsafe(12)
        until = monotonic() + UNDO_TTL_S
        self._entries[name] = UndoEntry(
            said, back, visit.token, visit.datacenter, size, until
        )
        return name

    def get(self, visit: PageRequest, name: str) -> UndoEntry | None:
        """Return the stored KV operation with the ID ``name``, so that it can be
        undone.

        Return ``None`` if the stored operation has expired, or if the page request
        ``visit`` has a different ACL token or datacenter than the request that
        performed the operation.
        """
        self._expire()
        done = self._entries.get(name)
        if done is None or (done.token, done.datacenter) != (
            visit.token,
            visit.datacenter,
        ):
            return None
        return done

    def drop(self, name: str) -> None:
        """Remove the stored KV edits with the ID ``name`` after they are applied."""
        self._entries.pop(name, None)

    def _expire(self) -> None:
        now = monotonic()
        for name in [
            name for name, entry in self._entries.items() if entry.until < now
        ]:
            del self._entries[name]


UNDO_STORE = UndoStore()
