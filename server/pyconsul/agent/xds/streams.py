"""Tells every Envoy what its proxy is to do, in a thread of its own.

A change of a fact makes the proxies due that it concerns. They are looked at in turn,
one by one, so that their number holds nobody up.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from pyconsul.agent.xds import protobuf
from pyconsul.agent.xds.data_sources import ALLOWED, NOT_FOUND
from pyconsul.lib.grpc import Status
from pyconsul.mesh.envoy.builder import ConfigBuilder, Configuration
from pyconsul.mesh.envoy.delta import DeltaStream
from pyconsul.mesh.envoy.inputs import InputKey, Proxy, Settings
from pyconsul.net.rpc.streaming.grpc_server import Call, StatusError
from pyconsul_client.limits import Limit

_log = logging.getLogger("agent.envoy")
STREAMS_MAX = Limit(10_000, "envoy_streams")
"""Envoys that an agent tells what to do; others have to ask again."""
_OLDEST = (1, 15, 0)
_TOKEN = b"x-consul-token"

Use = Callable[[Iterable[InputKey], Iterable[InputKey]], None]
"""Has facts followed, and others no more."""


class _Steered:
    """A proxy with the Envoys that are told of it: one, but for a moment."""

    __slots__ = ("asks", "configuration", "id", "streams")

    def __init__(self, proxy_id: str) -> None:
        self.id = proxy_id
        self.asks: set[InputKey] = set()
        self.streams: set[Stream] = set()
        self.configuration: Configuration | None = None


class Proxies:
    """All proxies of an agent that an Envoy has asked for."""

    def __init__(
        self, known: Mapping[InputKey, tuple[Any]], settings: Settings, use: Use
    ) -> None:
        self._known = known
        self._assembly = ConfigBuilder(known, settings, protobuf.resource)
        self._use = use
        self._steered: dict[str, _Steered] = {}
        self._concerned: dict[InputKey, set[_Steered]] = {}
        self._due: dict[_Steered, None] = {}
        self._working = False
        self.streams = 0

    def changed(self, facts: Iterable[InputKey]) -> None:
        """Some facts are others now."""
        for fact in facts:
            self._assembly.changed(fact)
            for one in self._concerned.get(fact, ()):
                self._due[one] = None
        self._work_soon()

    def add(self, stream: Stream, proxy_id: str) -> None:
        """Tell a stream of a proxy from now on."""
        one = self._steered.get(proxy_id)
        if one is None:
            one = self._steered[proxy_id] = _Steered(proxy_id)
        one.streams.add(stream)
        self._due[one] = None
        self._work_soon()

    def drop(self, stream: Stream, proxy_id: str) -> None:
        """An Envoy has gone."""
        one = self._steered.get(proxy_id)
        if one is None:
            return
        one.streams.discard(stream)
        if one.streams:
            self._due[one] = None
            self._work_soon()
        else:
            del self._steered[proxy_id]
            self._due.pop(one, None)
            self._follow(one, set())

    def _work_soon(self) -> None:
        if self._due and not self._working:
            self._working = True
            asyncio.get_running_loop().call_soon(self._work)

    def _work(self) -> None:
        """Look at one proxy; the others are next."""
        self._working = False
        one = next(iter(self._due), None)
        if one is None:
            return
        del self._due[one]
        try:
            self._look_at(one)
        except Exception:
            _log.exception("cannot configure: proxy=%s", one.id)
        self._work_soon()

    def _look_at(self, one: _Steered) -> None:
        about = InputKey("proxy", one.id)
        asks = {about}
        found = self._known.get(about)
        if found is not None:
            proxy: Proxy = found[0]
            allowed: list[Stream] = []
            for stream in list(one.streams):
                ask = stream.may(proxy)
                asks.add(ask)
                said = self._known.get(ask)
                if said is not None and said[0] != ALLOWED:
                    stream.refuse(said[0])
                elif said is not None:
                    allowed.append(stream)
            if allowed:
                before = one.configuration
                now = one.configuration = self._assembly.configure(proxy, before)
                asks |= now.asks
                self._complain(one.id, before, now)
                for stream in allowed:
                    stream.tell(now)
        self._follow(one, asks)

    def _complain(
        self, proxy_id: str, before: Configuration | None, now: Configuration
    ) -> None:
        if now is not before and now.problems != (before.problems if before else []):
            for problem in now.problems:
                _log.warning('left out: proxy=%s error="%s"', proxy_id, problem)

    def _follow(self, one: _Steered, asks: set[InputKey]) -> None:
        if one.asks == asks:
            return
        added, dropped = asks - one.asks, one.asks - asks
        one.asks = asks
        for ask in added:
            self._concerned.setdefault(ask, set()).add(one)
        for ask in dropped:
            concerned = self._concerned[ask]
            concerned.discard(one)
            if not concerned:
                del self._concerned[ask]
                self._assembly.forget(ask)
        self._use(added, dropped)


class Stream:
    """One Envoy; a ``BidiHandler`` of gRPC."""

    __slots__ = ("_call", "_delta", "_is_over", "_proxies", "_proxy_id", "_token")

    def __init__(self, proxies: Proxies, call: Call) -> None:
        self._proxies = proxies
        self._call = call
        self._delta = DeltaStream()
        self._proxy_id: str | None = None
        self._token = call.metadata.get(_TOKEN, b"").decode("utf-8", "replace")
        self._is_over = False
        proxies.streams += 1

    def receive(self, message: bytes) -> None:
        """Take a request."""
        received = protobuf.read(message)
        if self._proxy_id is None:
            self._begin(received.node)
        if received.refusal:
            _log.warning(
                'Envoy refuses its configuration: proxy=%s type=%s error="%s"',
                self._proxy_id,
                received.request.kind.rpartition(".")[2],
                received.refusal,
            )
        self._say(self._delta.take(received.request))

    def _begin(self, node: protobuf.Node | None) -> None:
        if STREAMS_MAX.is_below(self._proxies.streams):
            text = f"this agent serves {STREAMS_MAX:d} Envoys, no more"
            raise StatusError(Status.RESOURCE_EXHAUSTED, text)
        if node is None:
            text = "the first request names no node"
            raise StatusError(Status.INVALID_ARGUMENT, text)
        if node.version < _OLDEST:
            version = ".".join(map(str, node.version))
            text = f"Envoy {version} is too old and is not supported by Consul"
            raise StatusError(Status.INVALID_ARGUMENT, text)
        self._proxy_id = node.id
        self._proxies.add(self, node.id)

    def may(self, proxy: Proxy) -> InputKey:
        """Return the question whether it may know all of a proxy."""
        settings = proxy.service.proxy or {}
        service = settings.get("DestinationServiceName") or proxy.service.service
        return InputKey("may", service, token=self._token)

    def refuse(self, reason: str) -> None:
        """End it: its token has no right, or no longer."""
        if reason == NOT_FOUND:
            self._call.end(Status.UNAUTHENTICATED, f"unauthenticated: {reason}")
        else:
            self._call.end(Status.PERMISSION_DENIED, reason)

    def tell(self, configuration: Configuration) -> None:
        """Send what is new."""
        whole = configuration.is_whole
        self._say(self._delta.tell(configuration.resources, is_whole=whole))

    def close(self) -> None:
        """It is over."""
        if self._is_over:
            return
        self._is_over = True
        self._proxies.streams -= 1
        if self._proxy_id is not None:
            self._proxies.drop(self, self._proxy_id)

    def _say(self, told: Iterable[Any]) -> None:
        for one in told:
            self._call.send(protobuf.response(one))
