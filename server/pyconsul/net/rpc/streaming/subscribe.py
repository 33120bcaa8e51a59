"""The ``Subscribe`` gRPC method, which sends a service's instances and their changes.

All subscribers of a service share one list of events, its ``Feed``, and a subscription
is a position in that list. A subscription has no asyncio task and no buffer of its own.
When it has events to send, it joins a work queue that the server processes in short
steps. On a busy server, more events accumulate in the meantime and are sent in one
write.

Initial snapshots have their own queue, so that reconnecting agents do not delay events.
A subscription ends with ``PERMISSION_DENIED`` if its token is deleted or expires, and
with ``RESOURCE_EXHAUSTED`` if the client falls too far behind. It ends with
``UNAVAILABLE`` if the server lags or has not caught up, the read rate limit is
exceeded, or another datacenter is unreachable. It ends with ``ABORTED`` if its token's
permissions change, the service changes without a higher index, or one change exceeds 4
MiB. The client must then discard its instances and subscribe with index 0.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import Level
from pyconsul.endpoints.catalog import can_read_instance
from pyconsul.endpoints.server import Server
from pyconsul.lib.grpc import Status, framed
from pyconsul.lib.protobuf import number
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.streaming import messages
from pyconsul.net.rpc.streaming.feed import (
    Event,
    Feed,
    Source,
    Update,
    UpdateList,
    encode_change,
)
from pyconsul.net.rpc.streaming.grpc_server import (
    TASKS_BYTES,
    UNREAD_BYTES_MAX,
    Call,
    StatusError,
)
from pyconsul.net.rpc.streaming.remote_source import RemoteSource, status_of
from pyconsul.state.service_tracker import ServiceTracker
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import ConsulError, NoLeaderError
from pyconsul.types.messages import Cell, ServiceSpecificRequest

if TYPE_CHECKING:
    from pyconsul.advice.hits import HitCell

_log = logging.getLogger(__name__)

PATH = "/subscribe.StateChangeSubscription/Subscribe"
WRITE_BYTES = 64 * 1024
"""The size at which a subscription stops adding messages to one write."""
_SNAPSHOT_STEP = 32
"""The number of instances that are filtered and encoded without yielding."""
_LEADER_POLL_S = 0.05

_FeedKey = tuple[str, bool, str, str]
"""Identifies a ``Feed``, the list of events that a service's subscribers share.

