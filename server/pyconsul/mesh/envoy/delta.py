"""The talk with one Envoy: what it asks for, and what it has to hear next.

Nothing waits for an acknowledgement. Envoy acknowledges clusters only when it knows
their instances, so that a server which held these back would keep both waiting.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from pyconsul.mesh.envoy.builder import CLUSTER, ENDPOINTS, LISTENER, ROUTES, Resource

Resources = Mapping[str, Mapping[str, Resource]]
"""By kind and name."""
_GONE = ""
"""Stands for the version of what there is not, once that was said."""


class Request(NamedTuple):
    """What Envoy sends: a subscription, an acknowledgement, or both."""

    kind: str
    subscribe: Sequence[str] = ()
    unsubscribe: Sequence[str] = ()
    known: Mapping[str, str] = {}
    """What it has from an earlier connection, with the versions."""
    nonce: str = ""
    """Which response it answers, if any."""
    is_refusal: bool = False


class Response(NamedTuple):
    """What it is told."""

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
        """Versions by name."""


class DeltaStream:
    """Knows what one Envoy has."""

    def __init__(self) -> None:
        self._resources: Resources = {}
        self._is_whole = False
        self._subscribed: dict[str, _Subscription] = {}
        self._nonces = 0
        self._together: dict[str, list[Resource]] = {}
        """What went in one response, by its nonce, until Envoy has answered."""

    def take(self, request: Request) -> list[Response]:
        """Take a request; return what it asks for."""
        if request.kind not in (CLUSTER, ENDPOINTS, LISTENER, ROUTES):
            return []
        again = self._alone(request)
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
                one.sent.pop(name, None)  # it has thrown it away
        for name in request.unsubscribe:
            one.names.discard(name)
            one.sent.pop(name, None)
        return again + self._due({request.kind})

    def _alone(self, request: Request) -> list[Response]:
        """Say once more, one by one, what was refused together.

        Envoy throws a whole response away for one wrong value.
        """
        together = self._together.pop(request.nonce, [])
        found: list[Response] = []
        if request.is_refusal:
            sent = self._subscribed[request.kind].sent
            for one in together:
                if sent.get(one.name) == one.version:
                    self._say(found, request.kind, [one], [])
        return found

    def tell(self, resources: Resources, *, is_whole: bool) -> list[Response]:
        """Take what there is now; return what Envoy does not have yet.

        Unless that ``is_whole`` nothing is said to be gone.
        """
        before, self._resources = self._resources, resources
        if self._is_whole and is_whole:  # most changes are of one kind
            kinds = {kind for kind in resources if resources[kind] is not before[kind]}
        else:
            kinds = {*resources}
        self._is_whole = is_whole
        return self._due(kinds)

    def _due(self, kinds: set[str]) -> list[Response]:
        """Return what is to be said: first what others refer to, last what is gone."""
        if not self._resources:
            return []
        found: list[Response] = []
        clusters = self._news(CLUSTER) if CLUSTER in kinds else []
        endpoints = self._subscribed.get(ENDPOINTS)
        if endpoints is not None and clusters:
            kinds = {*kinds, ENDPOINTS}
            for one in clusters:  # a changed cluster forgets its instances
                endpoints.sent.pop(one.name, None)
        self._say(found, CLUSTER, clusters, [])
        for kind in (ENDPOINTS, LISTENER, ROUTES):
            if kind in kinds:
                self._say(found, kind, self._news(kind), self._gone(kind))
        if CLUSTER in kinds:
            self._say(found, CLUSTER, [], self._gone(CLUSTER))
        return found

    def _news(self, kind: str) -> list[Resource]:
        one = self._subscribed.get(kind)
        if one is None:
            return []
        there, sent = self._resources[kind], one.sent
        listed = there.values() if one.all else map(there.get, sorted(one.names))
        news = [x for x in listed if x is not None and sent.get(x.name) != x.version]
        sent.update((x.name, x.version) for x in news)
        return news

    def _gone(self, kind: str) -> list[str]:
        one = self._subscribed.get(kind)
        if one is None or not self._is_whole:
            return []
        there, sent = self._resources[kind], one.sent
        wanted = sent.keys() if one.all else one.names
        gone = sorted(
            name for name in wanted if name not in there and sent.get(name) != _GONE
        )
        if one.all:
            for name in gone:
                del sent[name]
        else:
            sent.update(dict.fromkeys(gone, _GONE))
        return gone

    def _say(
        self, found: list[Response], kind: str, news: list[Resource], gone: list[str]
    ) -> None:
        if news or gone:
            self._nonces += 1
            nonce = f"{self._nonces:08x}"
            found.append(Response(kind, news, gone, nonce))
            if len(news) > 1:
                self._together[nonce] = news
