"""Deduplication of user events and queries, in ring buffers indexed by Lamport time."""

from __future__ import annotations

from collections.abc import Hashable

from pyconsul.serf.messages import EventBody, EventMessage, EventsAt


class RecentMessages[K: Hashable]:
    """Remembers the keys of the last ``slots`` Lamport ticks, to detect duplicates.

    Ticks without messages take no space, so an idle pool stores nothing.
    """

    def __init__(self, slots: int) -> None:
        self.minimum = 0
        """The lowest Lamport time that is accepted; earlier messages are rejected."""
        self._slots = slots
        self._by_slot: dict[int, tuple[int, dict[K, None]]] = {}

    def remember(self, ltime: int, key: K, now_ltime: int) -> bool:
        """Record a message; return ``False`` if it is a duplicate or too old.

        ``now_ltime`` is this node's Lamport clock, already advanced past ``ltime``.
        """
        if ltime < self.minimum or ltime + self._slots < now_ltime:
            return False
        slot = self._by_slot.get(ltime % self._slots)
        if slot is None or slot[0] != ltime:
            self._by_slot[ltime % self._slots] = (ltime, {key: None})
            return True
        if key in slot[1]:
            return False
        slot[1][key] = None
        return True


class EventBuffer(RecentMessages[tuple[str, bytes]]):
    """The recent user events, identified by name and payload."""

    def add(self, message: EventMessage, now_ltime: int) -> bool:
        """Record a user event; return ``False`` if it is a duplicate or too old."""
        return self.remember(message.ltime, (message.name, message.payload), now_ltime)

    def recent(self) -> list[EventsAt]:
        """Return the buffered events, grouped by Lamport time, for a push/pull."""
        return [
            EventsAt(
                ltime=ltime,
                events=[
                    EventBody(name=name, payload=payload) for name, payload in keys
                ],
            )
            for ltime, keys in sorted(self._by_slot.values(), key=lambda slot: slot[0])
        ]
