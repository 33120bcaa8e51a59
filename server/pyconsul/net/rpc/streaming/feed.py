"""The event feed of one service, which all of the service's subscribers share.

Each change is computed and encoded once. The events form a linked list, and each
subscriber points to the last event that it received. The feed itself keeps only recent
events. An older event is freed once no subscriber needs it.

A feed stores 256 KiB of events plus 512 bytes per instance, and is deleted when its
last subscription ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import msgspec

from pyconsul.lib.grpc import Status, framed
from pyconsul.lib.protobuf import number
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.streaming import messages
from pyconsul.net.rpc.streaming.grpc_server import MESSAGE_BYTES_MAX, StatusError
from pyconsul.state.memdb.watch import InstanceKey
from pyconsul.state.service_tracker import InstanceChanges
from pyconsul.types.records import CheckServiceNode

_log = logging.getLogger(__name__)

HISTORY_BYTES = 256 * 1024
HISTORY_BYTES_PER_INSTANCE = 512
"""With ``HISTORY_BYTES``, limits the size of the events kept for resuming clients.

A history that is larger than a snapshot of the service would save nothing.
"""
_EVENT_OVERHEAD_BYTES = 512
"""The approximate memory of an event without its message."""


class Update(msgspec.Struct, gc=False):
    """The registration or removal of one instance, with its cached encoding."""

    record: CheckServiceNode
    is_removal: bool = False
    _encoded: bytes | None = None

    def encoded(self) -> bytes:
        """Return this update as a protobuf event without the Raft index field.

        The caller can add the index by prepending the encoded field.
        """
        if self._encoded is None:
            encode = (
                messages.deregister_event
                if self.is_removal
                else messages.instance_event
            )
            self._encoded = encode(0, self.record)
        return self._encoded

    def digest(self) -> int:
        """Return the registration's share of the service's digest."""
        return messages.instance_digest(self.encoded())


class UpdateList:
    """A list of service instance updates at one Raft index.

    The list describes either one change to a service or all of the service's instances.
    """

    __slots__ = ("index", "services", "updates")

    def __init__(self, index: int, updates: Sequence[Update]) -> None:
        self.index = index
        self.updates = updates
        self.services = {update.record.service.service for update in updates}
        """The service names that a token must be able to read to see all updates."""


class Event(UpdateList):
    """One change to a service."""

    __slots__ = ("digest", "message", "next", "offset")

    def __init__(
        self, index: int, updates: Sequence[Update], offset: int, digest: int
    ) -> None:
        super().__init__(index, updates)
        self.digest = digest & messages.DIGEST_MASK
        """The digest of all instances of the service after this change."""
        self.message = encode_change(index, updates)
        self.offset: int = offset + len(self.message) + _EVENT_OVERHEAD_BYTES
        """The total size of the feed's events, up to and including this event."""
        self.next: Event | None = None


def encode_change(index: int, updates: Iterable[Update]) -> bytes:
    """Return one framed message with all updates, or ``b""`` if there are none."""
    prefix = number(1, index)
    events = [prefix + update.encoded() for update in updates]
    if len(events) > 1:
        return framed(messages.batch(index, events))
    return framed(events[0]) if events else b""


class Source(Protocol):
    """Provides a service's instances and their changes to a ``Feed``."""

    def changes(self) -> InstanceChanges | None:
        """Return the changes to the service's instances since the last call.

        Return ``None`` if the instances have not been fetched yet. If this method
        raises ``StatusError``, the feed ends all its subscriptions.
        """
        ...

    def close(self) -> None:
        """Stop watching the service."""
        ...


class Subscriber(Protocol):
    """The methods that a ``Feed`` calls on each subscription to its service."""

    def start(self, feed: Feed) -> None:
        """Choose the event in ``feed`` from which this subscription starts.

        The feed is up to date during this call.
        """
        ...

    def end(self, status: Status, text: str) -> None:
        """End the subscription with a gRPC status, and remove it from its ``Feed``."""
        ...


