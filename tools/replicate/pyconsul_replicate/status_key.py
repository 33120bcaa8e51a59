"""The status key of a one-way job, at the destination, and its local part.

The key is written with check-and-set, so one process cannot erase another's block.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress

from pyconsul_toolkit.state_directory import is_lasting, prepare_write, state_path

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


class LastPass:
    """The time of a job's last pass over a source without IDs, in the state directory.

    The status key can hold that time, but each write wakes the destination's watches.
    """

    def __init__(self, *identity: str) -> None:
        name = hashlib.sha256(ascii(identity).encode()).hexdigest()[:32]
        self._path = state_path(os.environ, "replicate-passes", name)
        self.at = 0.0
        """The Unix time of this process's last pass."""
        self.is_stored = False
        """Whether the next process on this host is likely to find that time."""

    def save(self, newest: int, at: float) -> None:
        """Record that the source still had the key with the index ``newest``."""
        self.at, self.is_stored = at, False
        if (path := self._path) and prepare_write(os.environ, path):
            with suppress(OSError):
                path.write_text(f"{newest} {at}\n")
                self.is_stored = is_lasting(os.environ, path)

    def load(self, newest: int) -> float:
        """Return the last known time at which the source had that key, or 0."""
        with suppress(OSError, ValueError):
            index, at = (self._path.read_text() if self._path else "").split()
            if int(index) == newest:
                return max(self.at, float(at))
        return self.at
