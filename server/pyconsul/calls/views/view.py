"""The live copy of one service's instances, as one ACL token sees them (sans-IO)."""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Iterable
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from pyconsul.calls.cache import Version
from pyconsul.calls.views.selection import (
    InstanceKey,
    Selection,
    instance_key,
    selection_key,
)
from pyconsul.types.catalog_keys import ServiceKey
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply, Row, ServiceSpecificRequest
from pyconsul.types.records import CheckServiceNode
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from pyconsul.calls.views.registry import ViewRegistry

SELECTIONS_MAX = Limit(32, "view_selections")
"""Combinations of tags and filters whose results a client agent keeps for one service;
the oldest result is dropped and computed again on its next use.
"""
_UPDATES_PER_EVENT = 2048
"""The maximum number of updates to stored query results for one subscription event.

More would stall the event loop. After a larger event, each result is computed again by
its next query.
"""
_serials = itertools.count()
_INSTANCE_BYTES = 1024
_BYTES_PER_WIRE_BYTE = 12
"""Estimated memory per encoded byte of an instance, for its records and its JSON."""
_RESPONSE_SHARE = 0.25
"""Estimated size of an encoded response, relative to the memory of its instances."""


class ViewKey(NamedTuple):
    """Identifies a streamed copy of a service's instances.

    ``connect`` is true for a service mesh query, and ``token`` is the ACL token.
    """

    service: ServiceKey
    connect: bool
    token: str

    def __repr__(self) -> str:
        return f"ViewKey({self.service!r}, connect={self.connect})"


class Change(NamedTuple):
    """A streamed change to one service instance: a registration, update or removal.

    ``wire_bytes`` is the encoded size in bytes, and ``digest`` is the encoding's hash.
    """

    instance: CheckServiceNode
    is_removed: bool
    wire_bytes: int
    digest: int = 0


class StreamedReply(Reply):
    """An RPC reply that was built from a client agent's streamed copy of a service."""

    backend: ClassVar[bytes] = b"streaming"


class _Instances:
    """A set of instances, with an estimate of the memory that they use."""

    __slots__ = ("digests", "rows", "size_bytes", "sizes")

    def __init__(self) -> None:
        self.rows: dict[InstanceKey, Row] = {}
        self.sizes: dict[InstanceKey, int] = {}
        self.digests: dict[InstanceKey, int] = {}
        self.size_bytes = 0

    def differs_from(self, other: _Instances) -> bool:
        # The digests of equal instances can differ, because maps have no fixed order.
        return self.rows.keys() != other.rows.keys() or any(
            digest != other.digests[key]
            and self.rows[key].record != other.rows[key].record
            for key, digest in self.digests.items()
        )

    def apply(self, change: Change) -> InstanceKey:
        key = instance_key(change.instance)
        if not change.is_removed:
            size = _INSTANCE_BYTES + _BYTES_PER_WIRE_BYTE * change.wire_bytes
            self.size_bytes += size - self.sizes.get(key, 0)
            self.rows[key], self.sizes[key] = Row(change.instance), size
            self.digests[key] = change.digest
            return key
        row = self.rows.get(key)
        # If a node's name changes case, the new spelling can arrive first.
        if row is not None and row.record.node.node == change.instance.node.node:
            del self.rows[key], self.digests[key]
            self.size_bytes -= self.sizes.pop(key)
        return key