The items are the service name, whether the topic is Connect, and, for a service in
another datacenter, that datacenter and the token.
"""


class _WorkQueue:
    """A queue of subscriptions, for each of which the same function is called.

    The queue is processed in short steps, so that it does not block the event loop.
    """

    def __init__(self, job: Callable[[_Subscription], SlicedWork[None] | None]) -> None:
        self._job = job
        self._queued: dict[_Subscription, None] = {}
        self._is_running = False

    def add(self, subscription: _Subscription) -> None:
        self.add_all({subscription: None})

    def add_all(self, subscriptions: dict[_Subscription, None]) -> None:
        self._queued.update(subscriptions)
        if not self._is_running:
            self._is_running = True
            # The caller can be in the middle of a Raft command or a socket write.
            asyncio.get_running_loop().call_soon(run_sliced, self._run())

    def _run(self) -> SlicedWork[None]:
        while self._queued:
            subscriptions, self._queued = self._queued, {}
            for subscription in subscriptions:
                try:
                    if (steps := self._job(subscription)) is not None:
                        yield from steps
                except Exception as error:
                    subscription.fail(error)
                yield
        self._is_running = False


class Subscriptions:
    """Holds a server's subscriptions and the event lists that they share."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.count = 0
        # With separate queues, changes do not wait for thousands of snapshots.
        self.admissions = _WorkQueue(_Subscription.admit)
        self.snapshots = _WorkQueue(_Subscription.send_snapshot)
        self.events = _WorkQueue(_Subscription.send_events)
        self._feeds: dict[_FeedKey, tuple[Feed, dict[_Subscription, None]]] = {}
        self._leader_contact: asyncio.Task[None] | None = None
        self._logged_rejections: set[str] = set()
        server.log.on_lag_change.append(self._on_lag_change)

    def _on_lag_change(self) -> None:
        """End the local subscriptions if this server cannot keep up with its leader.

        Clients then look for another server. Without a leader, none might be better.
        """
        log = self.server.log
        if log.is_lagging and log.leader_address:
            run_sliced(self._end_local_feeds())

    def _end_local_feeds(self) -> SlicedWork[None]:
        for (_, _, datacenter, _), (feed, _) in list(self._feeds.items()):
            if not datacenter:
                yield from feed.fail(Status.UNAVAILABLE, str(NoLeaderError()))

    @property
    def feed_count(self) -> int:
        """The number of per-service event lists (``Feed`` objects) with subscribers."""
        return len(self._feeds)

    def subscribe(self, call: Call, data: bytes) -> _Subscription:
        """Start a ``Subscribe`` call; raises ``StatusError`` or ``DecodeError``."""
        request = messages.read_subscription(data)
        if unsupported := request.unsupported():
            part, reason = unsupported
            if part not in self._logged_rejections:  # Agents retry indefinitely.
                self._logged_rejections.add(part)
                _log.warning("rpc: gRPC: rejected a subscription: %s", reason)
            raise StatusError(Status.UNKNOWN, reason)
        subscription = _Subscription(self, call, request)
        if not self.server.options.acl.enabled:
            call.exempt()
        elif not self.is_local(request):
            call.charge(TASKS_BYTES)
        self.count += 1
        self.admissions.add(subscription)
        return subscription

    def is_local(self, request: messages.Subscription) -> bool:
        """Return whether a request is for this server's datacenter."""
        return request.datacenter in ("", self.server.options.datacenter)

    def feed_for(
        self, request: messages.Subscription
    ) -> tuple[Feed, dict[_Subscription, None]]:
        """Return the shared event list (``Feed``) for the service in ``request``.

        The feed is created if necessary. The result is a pair of the feed and the
        subscriptions to wake at each new event.
        """
        service = request.service_key
        connect = request.topic == messages.SERVICE_HEALTH_CONNECT
        open_source: Callable[[Callable[[], None]], Source]
        if self.is_local(request):
            key = (service, connect, "", "")
            open_source = partial(ServiceTracker, self.server.state, service, connect)
        else:
            key = (
                request.scope.prefix + request.key,
                connect,
                request.datacenter,
                request.token,
            )
            query = ServiceSpecificRequest(
                service_name=request.key,
                peer_name=request.peer_name,
                connect=connect,
                token=request.token,
                datacenter=request.datacenter,
                allow_stale=True,
                max_query_time=10 * MINUTE,
            )
            open_source = partial(RemoteSource, self.server, query)
        if key not in self._feeds:
            followers: dict[_Subscription, None] = {}
            on_event = partial(self.events.add_all, followers)
            feed = Feed(open_source, on_event, partial(self._feeds.__delitem__, key))
            self._feeds[key] = feed, followers
        return self._feeds[key]

    def leader_contact(self) -> asyncio.Future[None]:
        """Return a future that completes when a restarted server has applied its log.

        It fails with ``NoLeaderError`` after the RPC hold timeout.
        """
        if self._leader_contact is None or self._leader_contact.done():
            self._leader_contact = asyncio.create_task(self._wait_for_leader())
        return self._leader_contact

    async def _wait_for_leader(self) -> None:
        server = self.server
        deadline = server.now() + server.options.rpc_hold_timeout_s
        while not server.log.has_leader_contact:
            if server.now() >= deadline:
                raise NoLeaderError
            await asyncio.sleep(_LEADER_POLL_S)


