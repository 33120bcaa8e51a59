"""Watches the inputs of Envoy configurations on the agent's event loop.

Each input has one watch that all proxies share. The xDS thread reads ``known``, so
values are always replaced whole and never mutated.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, TimerHandle
from collections.abc import Callable, Coroutine, Iterable
from random import Random
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, LeafKey
from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.agent.xds.queries import InputQuery, input_query
from pyconsul.calls.watch import Watch, default_backoff
from pyconsul.mesh.envoy.inputs import Exposed, InputKey, Proxy
from pyconsul.mesh.envoy.settings import nested, text
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import AclNotFoundError, ConsulError, PermissionDeniedError
from pyconsul.types.mesh import ServiceConfig
from pyconsul.types.messages import Caller
from pyconsul.types.records import NodeService

_log = logging.getLogger("agent.envoy")
_WAIT = 10 * MINUTE
_PAUSE_S = 0.05
"""Changes within this many seconds are batched."""
_POLL_S = 10.0
"""The polling interval for inputs that do not support blocking queries."""
_PERMISSION_POLL_S = 3.0
"""Seconds between checks that a token is still authorized for its proxy."""
_REFRESH_S = 1200.0
"""The maximum seconds between refreshes of a proxy's unchanged settings."""

_ANY = ("", "0.0.0.0", "::")
"""Unspecified bind addresses, which do not locate a proxy."""

Found = Callable[[InputKey, Any], None]
ALLOWED, DENIED, NOT_FOUND = "", "permission denied", "ACL not found"


class ExposedChecks(Protocol):
    """Routes health checks through the proxies that expose them."""

    def expose(self, service_id: str, host: str) -> tuple[Exposed, ...]:
        """Route a service's checks through its proxy and return the exposed paths."""
        ...

    def hide(self, service_id: str) -> None:
        """Stop routing a service's checks through its proxy."""
        ...


class ProxyAgent(Protocol):
    """The parts of the agent that the xDS server needs."""

    leaves: LeafCertCache
    proxy_settings: ProxySettings

    def service(self, service_id: str) -> NodeService | None:
        """Return the local service with this ID, or ``None``."""
        ...

    def configured(self, service: NodeService) -> NodeService | Future[NodeService]:
        """Return a local service with its central configuration merged in."""
        ...

    def service_read_token(self, service: NodeService) -> str:
        """Return the ACL token that is used to read a service's central
        configuration.
        """
        ...

    @property
    def exposed_checks(self) -> ExposedChecks:
        """The component that routes health checks through proxies."""
        ...

    def on_service_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Subscribe to local and central config changes; return the unsubscribe
        function.
        """
        ...

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Resolve a token to its authorizer; raises ``PermissionDeniedError``."""
        ...


class _Watch(Protocol):
    def stop(self) -> None: ...


class _TaskWatch:
    """A watch that runs as a task."""

    __slots__ = ("_task",)

    def __init__(self, loop: Coroutine[None, None, None]) -> None:
        self._task = asyncio.get_running_loop().create_task(loop)

    def stop(self) -> None:
        self._task.cancel()


async def _watch_query(
    input_key: InputKey, query: InputQuery, caller: Caller, random: Random, found: Found
) -> None:
    """Keep one input up to date with a blocking or polling RPC query."""

    def failed(error: ConsulError) -> None:
        if query.otherwise is not None and not watch.index:
            found(input_key, query.otherwise(str(error)))
        _log.debug('query failed: input=%s error="%s"', input_key[:3], error)

    args = replace(query.args, max_query_time=_WAIT)
    watch = Watch(
        caller, query.method, args, on_error=failed, backoff=default_backoff(random)
    )
    async for reply in watch:
        data = query.read(reply.value)
        if data is not None or not query.blocks:
            found(input_key, data)
        if query.blocks:
            watch.pause(_PAUSE_S)
        else:
            watch.poll(random.uniform(_POLL_S / 2, _POLL_S))


