"""The incremental (delta) xDS protocol state for one Envoy, without I/O.

Resources are sent in dependency order: a cluster, its endpoints, and then the listeners
and routes that use it. Removals come last. The server never waits for an ACK before it
sends the next response, because Envoy acknowledges clusters only after it receives
their endpoints.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from sys import getsizeof
from typing import NamedTuple

from pyconsul.mesh.envoy.builder import (
    CLUSTER,
    ENDPOINTS,
    LISTENER,
    RESOURCE_TYPES,
    ROUTES,
    SECRET,
    Resource,
)
from pyconsul.mesh.envoy.inputs import Completeness

Resources = Mapping[str, Mapping[str, Resource]]
"""Resources by type URL and name."""
_REMOVED = ""
"""The version recorded for a resource that was already reported as removed."""
_ENTRY_BYTES = 96  # The memory of a set or dict entry, with its free slots.
_VERSION_LENGTH_MAX = 64  # The versions that the server generates are not longer.
_UNACKNOWLEDGED_MAX = 1024
"""The maximum number of unacknowledged responses to remember.

A NACK of an older response is ignored.
"""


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
    __slots__ = ("all", "foreign_bytes", "incomplete", "names", "rejected", "sent")

    def __init__(self, known: Mapping[str, str]) -> None:
        self.all = False
        self.foreign_bytes = 0
        self.names: set[str] = set()
        self.sent = dict(known)
        """The version last sent for each resource name, on any connection."""
        self.incomplete: set[str] = set()
        """The names of the resources that were last sent with some of their data
        missing.
        """
        self.rejected: dict[str, Resource] = {}
        """The resources whose last sent version Envoy has rejected."""

    def record(self, resource: Resource) -> None:
        """Record that this version of the xDS resource was sent to Envoy."""
        if self.sent.get(resource.name) != resource.version:
            self.sent[resource.name] = resource.version
            self.rejected.pop(resource.name, None)
        if resource.completeness is not Completeness.COMPLETE:
            self.incomplete.add(resource.name)
        elif self.incomplete:
            self.incomplete.discard(resource.name)

    def forget(self, name: str) -> None:
        """Remove the resource ``name`` from the record of what was sent to Envoy."""
        self.sent.pop(name, None)
        self.rejected.pop(name, None)
        self.incomplete.discard(name)

    def measure(self, current: Mapping[str, Resource]) -> None:
        """Set ``foreign_bytes`` for the resources that the configuration has."""
        texts = [name for name in self.names if name not in current]
        for name, version in self.sent.items():
            if name not in current or len(version) > _VERSION_LENGTH_MAX:
                texts += name, version
        self.foreign_bytes = _size_of(texts)

    def may_replace(self, resource: Resource) -> bool:
        """Return whether an xDS resource may be sent in place of the version that Envoy
        has.

        When the data for a resource cannot be fetched, a placeholder that serves no
        traffic is built instead. Such a placeholder must not replace a complete
        resource.
        """
        return (
            resource.completeness is not Completeness.PLACEHOLDER
            or resource.name in self.incomplete
            or self.sent.get(resource.name, _REMOVED) in (_REMOVED, resource.version)
        )


class DeltaStream:
    """Tracks one Envoy's subscriptions and the resource versions sent to it."""

    def __init__(self) -> None:
        self._resources: Resources = {}
        self._is_complete = self._can_start = False
        self._subscribed: dict[str, _Subscription] = {}
        self._answered: set[str] = set()
        """The resource types that have had a response on this stream."""
        self._nonces = 0
        self._unacknowledged: dict[str, Response] = {}
        self._removed_bytes = 0  # of the names in ``_unacknowledged``
        self._warming: set[str] = set()
        """The clusters that were sent to Envoy and are still waiting for their
        endpoints.
        """
        self._deferred: set[str] = set()
        """The resource types with a change that is held back until a dependency is
        sent.
        """

    @property
    def foreign_bytes(self) -> int:
        """The memory of the names and versions that only Envoy has asked for.

        The size of the others depends on the configuration, not on the client.
        """
        subscribed = sum(one.foreign_bytes for one in self._subscribed.values())
        return subscribed + self._removed_bytes

    def handle_request(self, request: Request) -> list[Response]:
        """Process a request from Envoy and return the responses to send."""
        if request.kind not in RESOURCE_TYPES:
            return []
        responses: list[Response] = []
        answered = self._pop_response(request.nonce)
        if answered is not None and request.is_nack:
            self._handle_nack(responses, answered)
        subscription = self._subscribed.get(request.kind)
        has_wildcard = request.kind in (CLUSTER, LISTENER)
        if subscription is None:
            subscription = self._subscribed[request.kind] = _Subscription(request.known)
            subscription.all = has_wildcard and not request.subscribe
            self._can_start |= request.kind == LISTENER and bool(request.known)
        elif not (request.subscribe or request.unsubscribe or request.is_nack):
            return []
        for name in request.subscribe:
            if name == "*" and has_wildcard:
                subscription.all = True
                continue
            subscription.names.add(name)
            if name not in request.known:
                subscription.forget(name)  # Envoy has discarded its copy
        for name in request.unsubscribe:
            subscription.all = subscription.all and name != "*"
            subscription.names.discard(name)
            subscription.forget(name)
        responses += self._pending_responses({request.kind})
        subscription.measure(self._resources.get(request.kind, {}))
        return responses

    def update(
        self, resources: Resources, *, is_complete: bool, can_start: bool = True
    ) -> list[Response]:
        """Set the current resources and return the responses that update Envoy.

        Removals are reported only if ``is_complete`` is true. An Envoy without
        listeners gets none until ``can_start`` is true.
        """
        before, self._resources = self._resources, resources
        if self._is_complete and is_complete:  # most changes affect one resource type
            kinds = {kind for kind in resources if resources[kind] is not before[kind]}
        else:
            kinds = {*resources}
        self._is_complete, self._can_start = is_complete, self._can_start or can_start
        responses = self._pending_responses(kinds)
        for kind, subscription in self._subscribed.items():
            if subscription.foreign_bytes and kind in kinds:
                subscription.measure(resources[kind])
        return responses

    def retry(self) -> list[Response]:
        """Return responses that resend the resources that Envoy has rejected.

        The cause of a rejection, such as a port in use, can be temporary.
        """
        responses: list[Response] = []
        for kind in RESOURCE_TYPES:
            if (subscription := self._subscribed.get(kind)) is not None:
                rejected, subscription.rejected = subscription.rejected, {}
                for resource in rejected.values():
                    self._add_response(responses, kind, [resource], [])
        return responses + self._pending_responses(set())

    def _handle_nack(self, responses: list[Response], response: Response) -> None:
        """Handle an xDS response that Envoy rejected (a NACK).

        Envoy rejects a whole response if a single value is invalid. If the response had
        several resources, each is therefore resent in its own response, which is
        appended to the list ``responses``. If the response had only one resource, that
        resource is marked as rejected, and its fallback is sent.
        """
        kind, subscription = response.kind, self._subscribed[response.kind]
        resources = [
            x for x in response.resources if subscription.sent.get(x.name) == x.version
        ]
        if len(response.resources) == 1 and not response.removed:
            for resource in resources:
                current = self._resources[kind].get(resource.name, resource)
                is_same = current.version == resource.version
                subscription.rejected[resource.name] = current if is_same else resource
                if resource.fallback:
                    self._add_response(responses, kind, [resource.fallback], [])
        elif response.resources:
            gone = [x for x in response.removed if not subscription.sent.get(x)]
            self._add_response(responses, kind, [], gone)
            for resource in resources:
                self._add_response(responses, kind, [resource], [])

    def _pending_responses(self, kinds: set[str]) -> list[Response]:
        """Return the pending responses, with dependencies first and removals last."""
        if not self._resources:
            return []
        responses: list[Response] = []
        kinds, self._deferred = kinds | self._deferred, set()
        if not self._can_start:
            kinds, self._deferred = kinds - {LISTENER}, {LISTENER}
        if CLUSTER in kinds:
            self._add_response(responses, CLUSTER, self._changed(CLUSTER), [])
        if self._warming or ENDPOINTS in kinds:
            self._add_response(responses, ENDPOINTS, self._changed(ENDPOINTS), [])
        if SECRET in kinds:  # Envoy drops a secret with the last listener that uses it.
            self._add_response(responses, SECRET, self._changed(SECRET), [])
        for kind in (LISTENER, ROUTES):
            if kind in kinds:  # A listener can take the address of a removed one.
                changed = self._changed(kind)
                self._add_response(responses, kind, changed, self._removed(kind))
        for kind in (CLUSTER, ENDPOINTS):
            if kind in kinds:
                self._add_response(responses, kind, [], self._removed(kind))
        # Envoy waits for a first response, and takes an empty one as "there are none".
        for kind in RESOURCE_TYPES if self._is_complete else ():
            is_waiting = kind in self._subscribed and kind not in self._answered
            if is_waiting and kind not in self._deferred:
                self._add_response(responses, kind, [], [], is_first=True)
        return responses

    def _changed(self, kind: str) -> list[Resource]:
        """Return the new or changed resources of type ``kind`` to send to Envoy now.

        They are marked as sent. A resource whose dependencies are not ready is held
        back.
        """
        subscription = self._subscribed.get(kind)
        if subscription is None:
            return []
        current, sent = self._resources[kind], subscription.sent
        listed = (
            current.values()
            if subscription.all
            else map(current.get, sorted(subscription.names))
        )
        # A changed cluster loses its endpoints.
        lost = self._warming if kind == ENDPOINTS else ()
        changed: list[Resource] = []
        for resource in listed:
            if resource is None:
                continue
            if sent.get(resource.name) != resource.version or resource.name in lost:
                if not (
                    subscription.may_replace(resource) and self._has_needs(resource)
                ):
                    self._deferred.add(kind)
                    continue
                changed.append(resource)
            subscription.record(resource)
        return changed

    def _has_needs(self, resource: Resource) -> bool:
        """Return whether the xDS resources that ``resource`` depends on are ready.

        An Envoy cluster depends on its endpoints. Any other resource, such as a
        listener or a route configuration, depends on the clusters that it refers to.
        """
        if resource.kind == CLUSTER:
            return all(map(self._can_send_endpoints, resource.needs))
        return all(map(self._is_cluster_ready, resource.needs))

    def _can_send_endpoints(self, name: str) -> bool:
        resource = self._resources[ENDPOINTS].get(name)
        if resource is None:
            return self._is_complete  # A custom cluster has its own source.
        if (endpoints := self._subscribed.get(ENDPOINTS)) is not None:
            return endpoints.may_replace(resource)
        # An Envoy that has reconnected is about to report the endpoints that it has.
        is_new = name not in self._subscribed[CLUSTER].sent
        return is_new or resource.completeness is not Completeness.PLACEHOLDER

    def _is_cluster_ready(self, name: str) -> bool:
        clusters = self._subscribed.get(CLUSTER)
        if clusters is None or name in clusters.rejected:
            return True  # Waiting would not help.
        if clusters.sent.get(name):
            return name not in self._warming
        # A custom listener can use a cluster from the bootstrap configuration.
        is_coming = name in self._resources[CLUSTER]
        return self._is_complete and not (is_coming and self._is_subscribed(name))

    def _is_subscribed(self, cluster: str) -> bool:
        clusters = self._subscribed[CLUSTER]
        return clusters.all or cluster in clusters.names

    def _removed(self, kind: str) -> list[str]:
        """Return the names of the resources of type ``kind`` that Envoy must delete.

        The resources are marked as removed, so that each name is returned only once.
        """
        subscription = self._subscribed.get(kind)
        if subscription is None or not self._is_complete:
            return []
        if not self._deferred.isdisjoint((LISTENER, ROUTES)):
            # Envoy's current listeners and routes might still use the old resources.
            self._deferred.add(kind)
            return []
        current, sent = self._resources[kind], subscription.sent
        wanted = sent.keys() if subscription.all else subscription.names
        gone = sorted(
            name
            for name in wanted
            if name not in current and sent.get(name) != _REMOVED
        )
        for name in gone:
            subscription.forget(name)
            if not subscription.all:
                sent[name] = _REMOVED
        if kind == CLUSTER:
            self._warming.difference_update(gone)
        return gone

    def _add_response(
        self,
        responses: list[Response],
        kind: str,
        changed: list[Resource],
        gone: list[str],
        is_first: bool = False,
    ) -> None:
        if not (changed or gone or is_first):
            return
        self._answered.add(kind)
        if kind in (CLUSTER, ENDPOINTS):
            for resource in changed:
                if resource.needs and resource.name in self._resources[ENDPOINTS]:
                    self._warming.add(resource.name)
                else:
                    self._warming.discard(resource.name)
        self._nonces += 1
        response = Response(kind, changed, gone, f"{self._nonces:08x}")
        responses.append(response)
        if len(self._unacknowledged) >= _UNACKNOWLEDGED_MAX:
            self._pop_response(next(iter(self._unacknowledged)))
        self._unacknowledged[response.nonce] = response
        self._removed_bytes += _size_of(gone)

    def _pop_response(self, nonce: str) -> Response | None:
        if (response := self._unacknowledged.pop(nonce, None)) is not None:
            self._removed_bytes -= _size_of(response.removed)
        return response


def _size_of(texts: list[str]) -> int:
    return sum(map(getsizeof, texts)) + len(texts) * _ENTRY_BYTES
