"""Deduplication of user events and queries, in ring buffers indexed by Lamport time."""

from __future__ import annotations

from pyconsul.serf.messages import EventBody, EventMessage, EventsAt


class EventBuffer:
    """Remembers recent user events, so that duplicates are not delivered again.

    The constructor argument ``slots`` is the number of Lamport clock ticks for which an
    event is remembered. Older events are rejected. Ticks without events take no space,
    so an idle pool stores no events and sends none in a push/pull state exchange.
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
        """Record a user event; return ``False`` if it is a duplicate or too old.

        ``now_ltime`` is the current value of this node's Lamport clock for user events.
        The caller must already have advanced that clock past the timestamp of
        ``message``.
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
    """Remembers the IDs of recent Serf queries, to detect duplicate queries.

    The constructor argument ``slots`` is the number of Lamport clock ticks for which a
    query is remembered.
    """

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
        """Record a Serf query; return ``False`` if it is a duplicate or too old.

        ``ltime`` is the query's Lamport timestamp. ``now_ltime`` is the current value
        of this node's Lamport clock for queries.
        """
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
