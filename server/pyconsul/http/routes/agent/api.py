"""The interface through which the ``/v1/agent`` HTTP handlers call the local agent.

This module also has helpers for ACL checks and blocking queries in those handlers.
``agent/api/agent.py`` implements ``AgentApi``. Methods that change local state return a
future that completes after one attempt to sync with the servers. Failures raise
``ConsulError``.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Protocol

from pyconsul.acl import denial_log
from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.denials import describe_denial
from pyconsul.acl.record_writes import RecordWrites
from pyconsul.acl.resolver import is_anonymous
from pyconsul.config.definitions import CheckDefinition, ServiceDefinition
from pyconsul.http.reads import FILTERED_HEADER
from pyconsul.http.routing import (
    Handler,
    HandlerResult,
    Request,
    Response,
    StreamSink,
    token_of,
)
from pyconsul.lib.futures import succeed, then
from pyconsul.mesh.intentions import Decision
from pyconsul.serf.diagnostics import AgentReport
from pyconsul.serf.member import Member
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.records import HealthCheck, NodeService, UserEvent

Done = asyncio.Future[None]
Unsubscribe = Callable[[], None]
Authorize = Callable[[], None]
"""A function that checks a request's ACL permissions.

The agent calls it again just before the requested change takes effect.
"""


class AgentApi(Protocol):
    """The agent operations that the ``/v1/agent`` and ``/v1/event`` handlers use."""

    @property
    def datacenter(self) -> str:
        """Name of the agent's datacenter."""
        ...

    @property
    def node_name(self) -> str:
        """Name of the agent's node."""
        ...

    def get_authorizer(self, token: str) -> Authorizer | asyncio.Future[Authorizer]:
        """Resolve a token to its authorizer, or raise ``PermissionDeniedError``."""
        ...

    async def current_authorizer(self, token: str) -> Authorizer:
        """Resolve a token in the primary datacenter or else here, without any cache.

        Raises ``PermissionDeniedError`` if it is unknown, or no server responds.
        """
        ...

    @property
    def acl_enabled(self) -> bool:
        """Whether ACLs are enabled on this agent."""
        ...

    def stale_proxy_data(self, service_id: str) -> dict[str, str]:
        """Return the error of each type of a local proxy's data that is not updated."""
        ...

    def services(self) -> Mapping[str, NodeService]:
        """Return the local services by id."""
        ...

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return a local service's checks, or the node's if ``service_id`` is empty."""
        ...

    def checks(self) -> Mapping[str, HealthCheck]:
        """Return the local checks by id."""
        ...

    def drains(
        self,
    ) -> Mapping[str, HealthCheck] | asyncio.Future[Mapping[str, HealthCheck]]:
        """Return the checks that overrides add, by lowercase service ID.

        The node's check has the empty ID. The first call briefly waits for a server.
        """
        ...

    def service(self, service_id: str) -> NodeService | None:
        """Return a local service by ID, or ``None``."""
        ...

    def configured(
        self, service: NodeService
    ) -> NodeService | asyncio.Future[NodeService]:
        """Return a local service merged with the defaults from config entries."""
        ...

    def configured_now(self, service: NodeService) -> NodeService:
        """Return a local service merged with config entry defaults, without waiting.

        Only the config entries that are already cached are used.
        """
        ...

    def on_service_change(self, callback: Callable[[], None]) -> Unsubscribe:
        """Call ``callback`` when a local service or its config entry defaults change.

        Return a function that cancels the subscription.
        """
        ...

    def check(self, check_id: str) -> HealthCheck | None:
        """Return a local check by ID, or ``None``."""
        ...

    def on_local_change(self, callback: Callable[[], None]) -> Unsubscribe:
        """Call ``callback`` whenever a local service or check changes.

        Return a function that cancels the subscription.
        """
        ...

    def record_writes(self, authz: Authorizer) -> RecordWrites:
        """Return an object that checks write permissions for local services and checks.

        The object uses the authorizer ``authz``. Create a new object for each request.
        """
        ...

    def planned_records(
        self, definition: ServiceDefinition
    ) -> Iterable[tuple[NodeService | HealthCheck, str]]:
        """Return the services and checks that a service definition would register.

        Each service precedes its checks, and the sidecar comes last. A record is paired
        with the token of the definition that syncs it, or ``""`` if there is none.
        """
        ...

    def register_service(
        self,
        definition: ServiceDefinition,
        token: str,
        *,
        replace_checks: bool,
        authorize: Authorize,
    ) -> Done:
        """Add or replace a local service, its checks and its sidecar.

        If ``replace_checks`` is true, the service's existing checks that are not in
        ``definition`` are removed, except for a maintenance check. ``authorize``
        repeats the request's ACL check just before the change takes effect. An empty
        ``token`` selects the default token, as for a check and for maintenance mode.
        """
        ...

    def deregister_service(self, service_id: str, token: str) -> Done:
        """Remove a service, its checks and its sidecar."""
        ...

    def register_check(
        self, definition: CheckDefinition, token: str, authorize: Authorize
    ) -> Done:
        """Add or replace a health check on the local agent.

        ``authorize`` repeats the request's ACL check just before the change takes
        effect.
        """
        ...

    def deregister_check(self, check_id: str, token: str) -> Done:
        """Remove a check."""
        ...

    def update_ttl(
        self, check_id: str, status: str, output: str, token: str
    ) -> Done | None:
        """Set a TTL check's status and output.

        Return a future that completes after the change has been synced to the servers,
        or ``None`` if there is no sync to wait for.
        """
        ...

    def service_maintenance(
        self,
        service_id: str,
        enable: bool,
        reason: str,
        token: str,
        authorize: Authorize,
    ) -> Done:
        """Enable or disable maintenance mode for a local service.

        ``authorize`` repeats the request's ACL check just before the change takes
        effect.
        """
        ...

    def node_maintenance(self, enable: bool, reason: str, token: str) -> Done:
        """Enable or disable maintenance mode for the node."""
        ...

    def self_info(self, token: str) -> Mapping[str, Any]:
        """Return the response body of ``/v1/agent/self``."""
        ...

    def members(self, wan: bool, token: str, segment: str = "") -> list[Member]:
        """Return the members of the WAN pool or of a LAN network segment.

        An empty ``segment`` selects the agent's own segment. ``_all`` selects every
        member of the datacenter that this agent knows.
        """
        ...

    def metrics_summary(self) -> Mapping[str, Any]:
        """Return the metrics of the last completed aggregation interval."""
        ...

    def certificates(self, authz: Authorizer) -> Mapping[str, Any]:
        """Return the expiry of the certificates that a token can see."""
        ...

    def metrics_stream(self) -> Callable[[StreamSink], None]:
        """Return a function that streams metrics after each aggregation interval."""
        ...

    def prometheus(self) -> str | None:
        """Return the metrics in Prometheus text format, or ``None`` if it is off."""
        ...

    async def diagnostics(self) -> Mapping[str, AgentReport]:
        """Return the diagnostic report of each agent that responds, by node name."""
        ...

    def host_info(self) -> Mapping[str, Any]:
        """Return information about the host, for ``/v1/agent/host``."""
        ...

    async def leaf(
        self, service: str, datacenter: str, token: str, min_index: int, wait: int
    ) -> IssuedCert:
        """Return a service's leaf certificate, as a blocking query.

        Wait until the certificate's index exceeds ``min_index``. After ``wait``
        nanoseconds, return the current certificate.
        """
        ...

    @property
    def has_mesh(self) -> bool:
        """Whether the service mesh is enabled, as far as this agent knows."""
        ...

    async def authorize(self, target: str, uri: str, token: str) -> Decision:
        """Decide whether a mesh client can connect to the service ``target``.

        ``uri`` is the SPIFFE URI in the client's certificate.
        """
        ...

    def version_info(self) -> Mapping[str, Any]:
        """Return the response body of ``/v1/agent/version``."""
        ...

    def monitor(self, level: str, as_json: bool) -> Callable[[StreamSink], None]:
        """Return a function that streams log messages of at least ``level``."""
        ...

    def set_token(self, kind: str, secret: str, token: str) -> None:
        """Set the agent's ACL token of type ``kind``, such as ``default``, to
        ``secret``.

        ``token`` is the ACL token of the request.
        """
        ...

    def join(self, address: str, wan: bool, token: str) -> Done:
        """Join the LAN or WAN gossip pool of the agent at ``address``."""
        ...

    def leave(self, token: str) -> Done:
        """Leave the cluster gracefully, then stop the process."""
        ...

    def force_leave(self, node: str, prune: bool, wan: bool, token: str) -> Done:
        """Force the failed gossip member ``node`` into the "left" state.

        If ``prune`` is true, the member is also removed from the member list. If
        ``wan`` is true, the LAN pools are not searched for the member.
        """
        ...

    def reload(self, token: str) -> Done:
        """Reload the agent's configuration."""
        ...

    def restart(self) -> asyncio.Future[Any]:
        """Begin a restart in place, and return its status once it can take place."""
        ...

    def restart_status(self) -> object:
        """Return the status of the latest restart in place."""
        ...

    def fire_event(
        self, event: UserEvent, datacenter: str, token: str
    ) -> asyncio.Future[UserEvent]:
        """Send a user event, and return a future of the event with its assigned ID."""
        ...

    def events(self, name: str, *, with_missed: bool = False) -> list[UserEvent]:
        """Return the events this agent received, oldest first."""
        ...

    def on_event(self, callback: Callable[[], None]) -> Unsubscribe:
        """Call ``callback`` whenever this agent receives a user event.

        Return a function that cancels the subscription.
        """
        ...