class ServiceView:
    """A local copy of one service's instances, which a server updates by streaming.

    Applying an update takes time in proportion to the number of changed instances. When
    the server sends a full list (a snapshot), the old list stays in use until the new
    list is complete. Readers therefore never see a partial list.
    """

    def __init__(self, key: ViewKey, owner: ViewRegistry) -> None:
        self.key = key
        self.index = 0
        """The Raft index of the instances, or 0 before the first snapshot."""
        self.is_live = False
        """Whether a subscription is delivering the changes after ``index``."""
        self.is_closed = False
        self.contact_at = -math.inf
        """The monotonic time at which a view that is not live was last current."""
        self.interrupted_at = 0.0
        """The monotonic time when the view stopped being live."""
        self.version = Version()
        """Notifies cached responses and blocking queries of the next change."""
        self.size_bytes = 0
        """The estimated memory that the view uses."""
        # A view is closed when its token changes, so it stands for the permissions.
        self._permissions = f"view {next(_serials)}"
        self._owner = owner
        self._instances = _Instances()
        self._snapshot: _Instances | None = None
        self._selections: dict[Hashable, Selection] = {}

    def digest(self) -> int:
        """Return the sum of the instances' hashes, which a server can verify."""
        return sum(self._instances.digests.values())

    def select(self, args: ServiceSpecificRequest) -> Reply | None:
        """Answer the health query ``args`` from this local copy of a service's
        instances.

        Identical queries get the same reply object until the instances change. Return
        ``None`` if the copy has no data, or if the query's filter is invalid.
        """
        if not self.index:
            return None
        key = selection_key(args)
        selection = self._selections.get(key)
        if selection is None:
            try:
                selection = Selection(args, self._instances.rows)
            except ConsulError:
                return None
            if SELECTIONS_MAX.is_full(len(self._selections)):
                del self._selections[next(iter(self._selections))]
            self._selections[key] = selection
            self._account()
            if self.is_closed:
                return None
        old = selection.reply
        if old is not None and old.cells[0] is self.version:
            return old
        reply = selection.reply = StreamedReply(None, self.index, (self.version,))
        reply.permissions = self._permissions
        if old is None or selection.is_changed:
            reply.value, selection.is_changed = selection.rows(), False
        else:
            reply.value, reply.encoded = old.value, old.encoded
        return reply

    def notify(self) -> None:
        """Invalidate the service's cached responses and wake its blocking queries."""
        old, self.version = self.version, Version()
        self.version.expiring = old.expiring
        old.fire()

    def discard(self) -> None:
        """Mark this copy of a service as closed, and free its instances.

        The registry that owns the copy calls this when it closes the copy.
        """
        self.is_closed, self.is_live, self.index = True, False, 0
        self._instances, self._snapshot = _Instances(), None
        self._selections.clear()
        self._account()
        self.notify()

    # -- events of the subscription

    def begin_snapshot(self) -> None:
        """Start receiving a full list of instances to replace the current one."""
        self._snapshot = _Instances()

    def apply(self, index: int, changes: Iterable[Change]) -> None:
        """Atomically apply the instance changes that a server streamed in one event.

        ``index`` is the event's Raft index.
        """
        target = self._snapshot or self._instances
        for count, change in enumerate(changes, 1):
            key = target.apply(change)
            if target is self._instances:
                if count * len(self._selections) > _UPDATES_PER_EVENT:
                    self._selections.clear()
                self._update_selections(key, target.rows.get(key))
        if target is self._instances:
            self.index, self.is_live = max(index, 1), True
            self.notify()
        self._account()

    def end_snapshot(self, index: int) -> None:
        """Replace the service's instances with the full list that the server has just
        sent.

        ``index`` is the Raft index of that list.
        """
        if self._snapshot is not None:
            if index == self.index and self._snapshot.differs_from(self._instances):
                # The cluster was rebuilt, and no index would wake the blocking queries.
                self.close()
                return
            self._instances, self._snapshot = self._snapshot, None
            self._selections.clear()
        self.index, self.is_live = max(index, 1), True
        self.notify()
        self._account()
        self._owner.on_loaded(self)

    def resume(self) -> None:
        """Record that the server has confirmed that the instances are current."""
        self._snapshot = None
        self.is_live = self.index > 0
        self.notify()

    def interrupt(self, now: float, contact_at: float) -> None:
        """Record that the stream of changes for this service was interrupted at
        ``now``.

        The instances are kept. ``contact_at`` is the monotonic time when they were last
        known to be current.
        """
        self._snapshot = None
        self._account()
        if self.is_live:
            self.is_live = False
            self.interrupted_at, self.contact_at = now, contact_at
            self.notify()

    def close(self, retry_after_s: float = 0.0) -> None:
        """Close the view. Queries go to the servers for ``retry_after_s`` seconds."""
        self._owner.close(self, retry_after_s)

    def _account(self) -> None:
        """Recompute the estimated memory use of this copy of a service.

        The change in bytes is reported to the registry that enforces the memory limit.
        """
        instances = self._instances
        selected = sum(map(len, self._selections.values()))
        responses = _RESPONSE_SHARE * selected / max(len(instances.rows), 1)
        size = int(instances.size_bytes * (1 + responses))
        size += self._snapshot.size_bytes if self._snapshot else 0
        added, self.size_bytes = size - self.size_bytes, size
        self._owner.on_resized(self, added)

    def _update_selections(self, key: InstanceKey, row: Row | None) -> None:
        for name, selection in list(self._selections.items()):
            try:
                selection.update(key, row)
            except ConsulError:
                del self._selections[name]
