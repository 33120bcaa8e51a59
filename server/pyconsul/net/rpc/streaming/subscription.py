"""One ``Subscribe`` call of a client agent: its events, errors and retries.

The call updates a *view*, which is the agent's local copy of a service's instances.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable

from pyconsul.calls.views.registry import RETRY_S, UNSUITABLE_S
from pyconsul.calls.views.view import Change, ServiceView
from pyconsul.lib.grpc import Status
from pyconsul.lib.tasks import Timer
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.net.rpc.streaming.events import read_event, subscribe_request
from pyconsul.net.rpc.streaming.grpc_client import GrpcClient
from pyconsul.net.rpc.streaming.leader_contact import LeaderContact
from pyconsul.types.catalog_keys import scope_of
from pyconsul.types.errors import is_no_leader
from pyconsul_client.backoff import Backoff

_log = logging.getLogger("agent.views")

PATH = "/subscribe.StateChangeSubscription/Subscribe"
_TRANSIENT = (Status.OK, Status.UNAVAILABLE, Status.RESOURCE_EXHAUSTED)


class Subscription:
    """Applies the events of one ``Subscribe`` call to the agent's copy of a service."""

    def __init__(
        self,
        view: ServiceView,
        client: GrpcClient,
        contact: LeaderContact,
        datacenter: str,
        on_no_leader: Callable[[], None],
    ) -> None:
        self._view = view
        self._client = client
        self._contact = contact
        self._datacenter = datacenter
        self._on_no_leader = on_no_leader
        self._loop = asyncio.get_running_loop()
        self._backoff = Backoff(0.5, 5.0, random.random, retries=3)
        self._timer = Timer()
        self._cancel: Callable[[], None] | None = None
        self._started_at = 0.0
        self._peer = scope_of(view.key.service).peer

    def start(self) -> None:
        """Start the ``Subscribe`` call for the service.

        The server sends all instances, unless it can confirm the agent's copy of them.
        """
        view = self._view
        if self._client.is_full:
            view.close(RETRY_S)
            return
        request = subscribe_request(
            view.key, view.index, view.digest(), self._datacenter
        )
        self._cancel = self._client.start(PATH, request, self)
        self._started_at = self._loop.time()
        view.begin_snapshot()

    def stop(self) -> None:
        """Cancel the ``Subscribe`` call, but keep the agent's copy of the instances."""
        self._timer.cancel()
        if self._cancel is not None:
            self._cancel()
        self._cancel = None
        self._view.interrupt(self._loop.time(), self._contact.contact_at)

    def receive(self, message: bytes) -> SlicedWork[None]:
        """Apply an event; raises ``DecodeError``."""
        event = yield from read_event(message)
        view = self._view
        if self._cancel is None:
            return  # The call was cancelled while the event was being decoded.
        if event.starts_snapshot:
            view.interrupt(self._loop.time(), self._contact.contact_at)
            view.begin_snapshot()
        elif event.ends_snapshot:
            view.end_snapshot(event.raft_index)
        elif event.resumes:
            view.resume()
        elif self._peer and not all(map(self._is_imported, event.changes)):
            # An older server ignores the peer's name and sends its local instances.
            self.end(Status.UNIMPLEMENTED, "the server does not support peers")
        else:
            view.apply(event.raft_index, event.changes)

    def _is_imported(self, change: Change) -> bool:
        return change.instance.service.peer_name.lower() == self._peer

    def end(self, status: Status, text: str) -> None:
        """Handle the end of the ``Subscribe`` call with the gRPC status ``status``.

        After a transient error, the call is retried. Otherwise the agent stops using
        its local copy of the service's instances.
        """
        view = self._view
        self.stop()
        _log.debug(
            "subscription ended: service=%s status=%s error=%s",
            view.key.service,
            status.name,
            text,
        )
        if is_no_leader(text):
            self._on_no_leader()
        if self._loop.time() - self._started_at > RETRY_S:
            self._backoff.reset()
        delay_s = self._backoff.next_delay()
        if status in _TRANSIENT and view.index and not self._backoff.exhausted:
            self._timer.start(delay_s, self.start)
        elif status is Status.ABORTED and view.index:
            # The token has changed or a snapshot was restored, so the data is invalid.
            view.close()
        elif status in (Status.DATA_LOSS, Status.UNIMPLEMENTED):
            _log.info(
                "falling back to blocking queries: service=%s reason=%s",
                view.key.service,
                text,
            )
            view.close(UNSUITABLE_S)
        else:
            view.close(RETRY_S)
