"""What config entries say of the proxies here, followed while somebody cares.

A proxy is asked about from the first time that somebody wants to know how it is to
work. As long as no server has answered, it works as it was registered.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, Task
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from pyconsul.lib.futures import succeed, then_shielded
from pyconsul.mesh.proxy_settings import configured, question
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import ServiceConfig, ServiceConfigRequest
from pyconsul.types.messages import Caller, Reply
from pyconsul.types.records import NodeService

_log = logging.getLogger("agent.proxy-settings")
_WAIT = 10 * MINUTE
_RETRY_S, _RETRY_S_MAX = 1.0, 60.0
_PATIENCE_S = 2.0
"""How long who asks first waits for the servers."""
_UNUSED_S = 3600.0
"""After this long without a question a proxy is not followed any more."""


@dataclass(slots=True, eq=False)
class _Followed:
    asks: ServiceConfigRequest
    asked_at: float
    first: Future[None]
    """Done with the first answer, the first failure, or too late."""
    config: ServiceConfig | None = None
    task: Task[None] | None = None


class ProxySettings:
    """Follows the settings of each proxy by one waiting query."""

    def __init__(self, caller: Caller, datacenter: str, random: Random) -> None:
        self._caller = caller
        self._datacenter = datacenter
        self._random = random
        self._followed: dict[str, _Followed] = {}
        self.on_change: list[Callable[[], None]] = []
        """Called when a proxy is to work otherwise than before."""

    def configured(
        self, service: NodeService, token: str
    ) -> NodeService | Future[NodeService]:
        """Return a service as it is to work; ``token`` reads the entries."""
        found = self._follow(service, token)
        if found is None or found.first.done():
            return self.now(service, token)
        return then_shielded(found.first, lambda _: self.now(service, token))

    def now(self, service: NodeService, token: str) -> NodeService:
        """Return a service as it is to work, by what is known here already."""
        found = self._follow(service, token)
        if found is None or found.config is None:
            return service
        return configured(service, found.config)

    def said(self, service_id: str) -> ServiceConfig | None:
        """Return what entries say of a proxy, the same object until that changes."""
        found = self._followed.get(service_id)
        return found.config if found is not None else None

    def stop(self) -> None:
        """End all queries."""
        for service_id in list(self._followed):
            self._end(service_id)

    def _follow(self, service: NodeService, token: str) -> _Followed | None:
        asks = question(service)
        if asks is None:
            return None
        asks = replace(asks, datacenter=self._datacenter, token=token)
        loop = asyncio.get_running_loop()
        old = self._followed.get(service.id)
        if old is not None and old.asks == asks:
            old.asked_at = loop.time()
            return old
        self._end(service.id)
        found = _Followed(asks, loop.time(), loop.create_future())
        if old is not None:  # better than nothing until the answer is there
            found.config = old.config
        self._followed[service.id] = found
        loop.call_later(_PATIENCE_S, succeed, found.first, None)
        found.task = loop.create_task(self._run(service.id, found))
        return found

    def _end(self, service_id: str) -> None:
        found = self._followed.pop(service_id, None)
        if found is not None:
            succeed(found.first, None)
            if found.task is not None:
                found.task.cancel()

    async def _run(self, service_id: str, followed: _Followed) -> None:
        loop = asyncio.get_running_loop()
        index, pause_s = 0, _RETRY_S
        while loop.time() - followed.asked_at < _UNUSED_S:
            try:
                reply = await self._ask(followed.asks, index)
            except ConsulError as error:
                _log.warning(
                    'settings of a proxy not known: service=%s error="%s"',
                    service_id,
                    error,
                )
                succeed(followed.first, None)
                await asyncio.sleep(self._random.uniform(pause_s / 2, pause_s))
                index, pause_s = 0, min(2 * pause_s, _RETRY_S_MAX)
                continue
            # A restored cluster may count from less again.
            index, pause_s = (reply.index if reply.index >= index else 0), _RETRY_S
            if reply.value != followed.config:
                followed.config = reply.value
                succeed(followed.first, None)
                for changed in list(self.on_change):
                    changed()
        self._followed.pop(service_id, None)

    async def _ask(self, asks: ServiceConfigRequest, index: int) -> Reply:
        args = replace(
            asks, min_query_index=index, max_query_time=_WAIT if index else 0
        )
        reply = self._caller.call("ConfigEntry.ResolveServiceConfig", args)
        return await reply if isinstance(reply, Future) else reply
