"""Watching of the central configuration of local proxies.

The central configuration comes from config entries such as ``proxy-defaults``. A watch
starts when a proxy's configuration is first requested, and stops after an hour without
requests. Until a server responds, the HTTP API shows the proxy as it was registered.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, Task
from collections.abc import Callable
from random import Random

import msgspec
from msgspec.structs import replace

from pyconsul.calls.watch import Watch, default_backoff
from pyconsul.lib.futures import succeed, then_shielded
from pyconsul.lib.operations import Operation
from pyconsul.mesh.proxy_settings import configured, service_config_request
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.mesh import ServiceConfig, ServiceConfigRequest
from pyconsul.types.messages import ANY_PERMISSIONS, Caller
from pyconsul.types.records import NodeService

_log = logging.getLogger("agent.proxy-settings")
_WAIT = 10 * MINUTE
_FIRST_WAIT_S = 2.0
"""Seconds that the first request for a proxy's central configuration waits for it."""
_UNUSED_S = 3600.0
"""A watch stops after this many seconds without a request."""


class ProxyState(msgspec.Struct, frozen=True):
    """A proxy's central configuration and its query, for a restart in place."""

    request: ServiceConfigRequest
    config: ServiceConfig


class _Watch(msgspec.Struct, eq=False):
    request: ServiceConfigRequest
    last_used: float
    first: Future[None]
    """Completes on the first response, the first failure or a timeout."""
    config: ServiceConfig | None = None
    is_denied: bool = False
    error: ConsulError | None = None
    """Why the latest query failed, if it did."""
    task: Task[None] | None = None


class ProxySettings:
    """Watches each local proxy's central configuration with a blocking query."""

    def __init__(self, caller: Caller, datacenter: str, random: Random) -> None:
        self._caller = caller
        self._datacenter = datacenter
        self._random = random
        self._watches: dict[str, _Watch] = {}
        self.on_change: list[Callable[[], None]] = []
        """Callbacks that run when a proxy's central configuration changes."""

    def configured(
        self, service: NodeService, token: str
    ) -> NodeService | Future[NodeService]:
        """Return a local service with its central configuration merged in.

        The configuration is read with the ACL token ``token``. Until the servers first
        respond, the result is a future.
        """
        watch = self._ensure_watch(service, token)
        if watch is None or watch.first.done():
            return self.now(service, token)
        return then_shielded(watch.first, lambda _: self.now(service, token))

    def now(self, service: NodeService, token: str) -> NodeService:
        """Return a service merged with its cached central configuration.

        This never waits for the servers.
        """
        watch = self._ensure_watch(service, token)
        if watch is None or watch.config is None:
            return service
        return configured(service, watch.config)

    def central_config(self, service_id: str) -> ServiceConfig | None:
        """Return a proxy's cached central configuration, or ``None`` if there is none.

        The same object is returned until the configuration changes.
        """
        watch = self._watches.get(service_id)
        return watch.config if watch is not None else None

    def is_pending(self, service_id: str) -> bool:
        """Return whether the agent is waiting for a proxy's central configuration.

        The central configuration comes from config entries such as ``proxy-defaults``.
        The result is false if the configuration was never requested, has arrived, or
        was denied by ACLs.
        """
        watch = self._watches.get(service_id)
        return watch is not None and watch.config is None and not watch.is_denied

    def error(self, service_id: str) -> ConsulError | None:
        """Return the error of the last query for a proxy's central configuration."""
        watch = self._watches.get(service_id)
        return watch.error if watch is not None else None

    def use_token(self, service_id: str, token: str) -> None:
        """Restart a proxy's watch, if it has one with another token."""
        watch = self._watches.get(service_id)
        if watch is not None and watch.request.token != token:
            self._start(service_id, replace(watch.request, token=token))

    def stop(self) -> None:
        """Stop all watches."""
        for service_id in list(self._watches):
            self._end(service_id)

    def states(self) -> dict[str, ProxyState]:
        """Return the cached central configurations by service ID."""
        return {
            service_id: ProxyState(watch.request, watch.config)
            for service_id, watch in self._watches.items()
            if watch.config is not None
        }

    def restore(self, service: NodeService, token: str, state: ProxyState) -> None:
        """Serve another process's configuration, unless the proxy's query differs."""
        watch = self._ensure_watch(service, token)
        if watch is not None and watch.request == state.request:
            watch.config = state.config
            succeed(watch.first, None)

    def _ensure_watch(self, service: NodeService, token: str) -> _Watch | None:
        request = service_config_request(service)
        if request is None:
            return None
        request = replace(request, datacenter=self._datacenter, token=token)
        old = self._watches.get(service.id)
        if old is not None and old.request == request:
            old.last_used = asyncio.get_running_loop().time()
            return old
        return self._start(service.id, request)

    def _start(self, service_id: str, request: ServiceConfigRequest) -> _Watch:
        loop, old = asyncio.get_running_loop(), self._watches.get(service_id)
        self._end(service_id)
        watch = _Watch(request, loop.time(), loop.create_future())
        if old is not None:  # use the old configuration until the response arrives
            watch.config = old.config
        self._watches[service_id] = watch
        loop.call_later(_FIRST_WAIT_S, succeed, watch.first, None)
        watch.task = loop.create_task(self._run(service_id, watch))
        return watch

    def _end(self, service_id: str) -> None:
        watch = self._watches.pop(service_id, None)
        if watch is not None:
            succeed(watch.first, None)
            if watch.task is not None:
                watch.task.cancel()

    async def _run(self, service_id: str, watch: _Watch) -> None:
        loop = asyncio.get_running_loop()

        def failed(error: ConsulError) -> None:
            watch.error = error
            succeed(watch.first, None)
            if isinstance(error, PermissionDeniedError) and not watch.is_denied:
                watch.is_denied = True
                self._notify()

        async for reply in Watch(
            self._caller,
            "ConfigEntry.ResolveServiceConfig",
            replace(
                watch.request, max_query_time=_WAIT, known_permissions=ANY_PERMISSIONS
            ),
            on_error=failed,
            operation=Operation(
                "proxy-central-config",
                "cannot read the central configuration of a proxy",
                f"service={service_id}",
                reveals="node service",
                log=_log,
            ),
            backoff=default_backoff(self._random),
            while_=lambda: loop.time() - watch.last_used < _UNUSED_S,
        ):
            watch.error = None
            succeed(watch.first, None)
            if reply.value != watch.config:
                watch.config = reply.value
                self._notify()
        self._watches.pop(service_id, None)

    def _notify(self) -> None:
        for changed in list(self.on_change):
            changed()
