"""Watch the data that Envoy configurations are built from, on the agent's event loop.

Each piece of data, such as the CA roots or a service's instances, is called an *input*.
An input has one watch that all proxies share. Another thread reads the values in
``DataSources.known``, so a value is always replaced and never mutated. A failed query
does not discard the last value, so proxies keep their configuration while the servers
are unreachable.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, Task
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from random import Random
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, is_valid_now
from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.agent.xds.queries import input_query
from pyconsul.agent.xds.watches import (
    ALLOWED,
    PAUSE_S,
    watch_leaf,
    watch_permission,
    watch_query,
    watch_system_roots,
)
from pyconsul.lib.tasks import Timer
from pyconsul.mesh.envoy.inputs import (
    ChainDeniedError,
    Exposed,
    InputDeniedError,
    InputKey,
    InputUnavailableError,
    Proxy,
    Trust,
)
from pyconsul.mesh.proxy_keys import normalized, text
from pyconsul.types.errors import AclNotFoundError, ConsulError, PermissionDeniedError
from pyconsul.types.mesh import IssuedCert, ServiceConfig
from pyconsul.types.messages import Caller
from pyconsul.types.records import Locality, NodeService
from pyconsul_support.redaction import SecretStr, hide_secrets

if TYPE_CHECKING:
    from pyconsul.agent.dataplane.proxies import CatalogProxies

_log = logging.getLogger("agent.envoy")
_REFRESH_S = 1200.0
"""The maximum seconds between refreshes of a proxy's unchanged settings."""
_WARNING_INTERVAL_S = 30.0
"""The minimum seconds between warnings about failed watches.

During a server outage, all watches fail at the same time.
"""

_ESSENTIAL = ("trust", "intentions")
"""The inputs without which no change reaches a proxy's public listener."""
_ANY = ("", "0.0.0.0", "::")
"""The wildcard bind addresses, which cannot be used to connect to a proxy."""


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

    @property
    def acl_enabled(self) -> bool:
        """Whether ACLs are enabled on this agent."""
        ...

    def service(self, service_id: str) -> NodeService | None:
        """Return the local service with this ID, or ``None``."""
        ...

    def configured(self, service: NodeService) -> NodeService | Future[NodeService]:
        """Return a local service with its central configuration merged in.

        The central configuration comes from config entries such as ``proxy-defaults``.
        """
        ...

    def service_read_token(self, service: NodeService) -> str:
        """Return the ACL token for reading the config entries of a service."""
        ...

    @property
    def exposed_checks(self) -> ExposedChecks:
        """The component that routes health checks through proxies."""
        ...

    def on_service_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback for changes to local services or their central config.

        Return a function that unregisters the callback.
        """
        ...

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Resolve a token to its authorizer; raises ``PermissionDeniedError``."""
        ...


@hide_secrets
class _Published(Struct, frozen=True):
    """What a local proxy's settings were last built from, and when they expire."""

    service: NodeService | None = None
    central: ServiceConfig | None = None
    token: SecretStr = ""
    until: float = 0.0


