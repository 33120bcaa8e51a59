"""Lock-delay, which briefly blocks new locks on the keys of an invalidated session.

The delays are kept in the leader's memory and checked before a lock is proposed, so
applying commands needs no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul.types.records import Session

LOCK_DELAY_MAX_S = 60.0
_SWEEP_MIN = 1024


class LockDelays:
    """Tracks the time at which the lock-delay of each KV key ends.

    Expired entries are removed lazily.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._until: dict[str, float] = {}
        self._sweep_at = _SWEEP_MIN

    def __len__(self) -> int:
        return len(self._until)

    def add(self, session: Session, keys: Sequence[str]) -> None:
        """Start the lock-delay for the keys that an invalidated session held."""
        delay_s = min(session.lock_delay / 1e9, LOCK_DELAY_MAX_S)
        if delay_s <= 0 or not keys:
            return
        now = self._now()
        if len(self._until) > self._sweep_at:
            self._until = {k: t for k, t in self._until.items() if t > now}
            self._sweep_at = max(_SWEEP_MIN, 2 * len(self._until))
        for key in keys:
            self._until[key] = now + delay_s

    def is_delayed(self, key: str) -> bool:
        """Return whether a lock-delay currently prevents locking ``key``."""
        until = self._until.get(key)
        if until is None:
            return False
        if until > self._now():
            return True
        del self._until[key]
        return False
