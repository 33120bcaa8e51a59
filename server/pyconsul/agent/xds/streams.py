"""The xDS streams that send each Envoy its configuration.

This code runs in a separate thread. When data such as the CA roots or a service's
instances changes, the affected proxies are queued. One proxy is updated per event loop
iteration, so a large number of proxies does not block the streams.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from pyconsul.agent.xds import protobuf
from pyconsul.agent.xds.authentication import denial
from pyconsul.agent.xds.watches import ALLOWED, NOT_FOUND
from pyconsul.lib.grpc import Status
from pyconsul.lib.operations import OperationGroup
from pyconsul.lib.tasks import Timer
from pyconsul.mesh.envoy.builder import ConfigBuilder, Configuration
from pyconsul.mesh.envoy.delta import DeltaStream, Response
from pyconsul.mesh.envoy.inputs import InputKey, Proxy, Settings
from pyconsul.net.rpc.streaming.grpc_server import Call, StatusError
from pyconsul.types.errors import AclNotFoundError, PermissionDeniedError
from pyconsul_client.backoff import Backoff
from pyconsul_support.limits import Limit

_log = logging.getLogger("agent.envoy")
STREAMS_MAX = Limit(10_000, "envoy_streams")
"""Authorized Envoy xDS streams on an agent; additional Envoys must retry."""
IDLE_MAX = Limit(1000, "envoy_idle_proxies")
"""Proxies whose configuration an agent keeps for five minutes after their Envoy has
disconnected; the configuration of additional proxies is dropped immediately.
"""
IDLE_S = 300.0
"""Seconds that a proxy's configuration is kept after its Envoy has disconnected.

An Envoy that restarts within this time is configured even if no server is reachable.
"""
_RETRY_S, _RETRY_MAX_S = 1.0, 30.0
_BATCH_S_PER_INPUT, _BATCH_MAX_S = 0.0001, 0.25
"""How long a proxy that lacks inputs collects them. Each update visits all inputs."""
_BATCH_INPUTS = 200  # With fewer inputs, a timer costs more than it saves.
_LOGGED_MAX = 100
"""How many distinct Envoy rejection messages a stream remembers, to log each once."""
_OLDEST = (1, 15, 0)
_AGENTLESS = "agentless"

Use = Callable[[Iterable[InputKey], Iterable[InputKey]], None]
"""A function that changes which data is watched for Envoy configurations.

Its first argument lists the keys of newly needed data. Its second argument lists the
keys of data that a proxy no longer needs.
"""


class _ProxyState:
    """A proxy's Envoy configuration and its xDS streams.

    A proxy normally has one stream, but can briefly have several.
    """

    def __init__(self, key: InputKey) -> None:
        self.id = key.name
        self.key = key
        """The key of the proxy's registration."""
        self.keys: set[InputKey] = set()
        """The keys of all data that is watched for this proxy.

        They include the keys for the ACL checks of the proxy's xDS streams.
        """
        self.streams: set[Stream] = set()
        self.batch = Timer()
        self.configuration: Configuration | None = None
        self.configuration_keys: set[InputKey] = set()
        """The keys of the inputs that the Envoy configuration is built from.

        The ACL checks of the streams are not included.
        """


