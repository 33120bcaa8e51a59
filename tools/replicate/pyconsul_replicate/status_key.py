"""The status key of a one-way job, at the destination.

It is written with check-and-set, so one process cannot erase another's block.
"""

from __future__ import annotations

from .plan import Write
from .store import Status, Store, status_of, status_value


class StatusKey:
    """The last known content and index of the key."""

    def __init__(self, store: Store, key: str) -> None:
        self._store = store
        self._shared_key = self.key = key
        self.status = Status()
        self._index = 0

    async def load(self, origin: str) -> None:
        """Read the key. ``origin`` is the source datacenter if copies are tagged."""
        await self._read(self.key)
        # Such jobs share a mapping, and so the key's name, but not their source.
        if origin and self.status.origin and self.status.datacenter != origin:
            await self._read(f"{self._shared_key}-{origin}")

    async def _read(self, key: str) -> None:
        entries = (await self._store.entries(key, exact=True, consistent=True)).entries
        self.key = key
        self.status = status_of(entries[0]) if entries else Status()
        self._index = entries[0].modify_index if entries else 0

    def write(self, status: Status) -> Write:
        """Return the operation that stores ``status``."""
        return Write(self.key, status_value(status), 0, self._index)

    def written(self, status: Status, index: int) -> None:
        """Record that the operation was committed at ``index``."""
        self.status, self._index = status, index
