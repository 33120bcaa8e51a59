"""The incremental (delta) xDS protocol state for one Envoy, without I/O.

Responses never wait for an ACK. Envoy acknowledges clusters only after it receives
their endpoints, so waiting would deadlock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from pyconsul.mesh.envoy.builder import CLUSTER, ENDPOINTS, LISTENER, ROUTES, Resource

Resources = Mapping[str, Mapping[str, Resource]]
"""Resources by type URL and name."""
_REMOVED = ""
"""The version recorded for a resource that was already reported as removed."""


class Request(NamedTuple):
    """A delta discovery request: a subscription change, an ACK or NACK, or both."""

    kind: str
    subscribe: Sequence[str] = ()
    unsubscribe: Sequence[str] = ()
    known: Mapping[str, str] = {}
    """The resource versions that Envoy has from an earlier connection, by name."""
    nonce: str = ""
    """The nonce of the response that this request acknowledges or rejects, if any."""
    is_nack: bool = False


class Response(NamedTuple):
    """A delta discovery response: changed and removed resources of one type."""

    kind: str
    resources: list[Resource]
    removed: list[str]
    nonce: str


class _Subscription:
    __slots__ = ("all", "names", "sent")

    def __init__(self, *, wants_all: bool) -> None:
        self.all = wants_all
        self.names: set[str] = set()
        self.sent: dict[str, str] = {}
        """The version last sent for each resource name."""


class DeltaStream:
    """Tracks one Envoy's subscriptions and the resource versions sent to it."""

    def __init__(self) -> None:
        self._resources: Resources = {}
        self._is_whole = False
        self._subscribed: dict[str, _Subscription] = {}
        self._nonces = 0
        self._batches: dict[str, list[Resource]] = {}
        """The resources of each unacknowledged multi-resource response, by nonce."""

    def handle_request(self, request: Request) -> list[Response]:
        """Process a request from Envoy and return the responses to send."""
        if request.kind not in (CLUSTER, ENDPOINTS, LISTENER, ROUTES):
            return []
        again = self._resend_individually(request)
        one = self._subscribed.get(request.kind)
        if one is None:
            has_all = request.kind in (CLUSTER, LISTENER)
            all_of_it = has_all and not set(request.subscribe) - {"*"}
            one = self._subscribed[request.kind] = _Subscription(wants_all=all_of_it)
            one.sent.update(request.known)
        elif not (request.subscribe or request.unsubscribe):
            return again
        for name in request.subscribe:
            one.names.add(name)
            if name not in request.known:
                one.sent.pop(name, None)  # Envoy has discarded its copy
        for name in request.unsubscribe:
            one.names.discard(name)
            one.sent.pop(name, None)
        return again + self._pending_responses({request.kind})

    def _resend_individually(self, request: Request) -> list[Response]:
        """Resend the resources of a rejected response, one per response.

        Envoy rejects a whole response if a single value is invalid.
        """
        batch = self._batches.pop(request.nonce, [])
        found: list[Response] = []
        if request.is_nack:
            sent = self._subscribed[request.kind].sent
            for one in batch:
                if sent.get(one.name) == one.version:
                    self._add_response(found, request.kind, [one], [])
        return found

    def update(self, resources: Resources, *, is_whole: bool) -> list[Response]:
        """Set the current resources and return the responses that update Envoy.

        Removals are reported only if ``is_complete`` is true.
        """
        before, self._resources = self._resources, resources
        if self._is_whole and is_whole:  # most changes affect one resource type
            kinds = {kind for kind in resources if resources[kind] is not before[kind]}
        else:
            kinds = {*resources}
        self._is_whole = is_whole
        return self._pending_responses(kinds)

    def _pending_responses(self, kinds: set[str]) -> list[Response]:
        """Return the pending responses, with dependencies first and removals last."""
        if not self._resources:
            return []
        found: list[Response] = []
        clusters = self._changed(CLUSTER) if CLUSTER in kinds else []
        endpoints = self._subscribed.get(ENDPOINTS)
        if endpoints is not None and clusters:
            kinds = {*kinds, ENDPOINTS}
            for one in clusters:  # a changed cluster loses its endpoints
                endpoints.sent.pop(one.name, None)
        self._add_response(found, CLUSTER, clusters, [])
        for kind in (ENDPOINTS, LISTENER, ROUTES):
            if kind in kinds:
                self._add_response(
                    found, kind, self._changed(kind), self._removed(kind)
                )
        if CLUSTER in kinds:
            self._add_response(found, CLUSTER, [], self._removed(CLUSTER))
        return found

    def _changed(self, kind: str) -> list[Resource]:
        one = self._subscribed.get(kind)
        if one is None:
            return []
        current, sent = self._resources[kind], one.sent
        listed = current.values() if one.all else map(current.get, sorted(one.names))
        changed = [x for x in listed if x is not None and sent.get(x.name) != x.version]
        sent.update((x.name, x.version) for x in changed)
        return changed

    def _removed(self, kind: str) -> list[str]:
        one = self._subscribed.get(kind)
        if one is None or not self._is_whole:
            return []
        current, sent = self._resources[kind], one.sent
        wanted = sent.keys() if one.all else one.names
        gone = sorted(
            name
            for name in wanted
            if name not in current and sent.get(name) != _REMOVED
        )
        if one.all:
            for name in gone:
                del sent[name]
        else:
            sent.update(dict.fromkeys(gone, _REMOVED))
        return gone

    def _add_response(
        self, found: list[Response], kind: str, changed: list[Resource], gone: list[str]
    ) -> None:
        if changed or gone:
            self._nonces += 1
            nonce = f"{self._nonces:08x}"
            found.append(Response(kind, changed, gone, nonce))
            if len(changed) > 1:
                self._batches[nonce] = changed