class Feed:
    """The current instances and the recent changes of one service.

    - ``open_source`` receives the function that the source calls after a change.
    - ``on_event`` is called after an event was appended.
    - ``on_close`` is called when the feed has failed or lost its last subscriber.
    """

    def __init__(
        self,
        open_source: Callable[[Callable[[], None]], Source],
        on_event: Callable[[], None],
        on_close: Callable[[], None],
    ) -> None:
        self._on_event = on_event
        self._on_close = on_close
        self._subscribers: set[Subscriber] = set()
        self._joining: dict[Subscriber, None] = {}
        self._instances: dict[InstanceKey, Update] = {}
        self._digest = 0
        self._history: deque[Event] = deque()
        self._snapshot: UpdateList | None = None
        self._is_outdated = self._is_refreshing = self._is_closed = False
        self._source = open_source(self._schedule_refresh)

    @property
    def latest(self) -> Event:
        """The feed's most recent event.

        It is available only after the feed has called ``start`` on its first
        subscriber.
        """
        return self._history[-1]

    def add(self, subscriber: Subscriber) -> None:
        """Add a subscriber, and call its ``start`` once this feed is up to date."""
        self._subscribers.add(subscriber)
        self._joining[subscriber] = None
        self._schedule_refresh()

    def remove(self, subscriber: Subscriber) -> None:
        """Remove a subscriber, and close the feed if it was the last one."""
        self._subscribers.discard(subscriber)
        self._joining.pop(subscriber, None)
        if not self._subscribers:
            self._close()

    def find(self, index: int) -> Event | None:
        """Return the event at Raft index ``index``, after which a client can resume.

        Return ``None`` if no recent event has exactly that index.

        An approximate match would be unsafe, because one event can merge several
        writes. If those writes add and then delete an instance, the event omits the
        instance. A client that saw the addition on another server would never see the
        deletion.
        """
        for event in reversed(self._history):
            if event.index <= index:
                return event if event.index == index else None
        return None

    def snapshot(self) -> UpdateList:
        """Return all instances as of the latest event."""
        if self._snapshot is None:
            self._snapshot = UpdateList(self.latest.index, [*self._instances.values()])
        return self._snapshot

    def _close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._source.close()
            # The source refers to this feed, and full garbage collections are rare.
            del self._source
            self._on_close()

    def _schedule_refresh(self) -> None:
        self._is_outdated = True
        if not self._is_refreshing:
            self._is_refreshing = True
            asyncio.get_running_loop().call_soon(run_sliced, self._refresh())

    def _refresh(self) -> SlicedWork[None]:
        try:
            while self._is_outdated and not self._is_closed:
                self._is_outdated = False
                changes = self._source.changes()
                if changes is None:
                    break
                joining, self._joining = self._joining, {}
                yield from self._apply(changes)
                for subscriber in joining:
                    if subscriber in self._subscribers:
                        subscriber.start(self)
                        yield
        except StatusError as error:
            yield from self.fail(error.status, str(error))
        except Exception:
            _log.exception("rpc: gRPC: the event feed of a service failed")
            yield from self.fail(Status.UNKNOWN, "internal error")
        self._is_refreshing = False

    def fail(self, status: Status, text: str) -> SlicedWork[None]:
        """Close the feed, and end all its subscriptions with a gRPC status."""
        self._close()
        for subscriber in list(self._subscribers):
            subscriber.end(status, text)
            yield

    def _apply(self, changes: InstanceChanges) -> SlicedWork[None]:
        """Append an event that describes ``changes`` to the feed.

        Raise ``StatusError`` with the status ``ABORTED`` if the state was replaced or
        the event is too large. Clients then subscribe again and receive all instances.
        """
        index = max(changes.raft_index, 1)
        updates = yield from self._merge(changes)
        if not self._history:
            self._history.append(Event(index, (), 0, self._digest))
            return
        latest = self.latest
        if index == latest.index and not updates:
            return
        if index <= latest.index:
            raise StatusError(Status.ABORTED, "the state was replaced")
        size = 0
        for update in updates:
            size += len(update.encoded()) + 16  # The index and lengths add to this.
            if size > MESSAGE_BYTES_MAX:
                raise StatusError(Status.ABORTED, "the change exceeds the message size")
            yield
        self._append(Event(index, updates, latest.offset, self._digest))

    def _merge(self, changes: InstanceChanges) -> SlicedWork[list[Update]]:
        """Store the changed instances, and return the updates with removals first."""
        instances, changed = self._instances, changes.instances
        if changes.is_complete:
            changed = {**dict.fromkeys(instances), **changed}
        removals: list[Update] = []
        registrations: list[Update] = []
        for key, record in changed.items():
            yield
            old = instances[key].record if key in instances else None
            if old is record or old == record:
                continue
            if old is not None and (record is None or _names(old) != _names(record)):
                removals.append(Update(old, is_removal=True))
            if old is not None:
                self._digest -= instances[key].digest()
            if record is None:
                del instances[key]
            else:
                instances[key] = Update(record)
                self._digest += instances[key].digest()
                registrations.append(instances[key])
        return removals + registrations

    def _append(self, event: Event) -> None:
        history = self._history
        self.latest.next = event
        history.append(event)
        limit = HISTORY_BYTES + HISTORY_BYTES_PER_INSTANCE * len(self._instances)
        while event.offset - history[0].offset > limit:
            history.popleft()
        self._snapshot = None
        self._on_event()


def _names(record: CheckServiceNode) -> tuple[str, str, str]:
    """Return an instance's node name, service ID and service name.

    Clients and ACL rules treat these names as case-sensitive, although the catalog does
    not.
    """
    return record.node.node, record.service.id, record.service.service