async def _watch_leaf(
    leaves: LeafCertCache, input_key: InputKey, datacenter: str, found: Found
) -> None:
    """Keep a leaf certificate input up to date from the agent's ``LeafCertCache``."""
    key = LeafKey(input_key.name, datacenter, input_key.token, input_key.detail)
    index, backoff = 0, default_backoff()
    while True:
        try:
            issued = await leaves.get(key, index, _WAIT)
        except ConsulError as error:
            _log.warning('no certificate: service=%s error="%s"', input_key.name, error)
            await asyncio.sleep(backoff.next_delay())
            continue
        index = issued.modify_index
        backoff.reset()
        found(input_key, issued)


class DataSources:
    """Watches inputs while they are in use and passes changed keys to ``changed``."""

    def __init__(
        self,
        agent: ProxyAgent,
        caller: Caller,
        datacenter: str,
        changed: Callable[[list[InputKey]], None],
    ) -> None:
        self.known: dict[InputKey, tuple[Any]] = {}
        self._agent = agent
        self._caller = caller
        self._datacenter = datacenter
        self._changed = changed
        self._random = Random()
        self._users: dict[InputKey, int] = {}
        self._watches: dict[InputKey, _Watch] = {}
        self._changed_keys: dict[InputKey, None] = {}
        self._proxies: dict[
            str, tuple[NodeService | None, ServiceConfig | None, float]
        ] = {}
        """For each watched proxy: its last service, central config and refresh time."""
        self._refresh_timer: TimerHandle | None = None
        self._exposing: dict[str, str] = {}
        """The service whose checks each proxy exposes, by proxy ID."""
        self._unsubscribe = agent.on_service_change(self._schedule_refresh)

    def use(self, added: Iterable[InputKey], dropped: Iterable[InputKey]) -> None:
        """Add and release references to inputs, starting and stopping their watches."""
        for input_key in added:
            users = self._users[input_key] = self._users.get(input_key, 0) + 1
            if users == 1:
                self._watches[input_key] = self._start_watch(input_key)
        for input_key in dropped:
            self._users[input_key] -= 1
            if not self._users[input_key]:
                del self._users[input_key]
                self._watches.pop(input_key).stop()
                self.known.pop(input_key, None)

    def stop(self) -> None:
        """Stop all watches."""
        self._unsubscribe()
        if self._refresh_timer is not None:
            self._refresh_timer.cancel()
        for one in self._watches.values():
            one.stop()
        self._watches.clear()

    def _start_watch(self, input_key: InputKey) -> _Watch:
        match input_key.what:
            case "proxy":
                return _LocalProxy(self, input_key.name)
            case "leaf":
                return _TaskWatch(
                    _watch_leaf(
                        self._agent.leaves, input_key, self._datacenter, self._found
                    )
                )
            case "may":
                return _PermissionWatch(self._agent, input_key, self._found)
            case _:
                query = input_query(input_key, self._datacenter)
                return _TaskWatch(
                    _watch_query(
                        input_key, query, self._caller, self._random, self._found
                    )
                )

    def _found(self, input_key: InputKey, data: Any) -> None:
        old = self.known.get(input_key)
        if input_key not in self._users or (old is not None and old[0] == data):
            return
        self.known[input_key] = (data,)
        if not self._changed_keys:
            asyncio.get_running_loop().call_soon(self._notify)
        self._changed_keys[input_key] = None

    def _notify(self) -> None:
        keys, self._changed_keys = list(self._changed_keys), {}
        self._changed(keys)

    # -- proxies of this agent

    def add_proxy(self, service_id: str) -> None:
        """Start watching a local proxy service."""
        self._proxies[service_id] = (None, None, 0.0)
        self._refresh_proxy(service_id)

    def drop_proxy(self, service_id: str) -> None:
        """Stop watching a local proxy service."""
        self._proxies.pop(service_id, None)
        if self._agent.service(service_id) is None:
            self._hide_checks(service_id)

    def _schedule_refresh(self) -> None:
        if self._refresh_timer is None:
            loop = asyncio.get_running_loop()
            self._refresh_timer = loop.call_later(_PAUSE_S, self._refresh)

    def _refresh(self) -> None:
        self._refresh_timer = None
        for service_id in list(self._proxies):
            self._refresh_proxy(service_id)

    def _refresh_proxy(self, service_id: str) -> None:
        """Publish a proxy's settings if they have changed.

        A deregistered proxy keeps its last settings until it is registered again.
        """
        agent, now = self._agent, asyncio.get_running_loop().time()
        service = agent.service(service_id)
        before, said, until = self._proxies[service_id]
        if service is None or (
            service is before
            and service_id not in self._exposing  # its checks might have changed
            and agent.proxy_settings.central_config(service_id) is said
            and now < until
        ):
            return
        configured = agent.configured(service)
        # the central configuration is still being fetched
        if isinstance(configured, Future):
            configured.add_done_callback(lambda _: self._schedule_refresh())
            return
        said = agent.proxy_settings.central_config(service_id)
        # Refresh periodically, because an unused central config watch stops.
        until = now + self._random.uniform(_REFRESH_S / 2, _REFRESH_S)
        self._proxies[service_id] = (service, said, until)
        data = Proxy(
            configured, agent.service_read_token(service), self._checked(configured)
        )
        self._found(InputKey("proxy", service_id), data)

    def _checked(self, proxy: NodeService) -> tuple[Exposed, ...]:
        """Expose or unexpose a proxy's checks as configured; return the exposed
        paths.
        """
        settings = proxy.proxy or {}
        owner = text(settings, "DestinationServiceID")
        if not (owner and nested(settings, "Expose").get("Checks")):
            self._hide_checks(proxy.id)
            return ()
        self._exposing[proxy.id] = owner
        bound = text(nested(settings, "Config"), "bind_address")
        host = proxy.address if bound in _ANY else bound
        return self._agent.exposed_checks.expose(owner, host)

    def _hide_checks(self, proxy_id: str) -> None:
        if owner := self._exposing.pop(proxy_id, ""):
            self._agent.exposed_checks.hide(owner)


