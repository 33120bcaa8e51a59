"""The registrations of agentless proxies, which exist only in the catalog."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from pyconsul.acl.resolver import Resolver
from pyconsul.agent.dataplane.tokens import TokenGroups, wait_for_change
from pyconsul.agent.mesh.leaf_certs import LeafCertCache
from pyconsul.calls.token_cell import token_cells
from pyconsul.calls.watch import Watch, default_backoff
from pyconsul.lib.operations import Operation
from pyconsul.mesh.envoy.inputs import InputKey, Proxy
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.internal import CatalogProxy, CatalogProxyRequest
from pyconsul.types.messages import ANY_PERMISSIONS, Caller
from pyconsul.types.records import NodeService

_log = logging.getLogger("agent.envoy")
_WAIT = 10 * MINUTE
_PAUSE_S = 0.05
_MISSING_PAUSE_S = 0.5
"""The pause while a proxy is not registered; every catalog change ends its query."""

_Publish = Callable[[Proxy | PermissionDeniedError], None]


class CatalogProxies:
    """Gives the xDS server the settings and certificates of agentless proxies."""

    def __init__(self, caller: Caller, resolver: Resolver, groups: TokenGroups) -> None:
        self._caller = caller
        self._resolver = resolver
        self.groups = groups
        self.leaves = LeafCertCache(groups, groups.get_authorizer)

    async def watch(self, publish: _Publish, key: InputKey) -> None:
        """Publish a proxy, or why its token is denied, now and after each change."""
        watch = _ProxyWatch(publish, key)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(watch.follow_token(self._resolver, self.groups))
                await watch.follow_registration(self._caller)
        finally:
            self.groups.leave(watch)


class _ProxyWatch:
    def __init__(self, publish: _Publish, key: InputKey) -> None:
        self._publish = publish
        self._key = key
        self._alias = ""
        self._service: NodeService | None = None

    async def follow_token(self, resolver: Resolver, groups: TokenGroups) -> None:
        """Keep the proxy in the group of its token."""
        token, backoff = self._key.token, default_backoff()
        resolving = Operation(
            "proxy-token", "", f"proxy={self._key.name}", reveals="node service"
        )
        while True:
            try:
                cells = await token_cells(resolver, token)
            except ConsulError as error:
                resolving.failed(error)
                self._on_error(error)
                await asyncio.sleep(backoff.next_delay())
                continue
            backoff.reset()
            resolving.succeeded()
            self._alias = groups.join(self, token)
            self._update()
            await wait_for_change(cells)

    async def follow_registration(self, caller: Caller) -> None:
        """Watch the proxy's registration and central configuration.

        A deregistered proxy keeps its last settings, so that it can drain.
        """
        key = self._key
        args = CatalogProxyRequest(
            node=key.detail[0],
            service_id=key.name,
            token=key.token,
            allow_stale=True,
            max_query_time=_WAIT,
            known_permissions=ANY_PERMISSIONS,
        )
        reads = Operation(
            "proxy-registration", "", f"proxy={key.name}", reveals="node service"
        )
        watch = Watch(
            caller,
            "Internal.CatalogProxy",
            args,
            on_error=self._on_error,
            operation=reads,
        )
        is_first = True
        async for reply in watch:
            proxy: CatalogProxy = reply.value
            if proxy.service is None and is_first:
                text = "waiting for a proxy to be registered: node=%.256s proxy=%.256s"
                _log.info(text, args.node, key.name)
            is_first = False
            self._service = proxy.service or self._service
            self._update()
            watch.pause(_PAUSE_S if proxy.service else _MISSING_PAUSE_S)

    def _update(self) -> None:
        if self._service is not None and self._alias:
            self._publish(Proxy(self._service, self._alias))

    def _on_error(self, error: ConsulError) -> None:
        if isinstance(error, PermissionDeniedError):
            self._service = None
            self._publish(error)
        else:
            text = 'cannot read a proxy: proxy=%.256s error="%s"'
            _log.debug(text, self._key.name, error)