class DataSources:
    """Watches the data for Envoy configurations, such as CA roots and intentions.

    Each piece of data has a key, and is watched for as long as a proxy uses it. The
    constructor's callback ``changed`` receives the keys whose data has changed. Only
    a server has a ``catalog``.
    """

    def __init__(
        self,
        agent: ProxyAgent,
        caller: Caller,
        datacenter: str,
        changed: Callable[[list[InputKey]], None],
        catalog: CatalogProxies | None = None,
        locality: Locality | None = None,
    ) -> None:
        self.known: dict[InputKey, tuple[Any]] = {}
        self._agent = agent
        self._catalog = catalog
        self._locality = locality
        self._caller = catalog.groups if catalog else caller
        self._datacenter = datacenter
        self._changed = changed
        self._random = Random()
        self._users: dict[InputKey, int] = {}
        self._tasks: dict[InputKey, Task[None]] = {}
        self._leaves: dict[InputKey, IssuedCert] = {}
        self._warned_at = -inf
        self._changed_keys: dict[InputKey, None] = {}
        self._failures: dict[InputKey, ConsulError] = {}
        """The error of each input that Envoy has or needs, and that is not updated."""
        self._proxies: dict[str, _Published] = {}
        self._refresh_timer = Timer()
        self._exposing: dict[str, str] = {}
        """The instance whose checks each proxy is configured to expose, by proxy ID."""
        self._unsubscribe = agent.on_service_change(self._schedule_refresh)

    @property
    def has_roots(self) -> bool:
        """Whether the CA roots have arrived, which every proxy needs."""
        return any(isinstance(value, Trust) for (value,) in self.known.values())

    def use(self, added: Iterable[InputKey], dropped: Iterable[InputKey]) -> None:
        """Start or stop watching data that Envoy configurations are built from.

        Each key in ``added`` gains a reference, and each key in ``dropped`` loses one.
        The data for a key is watched for as long as the key has references.
        """
        for input_key in added:
            users = self._users[input_key] = self._users.get(input_key, 0) + 1
            if users == 1:
                self._start_watch(input_key)
        for input_key in dropped:
            self._users[input_key] -= 1
            if not self._users[input_key]:
                del self._users[input_key]
                self._tasks.pop(input_key).cancel()
                self._leaves.pop(input_key, None)
                self.known.pop(input_key, None)
                self._failures.pop(input_key, None)
                if input_key.what == "proxy":
                    self._drop_proxy(input_key.name)

    def stop(self) -> None:
        """Stop all watches."""
        self._unsubscribe()
        self._refresh_timer.cancel()
        if self._catalog is not None:
            self._catalog.leaves.stop()
        for task in self._tasks.values():
            task.cancel()

    def _start_watch(self, key: InputKey) -> None:
        publish, catalog = partial(self.publish, key), self._catalog
        match key.what:
            case "proxy":
                watch = self._watch_proxy(key.name)
            case "agentless" if catalog:
                watch = catalog.watch(publish, key)
            case "leaf":
                leaves = self._agent.leaves
                if catalog and catalog.groups.is_alias(key.token):
                    leaves = catalog.leaves
                watch = watch_leaf(publish, key, leaves, self._datacenter)
            case "system-roots":
                watch = watch_system_roots(publish)
            case "may":
                self._withdraw_invalid_leaves()
                watch = watch_permission(publish, key, self._agent.get_authorizer)
            case _:
                is_all_peers = key.what == "peers" and not key.name
                own = self._service_of(key.token) if is_all_peers else ""
                query = input_query(key, self._datacenter, own)
                report = partial(self.report_failure, key)
                watch = watch_query(publish, report, query, self._caller, self._random)
        self._tasks[key] = asyncio.get_running_loop().create_task(watch)

    def _service_of(self, token: str) -> str:
        """Return the service of a proxy that was authorized with a token."""
        for key, value in self.known.items():
            if key.what == "may" and key.token == token and value == (ALLOWED,):
                return key.name
        return ""

    def _withdraw_invalid_leaves(self) -> None:
        """Renew the leaf certificates that are outside their validity period.

        A jump of the system clock can invalidate a certificate. Until it is renewed,
        such a certificate is marked as unavailable, so that it is not sent to a newly
        connected Envoy.
        """
        for key in [
            key for key, leaf in self._leaves.items() if not is_valid_now(leaf)
        ]:
            self.publish(key, InputUnavailableError("the certificate is being renewed"))
            self._tasks[key].cancel()
            self._start_watch(key)

    def report_failure(self, key: InputKey, error: ConsulError) -> None:
        """Handle a failed query for data that Envoy configurations are built from.

        The last value for ``key`` is kept. If there is no value yet, the data is marked
        as unavailable.
        """
        now = asyncio.get_running_loop().time()
        is_first = key not in self.known
        (value,) = self.known.get(key, (InputUnavailableError(str(error)),))
        if isinstance(value, InputUnavailableError):
            is_denied = key.what == "chain" and type(error) is PermissionDeniedError
            if is_first or is_denied != isinstance(value, ChainDeniedError):
                kind = ChainDeniedError if is_denied else InputUnavailableError
                self.publish(key, kind(str(error)))
        # An upstream that was never readable is missing, which is not being stale.
        if (
            not isinstance(value, InputUnavailableError)
            or isinstance(error, AclNotFoundError)
            or key.what in _ESSENTIAL
        ):
            self._failures[key] = error
        if not is_first and now - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = now
            _log.warning(
                "cannot update proxies, they keep their last configuration: "
                'input=%s name=%s datacenter=%s error="%s"',
                *(key.what, key.name, key.datacenter or self._datacenter, error),
            )

    def stale_inputs(self, keys: Iterable[InputKey]) -> dict[str, str]:
        """Return an error for each type of input in ``keys`` that is not updated."""
        stale: dict[str, str] = {}
        for key in keys:
            (value,) = self.known.get(key, (None,))
            if key in self._failures:
                stale[key.what] = str(self._failures[key])
            elif key.what == "leaf" and isinstance(value, InputDeniedError):
                stale[key.what] = str(value)
        return stale

    def publish(self, key: InputKey, value: Any) -> None:
        """Store a new value of data that Envoy configurations are built from.

        If the value for ``key`` has changed, the thread that serves xDS is notified.
        """
        self._failures.pop(key, None)
        old = self.known.get(key)
        if key not in self._users or (old is not None and old[0] == value):
            return
        if isinstance(value, IssuedCert):
            self._leaves[key] = value
        elif key.what == "leaf":
            self._leaves.pop(key, None)
        self.known[key] = (value,)
        if not self._changed_keys:
            asyncio.get_running_loop().call_soon(self._notify)
        self._changed_keys[key] = None

    def _notify(self) -> None:
        keys, self._changed_keys = list(self._changed_keys), {}
        self._changed(keys)

    # -- proxies of this agent

    async def _watch_proxy(self, service_id: str) -> None:
        """Refresh a local proxy's registration and central configuration periodically.

        Changes also trigger a refresh immediately.
        """
        self._proxies[service_id] = _Published()
        while True:
            self._refresh_proxy(service_id)
            await asyncio.sleep(_REFRESH_S)

    def _drop_proxy(self, service_id: str) -> None:
        self._proxies.pop(service_id, None)
        if self._agent.service(service_id) is None:
            self._hide_checks(service_id)

    def _schedule_refresh(self) -> None:
        if not self._refresh_timer.is_pending:
            self._refresh_timer.start(PAUSE_S, self._refresh)

    def _refresh(self) -> None:
        for service_id in list(self._proxies):
            self._refresh_proxy(service_id)

    def _refresh_proxy(self, service_id: str) -> None:
        """Publish a local proxy's settings for use in its Envoy configuration.

        The settings are the proxy's registration merged with its central configuration.
        They are published only if they have changed. A deregistered proxy keeps its
        last settings until it is registered again.
        """
        agent, now = self._agent, asyncio.get_running_loop().time()
        service = agent.service(service_id)
        if service is None:
            return
        last, token = self._proxies[service_id], agent.service_read_token(service)
        if (
            service is last.service
            and token == last.token
            and service_id not in self._exposing  # its checks might have changed
            and agent.proxy_settings.central_config(service_id) is last.central
            and now < last.until
        ):
            return
        configured = agent.configured(service)
        # the central configuration is still being fetched
        if isinstance(configured, Future):
            configured.add_done_callback(lambda _: self._schedule_refresh())
            return
        if agent.proxy_settings.is_pending(service_id):
            return  # Without its central protocol, a proxy would get wrong listeners.
        central = agent.proxy_settings.central_config(service_id)
        # Refresh periodically, because an unused central config watch stops.
        until = now + self._random.uniform(_REFRESH_S / 2, _REFRESH_S)
        self._proxies[service_id] = _Published(service, central, token, until)
        data = Proxy(
            replace(configured, locality=configured.locality or self._locality),
            token,
            self._checked(configured),
            has_central_config=central is not None,
        )
        self.publish(InputKey("proxy", service_id), data)

    def _checked(self, proxy: NodeService) -> tuple[Exposed, ...]:
        """Route a service's checks through its proxy if ``Expose.Checks`` is set.

        Return the URL paths that the proxy must expose for the checks. If the setting
        is off, or the instance is not the proxy's own, any existing routing is removed
        and the result is empty.
        """
        settings = proxy.proxy_config
        owner = settings.destination_service_id if settings.expose.checks else ""
        if self._exposing.get(proxy.id) != owner:
            self._hide_checks(proxy.id)
        if not owner:
            return ()
        self._exposing[proxy.id] = owner
        if not self._may_expose(proxy.id, owner):
            self._release_checks(owner)
            return ()
        bound = text(normalized(settings.config), "bind_address")
        host = proxy.address if bound in _ANY else bound
        return self._agent.exposed_checks.expose(owner, host)

    def _hide_checks(self, proxy_id: str) -> None:
        if owner := self._exposing.pop(proxy_id, ""):
            self._release_checks(owner)

    def _may_expose(self, proxy_id: str, owner: str) -> bool:
        """Return whether a proxy may receive an instance's checks and their secrets."""
        proxy, instance = self._agent.service(proxy_id), self._agent.service(owner)
        if proxy is None or instance is None:
            return False
        return proxy.is_proxy_for(instance.service) or not self._agent.acl_enabled

    def _release_checks(self, owner: str) -> None:
        """Stop routing an instance's checks, unless its own proxy exposes them."""
        proxies = (proxy for proxy, named in self._exposing.items() if named == owner)
        if not any(self._may_expose(proxy, owner) for proxy in proxies):
            self._agent.exposed_checks.hide(owner)
