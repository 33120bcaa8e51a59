"""Keep the time of a job's last pass on this host, for a source without restore IDs.

The status key can hold that time, but each write wakes the destination's watches.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress

from pyconsul_support.platform import mounts
from pyconsul_toolkit.state_directory import is_assigned, is_foreign, state_path


class LastPass:
    """A file in the state directory, for the job that ``identity`` names."""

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
        if (path := self._path) and not is_foreign(os.environ, path):
            with suppress(OSError):
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                path.write_text(f"{newest} {at}\n")
                is_lasting = not mounts.is_temporary(path)
                self.is_stored = is_lasting or is_assigned(os.environ)

    def load(self, newest: int) -> float:
        """Return the last known time at which the source had that key, or 0."""
        with suppress(OSError, ValueError):
            index, at = (self._path.read_text() if self._path else "").split()
            if int(index) == newest:
                return max(self.at, float(at))
        return self.at