class _Subscription:
    """One ``Subscribe`` call: its permissions and its position in the event list."""

    __slots__ = (
        "_authorizer",
        "_call",
        "_feed",
        "_followers",
        "_is_authorized",
        "_is_closed",
        "_owner",
        "_position",
        "_reads_all_nodes",
        "_request",
        "_snapshot",
        "_snapshot_at",
        "_token_cells",
        "_use",
    )

    def __init__(
        self, owner: Subscriptions, call: Call, request: messages.Subscription
    ) -> None:
        self._owner = owner
        self._call = call
        self._request = request
        self._authorizer: Authorizer = ALLOW_ALL
        self._token_cells: Sequence[Cell] = ()
        self._is_authorized = self._is_closed = False
        self._reads_all_nodes = True
        self._feed: Feed | None = None
        self._followers: dict[_Subscription, None] | None = None
        self._position: Event | None = None
        self._snapshot: UpdateList | None = None
        self._snapshot_at = 0
        self._use: HitCell | None = None

    # -- start and end

    def admit(self) -> None:
        """Authorize the subscription's token.

        This runs when the call starts, and after each write that can affect the token.
        """
        owner, server = self._owner, self._owner.server
        if self._is_closed:
            return
        if not owner.is_local(self._request):
            self._join()
        elif self._feed is None and not server.log.has_leader_contact:
            self._after(owner.leader_contact(), partial(owner.admissions.add, self))
        elif (lookup := server.resolver.prepare(self._request.token)) is not None:
            self._after(lookup, self._authorize)
        else:
            self._authorize()

    def _after(self, future: asyncio.Future[Any], then: Callable[[], None]) -> None:
        def on_done(_: object) -> None:
            try:
                if future.cancelled():
                    raise ConsulError("the server is shutting down")
                future.result()
                if not self._is_closed:
                    then()
            except Exception as error:
                self.fail(error)

        future.add_done_callback(on_done)

    def _authorize(self) -> None:
        server, token = self._owner.server, self._request.token
        authorizer = server.resolver.resolve(token).in_scope(self._request.scope)
        if self._feed is None:
            if server.limiter.active:
                method, leads = "Health.ServiceNodes", server.log.is_leader
                server.limiter.check(method, server.now(), writes=False, leads=leads)
            self._authorizer = authorizer
            if server.options.acl.enabled and authorizer.service_read(
                self._request.key
            ):
                self._exempt()
            lowest = authorizer.decide_prefix("node", "").level
            self._reads_all_nodes = lowest >= Level.READ
            if server.advice is not None and not self._request.peer_name:
                connect = self._request.topic == messages.SERVICE_HEALTH_CONNECT
                query = ServiceSpecificRequest(
                    service_name=self._request.key, connect=connect, token=token
                )
                self._use = server.advice.recorder.open_stream(
                    "Health.ServiceNodes", query, authorizer
                )
            self._join()
        elif authorizer is self._authorizer:
            self._is_authorized = True
            self._wake()
        else:
            # The client then discards the data that it received with old permissions.
            raise StatusError(Status.ABORTED, "the token's permissions have changed")
        self._watch_token(server.resolver.cells(token))

    def _exempt(self) -> None:
        """Leave only the subscriptions without permission in the input budget."""
        self._call.authenticate()
        self._call.charge(0)
        self._call.exempt()

    def _join(self) -> None:
        self._is_authorized = True
        self._feed, self._followers = self._owner.feed_for(self._request)
        self._feed.add(self)

    def _watch_token(self, cells: Sequence[Cell]) -> None:
        for cell in self._token_cells:
            cell.unsubscribe(self)
        self._token_cells = cells
        for cell in cells:
            cell.subscribe(self)

    def fire(self) -> None:
        """Pause sending events, and schedule a new check of the client's ACL token.

        This is called after a write that might have changed the token's permissions.
        """
        self._is_authorized = False
        self._owner.admissions.add(self)

    def start(self, feed: Feed) -> None:
        """Resume at the client's index if possible, and otherwise send a snapshot."""
        assert self._followers is not None
        self._followers[self] = None
        if not self._owner.is_local(self._request) and feed.snapshot().updates:
            self._exempt()  # The other datacenter has accepted the token.
        self._position = self._resume_point(feed)
        if self._position is None:
            self._position, self._snapshot = feed.latest, feed.snapshot()
        elif self._request.resume_index:
            self._call.send_framed(framed(messages.resumed(self._position.index)))
        self._wake()

    def _resume_point(self, feed: Feed) -> Event | None:
        """Return the event after which the feed had the instances that the client has.

        An equal index is no proof, because the cluster might have been rebuilt.
        """
        request = self._request
        if not request.resume_index:
            # Without a digest, do as Consul does and require a change at that index.
            event = feed.find(request.index)
            return event if event is not None and event.updates else None
        event = feed.find(request.resume_index)
        if event is None or event.digest != request.resume_digest:
            return None
        # A match must not confirm a guess about instances that the token cannot read.
        later = event.next
        while later is not None and self._sees_all(later):
            later = later.next
        return event if later is None and self._sees_all(feed.snapshot()) else None

    def fail(self, error: Exception) -> None:
        """End the call with the status that corresponds to an error."""
        if isinstance(error, StatusError):
            self.end(error.status, str(error))
        elif isinstance(error, ConsulError):
            self.end(status_of(error), str(error))
        else:
            _log.error("rpc: gRPC: subscription failed", exc_info=error)
            self.end(Status.UNKNOWN, "internal error")

    def end(self, status: Status, text: str) -> None:
        """End the call, which in turn closes this subscription."""
        self._call.end(status, text)

    def close(self) -> None:
        """Unsubscribe from the service's events and stop watching the token."""
        self._is_closed, self._is_authorized = True, False
        self._position = self._snapshot = None
        self._owner.count -= 1
        self._watch_token(())
        if self._use is not None and (advice := self._owner.server.advice) is not None:
            advice.recorder.streams.discard(self._use)
        if self._feed is not None and self._followers is not None:
            self._followers.pop(self, None)
            self._feed.remove(self)

    # -- sending

    def _wake(self) -> None:
        if self._snapshot is not None:
            self._owner.snapshots.add(self)
        elif self._position is not None and self._position.next is not None:
            self._owner.events.add(self)

    def _can_send(self) -> bool:
        return self._is_authorized and self._call.can_send(self._wake)

    def send_snapshot(self) -> SlicedWork[None]:
        """Continue sending the service's initial list of instances to the client.

        Sending stops when the list is complete or the client cannot accept more data.
        """
        while (snapshot := self._snapshot) is not None and self._can_send():
            parts: list[bytes] = []
            if not self._snapshot_at and self._request.index:
                parts.append(framed(messages.new_snapshot()))
            prefix, size = number(1, snapshot.index), 0
            at, sees_all = self._snapshot_at, self._sees_all(snapshot)
            while at < len(snapshot.updates) and size < WRITE_BYTES:
                updates = snapshot.updates[at : at + _SNAPSHOT_STEP]
                at += _SNAPSHOT_STEP
                visible = updates if sees_all else self._visible(updates)
                parts.append(b"".join([framed(prefix + u.encoded()) for u in visible]))
                size += len(parts[-1])
                yield
            if not self._is_authorized:
                return
            self._snapshot_at = at
            if at >= len(snapshot.updates):
                parts.append(framed(messages.end_of_snapshot(snapshot.index)))
                self._snapshot = None
                self._wake()
            self._call.send_framed(b"".join(parts))

    def send_events(self) -> None:
        """Send the pending events to the client in one write.

        If the client has fallen too far behind, the subscription is ended instead.
        """
        event = self._position
        if event is None or event.next is None:
            return
        if self._snapshot is not None or not self._can_send():
            assert self._feed is not None
            if UNREAD_BYTES_MAX.is_below(self._feed.latest.offset - event.offset):
                self.end(Status.RESOURCE_EXHAUSTED, "the client reads too slowly")
            return
        parts: list[bytes] = []
        last_offset = event.offset + WRITE_BYTES
        while event.next is not None and event.offset < last_offset:
            event = event.next
            if self._sees_all(event):
                parts.append(event.message)
            else:
                parts.append(encode_change(event.index, self._visible(event.updates)))
        self._position = event
        self._wake()
        if data := b"".join(parts):
            self._call.send_framed(data)

    def _sees_all(self, updates: UpdateList) -> bool:
        authorizer = self._authorizer
        return authorizer.allows_all or (
            self._reads_all_nodes
            and self._sees_topic()
            and all(map(authorizer.service_read, updates.services))
        )

    def _sees_topic(self) -> bool:
        """Return whether the token can see the subscription's topic.

        Only the Connect topic is restricted: it requires read access to the service.
        """
        request = self._request
        is_connect = request.topic == messages.SERVICE_HEALTH_CONNECT
        return not is_connect or self._authorizer.service_read(request.key)

    def _visible(self, updates: Iterable[Update]) -> list[Update]:
        if not self._sees_topic():
            return []
        authorizer = self._authorizer
        return [
            update for update in updates if can_read_instance(authorizer, update.record)
        ]