class _LocalProxy:
    __slots__ = ("_id", "_owner")

    def __init__(self, owner: DataSources, service_id: str) -> None:
        self._owner = owner
        self._id = service_id
        owner.add_proxy(service_id)

    def stop(self) -> None:
        self._owner.drop_proxy(self._id)


class _PermissionWatch:
    """Polls whether a token has ``service:write`` on the proxied service."""

    __slots__ = ("_agent", "_found", "_key", "_timer")

    def __init__(self, agent: ProxyAgent, input_key: InputKey, found: Found) -> None:
        self._agent = agent
        self._key = input_key
        self._found = found
        self._timer: TimerHandle | None = None
        self._refresh()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def _refresh(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(
            _PERMISSION_POLL_S, self._refresh
        )
        try:
            authorizer = self._agent.get_authorizer(self._key.token)
        except ConsulError as error:
            self._deny(error)
            return
        if isinstance(authorizer, Future):
            authorizer.add_done_callback(self._known)
        else:
            self._check(authorizer)

    def _known(self, authorizer: Future[Authorizer]) -> None:
        if authorizer.cancelled() or self._timer is None:
            return
        error = authorizer.exception()
        if error is None:
            self._check(authorizer.result())
        elif isinstance(error, ConsulError):
            self._deny(error)

    def _check(self, authorizer: Authorizer) -> None:
        allowed = authorizer.service_write(self._key.name)
        self._found(self._key, ALLOWED if allowed else DENIED)

    def _deny(self, error: ConsulError) -> None:
        if isinstance(error, AclNotFoundError):
            self._found(self._key, NOT_FOUND)
        elif isinstance(error, PermissionDeniedError):
            self._found(self._key, DENIED)
