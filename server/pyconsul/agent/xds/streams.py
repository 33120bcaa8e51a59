"""The xDS streams that send each Envoy its configuration, in the xDS thread.

When an input changes, the affected proxies are queued. They are updated one per loop
iteration, so a large number of proxies does not block the streams.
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
"""Concurrent Envoy xDS streams on an agent. Additional Envoys must retry."""
_OLDEST = (1, 15, 0)
_TOKEN = b"x-consul-token"

Use = Callable[[Iterable[InputKey], Iterable[InputKey]], None]
"""A function that starts watching some inputs and releases others."""


class _ProxyState:
    """A proxy's configuration and streams; it has several streams only briefly."""

    __slots__ = ("asks", "configuration", "id", "streams")

    def __init__(self, proxy_id: str) -> None:
        self.id = proxy_id
        self.asks: set[InputKey] = set()
        self.streams: set[Stream] = set()
        self.configuration: Configuration | None = None


class Proxies:
    """Tracks the proxies that have a connected Envoy and keeps them up to date."""

    def __init__(
        self, known: Mapping[InputKey, tuple[Any]], settings: Settings, use: Use
    ) -> None:
        self._known = known
        self._builder = ConfigBuilder(known, settings, protobuf.resource)
        self._use = use
        self._states: dict[str, _ProxyState] = {}
        self._dependents: dict[InputKey, set[_ProxyState]] = {}
        self._due: dict[_ProxyState, None] = {}
        self._working = False
        self.streams = 0

    def changed(self, keys: Iterable[InputKey]) -> None:
        """Queue an update for every proxy that depends on the changed inputs."""
        for changed_key in keys:
            self._builder.changed(changed_key)
            for one in self._dependents.get(changed_key, ()):
                self._due[one] = None
        self._work_soon()

    def add(self, stream: Stream, proxy_id: str) -> None:
        """Subscribe a stream to a proxy's configuration."""
        one = self._states.get(proxy_id)
        if one is None:
            one = self._states[proxy_id] = _ProxyState(proxy_id)
        one.streams.add(stream)
        self._due[one] = None
        self._work_soon()

    def drop(self, stream: Stream, proxy_id: str) -> None:
        """Unsubscribe a stream; a proxy without streams releases its inputs."""
        one = self._states.get(proxy_id)
        if one is None:
            return
        one.streams.discard(stream)
        if one.streams:
            self._due[one] = None
            self._work_soon()
        else:
            del self._states[proxy_id]
            self._due.pop(one, None)
            self._set_inputs(one, set())

    def _work_soon(self) -> None:
        if self._due and not self._working:
            self._working = True
            asyncio.get_running_loop().call_soon(self._work)

    def _work(self) -> None:
        """Update one queued proxy and schedule the next."""
        self._working = False
        one = next(iter(self._due), None)
        if one is None:
            return
        del self._due[one]
        try:
            self._update(one)
        except Exception:
            _log.exception("cannot configure: proxy=%s", one.id)
        self._work_soon()

    def _update(self, one: _ProxyState) -> None:
        about = InputKey("proxy", one.id)
        asks = {about}
        found = self._known.get(about)
        if found is not None:
            proxy: Proxy = found[0]
            allowed: list[Stream] = []
            for stream in list(one.streams):
                key = stream.permission_key(proxy)
                asks.add(key)
                verdict = self._known.get(key)
                if verdict is not None and verdict[0] != ALLOWED:
                    stream.deny(verdict[0])
                elif verdict is not None:
                    allowed.append(stream)
            if allowed:
                before = one.configuration
                now = one.configuration = self._builder.configure(proxy, before)
                asks |= now.input_keys
                self._log_problems(one.id, before, now)
                for stream in allowed:
                    stream.send_updates(now)
        self._set_inputs(one, asks)

    def _log_problems(
        self, proxy_id: str, before: Configuration | None, now: Configuration
    ) -> None:
        if now is not before and now.problems != (before.problems if before else []):
            for problem in now.problems:
                _log.warning(
                    'omitted part of the proxy configuration: proxy=%s error="%s"',
                    proxy_id,
                    problem,
                )

    def _set_inputs(self, one: _ProxyState, asks: set[InputKey]) -> None:
        if one.asks == asks:
            return
        added, dropped = asks - one.asks, one.asks - asks
        one.asks = asks
        for key in added:
            self._dependents.setdefault(key, set()).add(one)
        for key in dropped:
            dependents = self._dependents[key]
            dependents.discard(one)
            if not dependents:
                del self._dependents[key]
                self._builder.forget(key)
        self._use(added, dropped)


class Stream:
    """The delta xDS stream of one Envoy; implements ``BidiHandler``."""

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
        """Handle an encoded discovery request from Envoy."""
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
        self._send(self._delta.handle_request(received.request))

    def _begin(self, node: protobuf.Node | None) -> None:
        if STREAMS_MAX.is_below(self._proxies.streams):
            text = f"this agent has reached its limit of {STREAMS_MAX:d} Envoys"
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

    def permission_key(self, proxy: Proxy) -> InputKey:
        """Return the input key that says whether this stream's token may use a
        proxy.
        """
        settings = proxy.service.proxy or {}
        service = settings.get("DestinationServiceName") or proxy.service.service
        return InputKey("may", service, token=self._token)

    def deny(self, reason: str) -> None:
        """End the stream because its ACL token is unknown or lacks permission."""
        if reason == NOT_FOUND:
            self._call.end(Status.UNAUTHENTICATED, f"unauthenticated: {reason}")
        else:
            self._call.end(Status.PERMISSION_DENIED, reason)

    def send_updates(self, configuration: Configuration) -> None:
        """Send Envoy the resources that have changed."""
        whole = configuration.is_complete
        self._send(self._delta.update(configuration.resources, is_whole=whole))

    def close(self) -> None:
        """Unsubscribe the stream after its call has ended."""
        if self._is_over:
            return
        self._is_over = True
        self._proxies.streams -= 1
        if self._proxy_id is not None:
            self._proxies.drop(self, self._proxy_id)

    def _send(self, responses: Iterable[Any]) -> None:
        for one in responses:
            self._call.send(protobuf.response(one))
