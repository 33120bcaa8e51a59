"""Validation, filtering and buffering of user events.

``EventLog`` holds the last 256 events that matched this agent, with the Lamport times
that the gossip pool assigned.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from pyconsul.lib.regex_check import PatternBudget
from pyconsul.types.errors import ConsulError
from pyconsul.types.records import NodeService, UserEvent
from pyconsul_support.formats.goregex import RegexError

RING = 256


def validate_event(event: UserEvent) -> None:
    """Raise ``ConsulError`` if a user event's node, service or tag filter is invalid.

    The event's size is not checked here, because the servers check it.
    """
    if event.tag_filter and not event.service_filter:
        raise ConsulError("Cannot provide tag filter without service filter")
    budget = PatternBudget()
    for name, pattern in (
        ("node", event.node_filter),
        ("service", event.service_filter),
        ("tag", event.tag_filter),
    ):
        try:
            budget.compile(pattern)
        except RegexError as error:
            raise ConsulError(f"Invalid {name} filter: {error}") from None


def matches_filters(
    event: UserEvent, node: str, services: Iterable[NodeService]
) -> bool:
    """Return whether an event's filters match this node and its services.

    An invalid or too expensive filter does not match.
    """
    try:
        return _matches(event, node, services)
    except RegexError:
        return False


def _matches(event: UserEvent, node: str, services: Iterable[NodeService]) -> bool:
    budget = PatternBudget()
    if event.node_filter and not budget.compile(event.node_filter).search(node):
        return False
    if not event.service_filter:
        return True
    wanted = budget.compile(event.service_filter)
    tagged = budget.compile(event.tag_filter)
    for service in services:
        if not wanted.search(service.id):
            continue
        if not event.tag_filter:
            return True
        if any(tagged.search(tag) for tag in service.tags or ()):
            return True
    return False


class EventLog:
    """A ring buffer of the user events that this agent has received."""

    def __init__(self) -> None:
        self._ring: deque[tuple[UserEvent, bool]] = deque(maxlen=RING)
        self.on_change: list[Callable[[], None]] = []

    def add(self, event: UserEvent, *, is_missed: bool = False) -> None:
        """Store a received event and notify the subscribers."""
        self._ring.append((event, is_missed))
        for callback in list(self.on_change):
            callback()

    def entries(self) -> list[tuple[UserEvent, bool]]:
        """Return the events, oldest first, each with whether it was missed."""
        return list(self._ring)

    def list_events(
        self, name: str = "", *, with_missed: bool = False
    ) -> list[UserEvent]:
        """Return the events, oldest first, optionally filtered by name."""
        events = (event for event, missed in self._ring if with_missed or not missed)
        return [event for event in events if not name or event.name == name]
