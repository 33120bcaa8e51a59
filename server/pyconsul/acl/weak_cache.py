"""A cache that releases a value soon after its last user has released it."""

from __future__ import annotations

from collections import deque
from weakref import WeakValueDictionary

from pyconsul_support.limits import Limit

RECENT_MAX = 64


class WeakCache[K, V]:
    """Finds the values that are still referenced elsewhere, and the newest others.

    The cache itself keeps at most ``RECENT_MAX`` values within ``max_bytes``, and
    always the newest one. They bridge the time until a value's next user appears.
    """

    def __init__(self, max_bytes: Limit) -> None:
        self.max_bytes = max_bytes
        self._values = WeakValueDictionary[K, V]()
        self._recent = deque[tuple[V, int]]()

    def __contains__(self, key: K) -> bool:
        return key in self._values

    def get(self, key: K) -> V | None:
        """Return the value of a key, or ``None``."""
        return self._values.get(key)

    def put(self, key: K, value: V, size: int) -> None:
        """Store a value that has an estimated ``size`` in bytes."""
        self._values[key] = value
        recent = self._recent.copy()  # Agents in several threads can share a cache.
        total = size + sum(each for _, each in recent)
        while recent and (len(recent) >= RECENT_MAX or self.max_bytes.is_below(total)):
            total -= recent.popleft()[1]
        recent.append((value, size))
        self._recent = recent

    def clear(self) -> None:
        """Remove all entries."""
        self._values.clear()
        self._recent.clear()
