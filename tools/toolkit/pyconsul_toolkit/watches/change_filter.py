"""Sans-IO filter that decides which results of a watch must invoke its handler.

The handler is invoked only if the content of the result has changed. A new index is not
a change, and neither is a new order of a prepared query's instances. Each user event is
reported only once, even if several results contain it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

import msgspec

from .diff import Difference, combine, difference, items_by_name, missing_items
from .payload import dumps, event_index, shape

IDS_MAX = 512
"""The number of event IDs to remember; agents keep only 256 events."""


class Invocation(msgspec.Struct, frozen=True, kw_only=True):
    """The input for one invocation of a watch handler."""

    index: int
    text: str
    """The payload, as single-line JSON."""
    event: str = ""
    """With ``-diff``, the type of change: ``added``, ``changed`` or ``removed``."""
    first: bool = False
    """Whether this invocation is for the watch's initial result."""
    events: list[Any] = []
    """For an event watch, the user events in the payload."""
    diff: Difference | None = None
    """With ``-diff``, the payload of any other watch."""

    def environment(self) -> dict[str, str]:
        """Return the variables that a handler command gets."""
        event = {"CONSUL_EVENT": self.event} if self.event else {}
        return {"CONSUL_INDEX": str(self.index), **event}

    def input(self) -> bytes:
        """Return the standard input of a handler command."""
        return self.text.encode() + b"\n"


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """What a watch has handled, so that another process can continue it."""

    digest: str = ""
    """The SHA-256 hash of the latest result."""
    event_ids: list[str] = []


