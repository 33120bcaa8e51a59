"""What the agent-local routes need of the agent, and the routes together.

The agent (``agent/api/agent.py``) implements ``AgentApi``; handlers know no more
of it. Changes answer by a future that is done after one attempt to tell the
servers. Refusals are ``ConsulError``s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from pyconsul.acl import denial_log
from pyconsul.acl.authorizer import Authorizer
from pyconsul.config.definitions import CheckDefinition, ServiceDefinition
from pyconsul.http.reads import token_of
from pyconsul.http.routing import Answer, Handler, Request, Response, StreamSink
from pyconsul.lib.futures import succeed, then
from pyconsul.mesh.intentions import Decision
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.records import HealthCheck, NodeService, UserEvent

Done = asyncio.Future[None]
Unsubscribe = Callable[[], None]


class AgentApi(Protocol):
    """The agent behind the routes below ``/v1/agent`` and ``/v1/event``."""

    @property
    def datacenter(self) -> str:
        """Name of the agent's datacenter."""
        ...

    @property
    def node_name(self) -> str:
        """Name of the agent's node."""
        ...

    def rights(self, token: str) -> Authorizer | asyncio.Future[Authorizer]:
        """Return what a token may do here; raises ``PermissionDeniedError``."""
        ...

    @property
    def acl_enabled(self) -> bool:
        """Whether tokens mean anything here."""
        ...

    def services(self) -> Mapping[str, NodeService]:
        """Return the local services by id."""
        ...

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return the local checks of a service ("" for the node's own)."""
        ...

    def checks(self) -> Mapping[str, HealthCheck]:
        """Return the local checks by id."""
        ...

    def service(self, service_id: str) -> NodeService | None:
        """Return one of the local services."""
        ...

    def configured(
        self, service: NodeService
    ) -> NodeService | asyncio.Future[NodeService]:
        """Return a local service as it is to work, with what config entries say."""
        ...

    def configured_now(self, service: NodeService) -> NodeService:
        """Return the same by what is known here already."""
        ...

    def on_service_change(self, callback: Callable[[], None]) -> Unsubscribe:
        """Call back at every change of what ``configured_now`` returns."""
        ...

    def check(self, check_id: str) -> HealthCheck | None:
        """Return one of the local checks."""
        ...

    def on_local_change(self, callback: Callable[[], None]) -> Unsubscribe:
        """Call back at every change of services or checks."""
        ...

    def register_service(
        self, definition: ServiceDefinition, token: str, *, replace_checks: bool
    ) -> Done:
        """Add or replace a service, its checks and its sidecar."""
        ...

    def deregister_service(self, service_id: str, token: str) -> Done:
        """Remove a service, its checks and its sidecar."""
        ...

    def register_check(self, definition: CheckDefinition, token: str) -> Done:
        """Add or replace a check."""
        ...

    def deregister_check(self, check_id: str, token: str) -> Done:
        """Remove a check."""
        ...

    def update_ttl(
        self, check_id: str, status: str, output: str, token: str
    ) -> Done | None:
        """Take a report to a TTL check; ``None``: nothing is left to be done."""
        ...

    def service_maintenance(
        self, service_id: str, enable: bool, reason: str, token: str
    ) -> Done:
        """Begin or end a service's maintenance."""
        ...

    def node_maintenance(self, enable: bool, reason: str, token: str) -> Done:
        """Begin or end the node's maintenance."""
        ...

    def self_view(self, token: str) -> Mapping[str, Any]:
        """Return the answer of ``agent/self``."""
        ...

    def members(self, wan: bool, token: str, segment: str = "") -> list[dict[str, Any]]:
        """Return the members of the WAN or of a network segment.

        ``_all``: of the whole datacenter, or what a client knows of it. No name is
        the agent's own segment.
        """
        ...

    def metrics_view(self) -> Mapping[str, Any]:
        """Return the last complete interval."""
        ...

    def metrics_stream(self) -> Callable[[StreamSink], None]:
        """Return what streams every interval, as it ends."""
        ...

    def prometheus(self) -> str | None:
        """Return the text exposition, ``None`` when it is not enabled."""
        ...

    def host_view(self) -> Mapping[str, Any]:
        """Return facts about the machine."""
        ...

    async def leaf(
        self, service: str, datacenter: str, token: str, min_index: int, wait: int
    ) -> IssuedCert:
        """Return the certificate of a service, a later one than ``min_index``.

        After ``wait`` nanoseconds it is the same.
        """
        ...

    @property
    def has_mesh(self) -> bool:
        """Whether the mesh is on, as far as this agent can know."""
        ...

    async def authorize(self, target: str, uri: str, token: str) -> Decision:
        """Decide whether the owner of a certificate may connect to a service."""
        ...

    def version_view(self) -> Mapping[str, Any]:
        """Return the answer of ``agent/version``."""
        ...

    def monitor(self, level: str, as_json: bool) -> Callable[[StreamSink], None]:
        """Return what streams the log from ``level`` on."""
        ...

    def set_token(self, kind: str, secret: str, token: str) -> None:
        """Set one of the agent's own tokens."""
        ...

    def join(self, address: str, wan: bool, token: str) -> Done:
        """Join the pool of another agent."""
        ...

    def leave(self, token: str) -> Done:
        """Leave the pool, then stop the process."""
        ...

    def force_leave(self, node: str, prune: bool, wan: bool, token: str) -> Done:
        """Have a failed member counted as left."""
        ...

    def reload(self, token: str) -> Done:
        """Read the configuration again."""
        ...

    def fire_event(
        self, event: UserEvent, datacenter: str, token: str
    ) -> asyncio.Future[UserEvent]:
        """Send a user event; gives it with its id."""
        ...

    def events(self, name: str) -> list[UserEvent]:
        """Return the events this agent received, oldest first."""
        ...

    def on_event(self, callback: Callable[[], None]) -> Unsubscribe:
        """Call back at every event received."""
        ...


Judged = Callable[[Request, Authorizer], Answer]
"""A handler that is given the rights of the request's token, too."""


def with_authorizer(agent: AgentApi, handler: Judged) -> Handler:
    """Return what finds out those rights first."""

    def judge(request: Request) -> Answer:
        who = agent.rights(token_of(request))
        if isinstance(who, Authorizer):
            return decide(request, who)
        return then(who, lambda who: decide(request, who))

    def decide(request: Request, who: Authorizer) -> Answer:
        who.refused = None
        try:
            return handler(request, who)
        except PermissionDeniedError:
            denial_log.tell(who, f"{request.method} {request.path}")
            raise

    return judge


def allow(allowed: bool, missing: str = "") -> None:
    """Raise ``PermissionDeniedError`` unless ``allowed``, and say what is missing."""
    if not allowed:
        text = f"Permission denied: Missing {missing}" if missing else ""
        raise PermissionDeniedError(*([text] if text else []))


def allow_service(who: Authorizer, name: str) -> None:
    """Raise ``PermissionDeniedError`` unless a service may be changed."""
    allow(who.service_write(name), f"service:write on {name}")


def empty_when(done: Done | None) -> Answer:
    """Answer 200 without a body once ``done`` is; ``None`` is done."""
    return Response(200) if done is None else then(done, lambda _: Response(200))


def wait_for(
    subscribe: Callable[[Callable[[], None]], Unsubscribe],
    ready: Callable[[], bool],
    seconds: float,
) -> asyncio.Future[None]:
    """Return a future that is done when ``ready()`` after a change, or in time.

    Nothing is left subscribed when it is cancelled (the client left).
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
