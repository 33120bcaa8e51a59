"""Tells the deleted keys of a partly hidden prefix from those that became hidden."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..records import KVPair


class HiddenKeys:
    """The probes of the keys that are missing from one new result."""

    __slots__ = ("_is_deleted", "unchecked")

    def __init__(self) -> None:
        self.unchecked: list[KVPair] = []
        """The missing keys that need a probe; the last one is next."""
        self._is_deleted: dict[str, bool] = {}

    def probed(self, *, is_deleted: bool) -> None:
        """Record the result of the next probe."""
        self._is_deleted[self.unchecked.pop().key] = is_deleted

    def merge(
        self, old: list[KVPair], visible: list[KVPair] | None
    ) -> list[KVPair] | None:
        """Return the visible keys, and the old ones that are not known to be deleted.

        The result is final only if ``unchecked`` is empty afterwards.
        """
        names = {pair.key for pair in visible or ()}
        missing = (pair for pair in old if pair.key not in names)
        kept = [pair for pair in missing if not self._is_deleted.get(pair.key)]
        self.unchecked = [pair for pair in kept if pair.key not in self._is_deleted]
        if not kept:
            return visible
        return sorted([*(visible or ()), *kept], key=lambda pair: pair.key)