AuthorizedHandler = Callable[[Request, Authorizer], HandlerResult]
"""A handler that also receives the authorizer of the request's token."""


def with_authorizer(agent: AgentApi, handler: AuthorizedHandler) -> Handler:
    """Wrap a handler so that it receives the authorizer of the request's token."""

    def resolve_token(request: Request) -> HandlerResult:
        token = token_of(request)
        authz = agent.get_authorizer(token)
        if isinstance(authz, Authorizer):
            return run_handler(request, token, authz)
        return then(authz, lambda authz: run_handler(request, token, authz))

    def run_handler(request: Request, token: str, authz: Authorizer) -> HandlerResult:
        result = call_authorized(handler, request, token, authz)
        if authz.read_denied and not is_anonymous(token):
            return then(result, _mark_filtered)
        return result

    return resolve_token


def call_authorized[T](
    handler: Callable[[Request, Authorizer], T],
    request: Request,
    token: str,
    authz: Authorizer,
) -> T:
    """Call a handler, record its ACL checks for ``token``, and explain a denial."""
    authz.last_denied, authz.read_denied = None, False
    outer = authz.trace
    if (recorder := request.app.recorder) is not None:
        authz.trace = recorder.pending.trace(token, authz)
    try:
        return handler(request, authz)
    except PermissionDeniedError as error:
        denial_log.log_denial(authz, f"{request.method} {request.path}")
        resolver, requested = request.app.resolver, (request.argument,)
        describe_denial(error, authz, resolver, token, requested)
        raise
    finally:
        authz.trace = outer