class Proxies:
    """Tracks the proxies that have a connected Envoy and keeps them up to date.

    ``server_node`` is the agent's node name if the agent is a server. ``checkpoint`` is
    called before each update and request, and can pause the thread.
    """

    def __init__(
        self,
        known: Mapping[InputKey, tuple[Any]],
        settings: Settings,
        use: Use,
        server_node: str = "",
        checkpoint: Callable[[], None] = lambda: None,
    ) -> None:
        self.checkpoint = checkpoint
        self._server_node = server_node.lower()
        self.movable: dict[Stream, None] = {}
        """The authorized streams of agentless proxies, oldest first."""
        self._known = known
        self._builder = ConfigBuilder(known, settings, protobuf.resource)
        self._use = use
        self._states: dict[InputKey, _ProxyState] = {}
        self._dependents: dict[InputKey, set[_ProxyState]] = {}
        self._due: dict[_ProxyState, None] = {}
        self._idle: dict[_ProxyState, asyncio.TimerHandle] = {}
        """The expiry timers of configurations that no authorized stream uses."""
        self._working = False
        self.admitted: set[Stream] = set()
        self.stream_ids = itertools.count()

    def changed(self, keys: Iterable[InputKey]) -> None:
        """Queue an update for each proxy whose Envoy configuration uses changed data.

        ``keys`` identifies the data that has changed.
        """
        for changed_key in keys:
            self._builder.changed(changed_key)
            for dependent in self._dependents.get(changed_key, ()):
                now = dependent.configuration
                if len(dependent.keys) < _BATCH_INPUTS or not (now and now.is_pending):
                    self._queue(dependent)
                elif not dependent.batch.is_pending:
                    delay = min(len(dependent.keys) * _BATCH_S_PER_INPUT, _BATCH_MAX_S)
                    dependent.batch.start(delay, partial(self._queue, dependent))

    def key_of(self, node: protobuf.Node, token: str) -> InputKey:
        """Return the key of the registration of an Envoy's proxy.

        A server reads the proxies of other nodes from the catalog, with Envoy's token.
        """
        if self._server_node and node.name.lower() not in ("", self._server_node):
            return InputKey(_AGENTLESS, node.id, detail=(node.name,), token=token)
        return InputKey("proxy", node.id)

    def inputs_of(self, service_id: str) -> set[InputKey]:
        """Return the keys of a local proxy's data; any thread can call this."""
        state = self._states.get(InputKey("proxy", service_id))
        return state.keys if state else set()  # The set is replaced, never changed.

    def add(self, stream: Stream, key: InputKey) -> None:
        """Subscribe a stream to a proxy's configuration."""
        proxy = self._states.get(key)
        if proxy is None:
            proxy = self._states[key] = _ProxyState(key)
        proxy.streams.add(stream)
        self._queue(proxy)

    def drop(self, stream: Stream, key: InputKey) -> None:
        """Unsubscribe a stream from a proxy's configuration."""
        self.admitted.discard(stream)
        self.movable.pop(stream, None)
        proxy = self._states[key]
        proxy.streams.discard(stream)
        self._queue(proxy)

    def _queue(self, proxy: _ProxyState) -> None:
        self._due[proxy] = None
        self._work_soon()

    def _work_soon(self) -> None:
        if self._due and not self._working:
            self._working = True
            asyncio.get_running_loop().call_soon(self._work)

    def _work(self) -> None:
        """Update the Envoy configuration of the first proxy in the update queue.

        The next proxy in the queue is updated in a later event loop iteration.
        """
        self._working = False
        proxy = next(iter(self._due), None)
        if proxy is None:
            return
        del self._due[proxy]
        self.checkpoint()
        try:
            self._update(proxy)
        except Exception:
            _log.exception("cannot configure: proxy=%s", proxy.id)
        self._work_soon()

    def _update(self, proxy: _ProxyState) -> None:
        proxy.batch.cancel()
        keys: set[InputKey] = set()
        allowed: list[Stream] = []
        if proxy.streams:
            keys.add(proxy.key)
            (known,) = self._known.get(proxy.key, (None,))
            if isinstance(known, PermissionDeniedError):
                is_unknown = isinstance(known, AclNotFoundError)
                for stream in list(proxy.streams):
                    stream.deny(NOT_FOUND if is_unknown else str(known))
            elif known is not None and (allowed := self._authorize(proxy, known, keys)):
                self._configure(proxy, known, allowed)
        if allowed:
            if (timer := self._idle.pop(proxy, None)) is not None:
                timer.cancel()
        elif proxy.configuration is not None and proxy not in self._idle:
            # An agentless proxy reconnects to any server, often with a new token.
            if proxy.key.what == _AGENTLESS or IDLE_MAX.is_full(len(self._idle)):
                self._expire(proxy)
            else:
                loop = asyncio.get_running_loop()
                self._idle[proxy] = loop.call_later(IDLE_S, self._expire, proxy)
        if not proxy.streams:  # The last stream might just have been denied.
            keys.clear()
        self._set_inputs(proxy, keys | proxy.configuration_keys)
        if not proxy.streams and proxy.configuration is None:
            del self._states[proxy.key]
            self._due.pop(proxy, None)

    def _authorize(
        self, state: _ProxyState, proxy: Proxy, keys: set[InputKey]
    ) -> list[Stream]:
        """Check the ACL tokens of a proxy's xDS streams, and return the allowed
        streams.

        ``state`` holds the proxy's open streams. A denied stream is ended. A stream
        whose ACL check is still pending stays open but is not returned.

        ``keys`` is the set of data that the agent watches for this proxy. Each stream's
        ACL check is added to the set, so that the agent keeps rechecking the token.
        """
        allowed: list[Stream] = []
        for stream in list(state.streams):
            keys.add(key := stream.permission_key(proxy))
            verdict = self._known.get(key)
            if verdict is not None and verdict[0] != ALLOWED:
                stream.deny(verdict[0])
            elif verdict is not None and stream.admit():
                allowed.append(stream)
        return allowed

    def _configure(
        self, state: _ProxyState, proxy: Proxy, streams: list[Stream]
    ) -> None:
        before = state.configuration
        now = state.configuration = self._builder.configure(proxy, before)
        # A build stops at a missing input, so it might still need the later ones.
        kept = state.configuration_keys if now.is_pending else set[InputKey]()
        state.configuration_keys = now.input_keys | kept if kept else now.input_keys
        if now.problems and (before is None or now.problems is not before.problems):
            logged = set(before.problems if before else ())
            for problem in now.problems:
                if problem not in logged:
                    _log.warning(
                        'omitted part of the proxy configuration: proxy=%s error="%s"',
                        state.id,
                        problem,
                    )
        for stream in streams:
            if stream not in self.admitted:  # Another stream's charge has closed it.
                continue
            if state.key.what == _AGENTLESS:
                self.movable[stream] = None
            stream.send_updates(now)

    def _expire(self, proxy: _ProxyState) -> None:
        self._idle.pop(proxy, None)
        proxy.configuration, proxy.configuration_keys = None, set()
        self._queue(proxy)

    def _set_inputs(self, proxy: _ProxyState, keys: set[InputKey]) -> None:
        if proxy.keys == keys:
            return
        added, dropped = keys - proxy.keys, proxy.keys - keys
        proxy.keys = keys
        for key in added:
            self._dependents.setdefault(key, set()).add(proxy)
        for key in dropped:
            dependents = self._dependents[key]
            dependents.discard(proxy)
            if not dependents:
                del self._dependents[key]
                self._builder.changed(key)  # Its fragments are no longer updated.
        self._use(added, dropped)