class ChangeFilter:
    """Turns the successive results of one watch into handler invocations."""

    def __init__(
        self,
        type: str,
        *,
        diff: bool = False,
        skip_first: bool = False,
        seen: Iterable[str] | None = None,
    ) -> None:
        """Create the filter that decides which results of a watch reach its handler.

        ``type`` is the watch type, such as ``key`` or ``event``. If ``diff`` is true,
        the handler gets the difference between results. If ``skip_first`` is true, the
        initial result does not invoke the handler.

        To resume an event watch after a restart, pass the IDs of the handled user
        events as ``seen``, oldest first. Those events are left out of every result, and
        ``skip_first`` is ignored.
        """
        self.has_initial_result = False
        """Whether the initial result has been processed."""
        self._type = type
        self._diff = diff
        self._skip_first = skip_first and seen is None
        self._resumed = seen is not None
        self._seen_ids = dict.fromkeys(seen or (), True)  # Whether each is handled.
        self._finished: list[str] | None = None
        self._last = ""
        self._position: Position | None = None
        self._old: Any = None
        self._hidden: set[str] = set()
        self._highest = 0

    def removals(self, data: Any) -> dict[str, Any]:
        """Return the items that a diff with ``data`` would report as removed."""
        if not self._old:
            return {}
        return missing_items(self._type, self._old, shape(self._type, data))

    def process(
        self, index: int, data: Any, hidden: Iterable[str] | None = None
    ) -> Invocation | None:
        """Return the handler invocation for a result, or ``None`` if nothing changed.

        For a partly hidden result, ``hidden`` names the ``removals`` that the token can
        no longer read. They count as removed only when a complete result lacks them.

        Raises ValueError if the data does not have the endpoint's format.
        """
        shaped = shape(self._type, data)
        if self._type == "event":
            return self._judge_events(index, shaped)
        text = dumps(shaped)
        same = text if self._type != "query" else dumps(_ordered(shaped))
        if self.has_initial_result and same == self._last:
            # The data changed and then changed back while the handler was running.
            return None
        first, self.has_initial_result = not self.has_initial_result, True
        old, self._last = self._old, same
        if self._diff:
            self._old = shaped
        if first and self._position and self._position.digest == _digest(same):
            return None
        if first and self._skip_first:
            return None
        if self._type == "query":
            # Prepared query responses have no usable index, so derive one.
            index = self._highest = max(self._highest, _highest(shaped["Nodes"]))
        elif self._type == "agent_service":
            index = 0  # It blocks on a hash (observed: Consul 1.20).
        if not self._diff:
            return Invocation(index=index, text=text, first=first)
        was_hidden, self._hidden = self._hidden, set()
        if hidden is not None:
            visible = items_by_name(self._type, shaped)
            self._hidden = was_hidden.union(hidden).difference(visible)
        diff = difference(self._type, old, shaped, self._hidden, was_hidden)
        return None if diff is None else _diff_call(index, diff, first)

    def _judge_events(self, index: int, events: list[Any]) -> Invocation | None:
        if events:
            index = event_index(events[-1])
        first, self.has_initial_result = not self.has_initial_result, True
        fresh = [event for event in events if event["ID"] not in self._seen_ids]
        ids = _ids(fresh)
        self._remember(ids)
        if first and self._skip_first:
            self._finish(ids)
            return None
        # A resumed watch has run before, so a failure is no sign of misconfiguration.
        first = first and not self._resumed
        if not fresh and not (first and not self._diff):
            return None
        return self._call(index, fresh, first)

    def _call(self, index: int, events: list[Any], first: bool) -> Invocation:
        diff = difference("event", None, events) if self._diff else None
        return Invocation(
            index=index,
            text=dumps(events if diff is None else msgspec.structs.asdict(diff)),
            event="" if diff is None else diff.event,
            first=first,
            events=events,
        )

    def join(self, before: Invocation, after: Invocation) -> Invocation:
        """Merge two invocations of a watch handler, ``before`` and ``after``, into one.

        ``before`` has failed or was cancelled. The result has the user events or the
        differences of both, and otherwise only the newer data.
        """
        if self._type == "event":
            events = [*before.events, *after.events][-IDS_MAX:]
            return self._call(after.index, events, before.first)
        if before.diff is None or after.diff is None:
            return msgspec.structs.replace(after, first=before.first)
        diff = combine(self._type, before.diff, after.diff)
        return _diff_call(after.index, diff, before.first)

    def resume(self, other: ChangeFilter) -> None:
        """Continue a replaced watch: skip no first result, but its handled events."""
        if other.has_initial_result or other._resumed:
            self._resumed, self._skip_first = True, False
            self._seen_ids |= {
                key: True for key, done in other._seen_ids.items() if done
            }

    def position(self) -> Position | None:
        """Return the position while no handler runs; ``None`` before any result."""
        if not self.has_initial_result:
            return self._position
        handled = [key for key, done in self._seen_ids.items() if done]
        return Position(digest=_digest(self._last), event_ids=handled)

    def restore(self, position: Position) -> None:
        """Omit the result and the user events that another process has handled."""
        self._position, self._resumed = position, True
        self._seen_ids |= dict.fromkeys(position.event_ids, True)

    def done(self, call: Invocation) -> None:
        """Mark the user events of a handler invocation as handled."""
        self._finish(_ids(call.events))

    def skip(self, data: Any) -> None:
        """Mark the user events in the watch result ``data`` as handled, without a
        handler.

        This does nothing unless the watch is an event watch. Raises ValueError if
        ``data`` is not a valid list of events.
        """
        if self._type == "event":
            ids = _ids(shape(self._type, data))
            ids = [key for key in ids if key not in self._seen_ids]
            self._remember(ids)
            self._finish(ids)

    def take_finished(self) -> list[str] | None:
        """Return the IDs of the user events that were handled since the last call.

        The caller saves these IDs so that a restart does not repeat the events. Returns
        ``None`` if there is nothing new to save.
        """
        finished, self._finished = self._finished, None
        return finished

    def _finish(self, ids: list[str]) -> None:
        if self._type == "event":
            self._finished = [*(self._finished or ()), *ids]
            self._seen_ids.update(dict.fromkeys(ids, True))

    def _remember(self, ids: Iterable[str]) -> None:
        self._seen_ids.update(dict.fromkeys(ids, False))
        while len(self._seen_ids) > IDS_MAX:
            del self._seen_ids[next(iter(self._seen_ids))]


def _digest(text: str) -> str:
    import hashlib  # Only an agent's restart needs it.

    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def _diff_call(index: int, diff: Difference, first: bool) -> Invocation:
    text = dumps(msgspec.structs.asdict(diff))
    return Invocation(index=index, text=text, event=diff.event, first=first, diff=diff)


def _ids(events: list[Any]) -> list[str]:
    return [str(event["ID"]) for event in events]


def _ordered(result: dict[str, Any]) -> dict[str, Any]:
    nodes = sorted(
        result["Nodes"],
        key=lambda entry: (entry["Node"]["Node"], entry["Service"]["ID"]),
    )
    return result | {"Nodes": nodes}


def _highest(data: Any) -> int:
    """Return the highest ModifyIndex anywhere in the data, or 0 if there is none."""
    highest = 0
    left: list[Any] = [data]
    while left:
        item = left.pop()
        if isinstance(item, dict):
            members = cast("dict[str, Any]", item)
            index = members.get("ModifyIndex")
            highest = max(highest, index if isinstance(index, int) else 0)
            left += members.values()
        elif isinstance(item, list):
            left += cast("list[Any]", item)
    return highest