def _mark_filtered(response: Response) -> Response:
    """Return a copy of a response with ``X-Consul-Results-Filtered-By-Acls`` added.

    The original is not modified, because other requests might share it.
    """
    marked = copy.copy(response)
    marked.headers += FILTERED_HEADER
    return marked


def require(allowed: bool) -> None:
    """Raise ``PermissionDeniedError`` unless ``allowed`` is true."""
    if not allowed:
        raise PermissionDeniedError


def require_write(
    allowed: bool, authz: Authorizer, *, requested: Collection[str] | None = None
) -> None:
    """Raise ``PermissionDeniedError`` for a write unless ``allowed`` is true.

    As in Consul, the error names the node or service that ``authz`` last denied. If
    ``requested`` holds the names that the client sent, any other service name is shown
    only if the token may read that service.
    """
    if allowed:
        return
    error = PermissionDeniedError()
    if (denied := authz.last_denied) is not None:
        if requested is None or denied.resource != "service":
            requested = (denied.name,)
        error.names = requested
        if denied.resource == "mesh":
            error.note = ", which envoy_*_json overrides need"
    raise error


def empty_response_after(done: Done | None) -> HandlerResult:
    """Return an empty 200 response once the future ``done`` completes.

    If ``done`` is ``None``, return the response immediately.
    """
    return Response(200) if done is None else then(done, lambda _: Response(200))


def wait_for(
    subscribe: Callable[[Callable[[], None]], Unsubscribe],
    ready: Callable[[], bool],
    seconds: float,
) -> asyncio.Future[None]:
    """Return a future that completes once ``ready()`` is true or ``seconds`` pass.

    ``subscribe`` registers a change callback, and ``ready`` is evaluated on each
    change. Cancelling the future removes the subscription. This happens when the client
    disconnects.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()

    def changed() -> None:
        if ready():
            succeed(future, None)

    timer = loop.call_later(seconds, succeed, future, None)
    unsubscribe = subscribe(changed)

    def ended(_: asyncio.Future[None]) -> None:
        timer.cancel()
        unsubscribe()

    future.add_done_callback(ended)
    return future