class Stream:
    """The delta xDS stream of one Envoy.

    This class implements ``BidiHandler``, the interface for bidirectional gRPC streams.
    """

    def __init__(self, proxies: Proxies, call: Call) -> None:
        self._proxies = proxies
        self._call = call
        self._delta = DeltaStream()
        self._key: InputKey | None = None
        self._token = call.token
        self._id = next(proxies.stream_ids)
        self._is_over = False
        self._backoff = Backoff(_RETRY_S, _RETRY_MAX_S)
        self._retry_timer: asyncio.TimerHandle | None = None
        self._logged: set[int] = set()
        self._updates = OperationGroup(
            "envoy-config", "", "proxy", reveals="node service", lifetime="owner"
        )

    def receive(self, message: bytes) -> None:
        """Handle an encoded discovery request from Envoy."""
        if self._is_over or (key := self._key) is None:
            return
        self._proxies.checkpoint()
        received = protobuf.read(message)
        if received.refusal and hash(received.refusal) not in self._logged:
            if len(self._logged) >= _LOGGED_MAX:
                self._logged.clear()
            self._logged.add(hash(received.refusal))
            self._backoff.reset()
            _log.warning(
                'Envoy refuses its configuration: proxy=%s type=%s error="%s"',
                key.name,
                received.request.kind.rpartition(".")[2],
                received.refusal,
            )
        if received.request.is_nack or (self._updates and received.request.nonce):
            subject = f"{key.name} type={received.request.kind.rpartition('.')[2]}"
            if received.request.is_nack:
                self._updates.failed(subject, received.refusal)
            else:
                self._updates.succeeded(subject)
        self._send(self._delta.handle_request(received.request))
        if received.request.is_nack and self._retry_timer is None and not self._is_over:
            delay = self._backoff.next_delay()
            self._retry_timer = asyncio.get_running_loop().call_later(
                delay, self._retry
            )

    def _retry(self) -> None:
        self._retry_timer = None
        self._send(self._delta.retry())

    def identify(self, start: bytes) -> None:
        """Wait for the registration of the proxy that the first request names."""
        node = protobuf.read_node(start)
        if node is None:
            text = "the first request names no node"
            raise StatusError(Status.INVALID_ARGUMENT, text)
        if node.version < _OLDEST:
            version = ".".join(map(str, node.version))
            text = f"Envoy {version} is too old and is not supported by Consul"
            raise StatusError(Status.INVALID_ARGUMENT, text)
        self._key = self._proxies.key_of(node, self._token)
        self._proxies.add(self, self._key)

    def admit(self) -> bool:
        """Give an authorized stream a slot, and return whether it is still open."""
        admitted = self._proxies.admitted
        if self._is_over or self in admitted:
            return not self._is_over
        if STREAMS_MAX.is_full(len(admitted)):
            text = f"this agent has reached its limit of {STREAMS_MAX:d} Envoys"
            self._call.end(Status.RESOURCE_EXHAUSTED, text)
            return False
        admitted.add(self)
        self._call.exempt()
        self._call.admit()
        return self in admitted

    def permission_key(self, proxy: Proxy) -> InputKey:
        """Return the key that identifies this stream's ACL check for a proxy.

        The check tests whether the stream's token has ``service:write`` on the proxied
        service. Each stream has its own key, so a new stream never relies on an earlier
        stream's result.
        """
        service = proxy.settings.destination_service_name or proxy.service.service
        return InputKey("may", service, detail=(self._id,), token=self._token)

    def deny(self, reason: str) -> None:
        """End the stream because its ACL token is unknown or lacks permission."""
        error = denial(reason)
        self._call.end(error.status, str(error))

    def move(self) -> None:
        """End the stream, so that its dataplane connects to another server."""
        text = "this server has too many xDS streams open, please try another"
        self._call.end(Status.RESOURCE_EXHAUSTED, text)

    def send_updates(self, now: Configuration) -> None:
        """Send Envoy the resources that have changed."""
        state = {"is_complete": now.is_complete, "can_start": now.can_start}
        self._send(self._delta.update(now.resources, **state))

    def close(self) -> None:
        """Unsubscribe this stream from its proxy after the gRPC call has ended."""
        if self._is_over:
            return
        self._is_over = True
        self._updates.forget()
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        if self._key is not None:
            self._proxies.drop(self, self._key)

    def _send(self, responses: Iterable[Response]) -> None:
        for response in responses:
            self._call.send(protobuf.response(response))
        self._call.charge(self._delta.foreign_bytes)
