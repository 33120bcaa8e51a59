"""Deduplication of user events and queries, in ring buffers indexed by Lamport time."""

from __future__ import annotations

from pyconsul.serf.messages import EventBody, EventMessage, EventsAt


class EventBuffer:
    """Deduplicates the user events of the last ``slots`` Lamport times.

    Older events are rejected. Lamport times without events take no space, so an idle
    pool stores no events and sends none in a push/pull.
    """

    def __init__(self, slots: int) -> None:
        """Create a buffer that remembers recent user events, to detect duplicates.

        An event is too old once its Lamport time is more than ``slots`` ticks behind
        the clock.
        """
        self.minimum = 0
        """The lowest Lamport time that is accepted; earlier events are rejected."""
        self._slots = slots
        self._by_slot: dict[int, tuple[int, dict[tuple[str, bytes], None]]] = {}

    def add(self, message: EventMessage, now_ltime: int) -> bool:
        """Record an event; return ``False`` if it is a duplicate or too old.

        ``now_ltime`` is the time of the event Lamport clock, already advanced past the
        event's own time.
        """
        ltime = message.ltime
        if ltime < self.minimum or ltime + self._slots < now_ltime:
            return False
        key = (message.name, message.payload)
        slot = self._by_slot.get(ltime % self._slots)
        if slot is None or slot[0] != ltime:
            self._by_slot[ltime % self._slots] = (ltime, {key: None})
            return True
        if key in slot[1]:
            return False
        slot[1][key] = None
        return True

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


class QueryBuffer:
    """Deduplicates the queries of the last ``slots`` Lamport times by their IDs."""

    def __init__(self, slots: int) -> None:
        """Create a buffer that remembers recent Serf queries, to detect duplicates.

        A query is too old once its Lamport time is more than ``slots`` ticks behind the
        clock.
        """
        self.minimum = 0
        """The lowest Lamport time that is accepted; earlier queries are rejected."""
        self._slots = slots
        self._by_slot: dict[int, tuple[int, set[int]]] = {}

    def add(self, ltime: int, query_id: int, now_ltime: int) -> bool:
        """Record a query; return ``False`` if it is a duplicate or too old."""
        if ltime < self.minimum or ltime + self._slots < now_ltime:
            return False
        slot = self._by_slot.get(ltime % self._slots)
        if slot is None or slot[0] != ltime:
            self._by_slot[ltime % self._slots] = (ltime, {query_id})
            return True
        if query_id in slot[1]:
            return False
        slot[1].add(query_id)
        return True
