"""Handlers for ``/v1/agent/service*`` and ``/v1/agent/health/service/*``."""

from __future__ import annotations

import random
from asyncio import Future
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.permissions import (
    BY_SERVICE,
    SERVICE_READ,
    SERVICE_WRITE,
)
from pyconsul.config.definitions import ServiceDefinition
from pyconsul.http.bodies.decoding import build, decode
from pyconsul.http.bodies.encoding import (
    addresses_dict,
    json_response,
    newer_dict,
    proxy_dict,
    sorted_map,
    weights_dict,
)
from pyconsul.http.bodies.json_stream import object_stream
from pyconsul.http.reads import (
    bool_parameter,
    check_edition,
    required_argument,
    switch_parameter,
    wait_options,
)
from pyconsul.http.routes.agent.api import (
    AgentApi,
    Authorize,
    empty_response_after,
    require,
    require_write,
    wait_for,
    with_authorizer,
)
from pyconsul.http.routes.agent.content_hash import content_hash
from pyconsul.http.routes.agent.filter import filtered
from pyconsul.http.routes.agent.registration_acls import (
    once_authorized,
    service_requirements,
)
from pyconsul.http.routes.agent.schemas import SERVICE
from pyconsul.http.routing import (
    PLAIN,
    HandlerResult,
    Request,
    Response,
    Routes,
    header_line,
    own_token_of,
    text_response,
    token_of,
)
from pyconsul.lib.futures import then
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import (
    ConsulError,
    NotFoundError,
    UnknownServiceError,
)
from pyconsul.types.records import HealthCheck, NodeService

DEFAULT_WAIT_S = 300.0
MAX_WAIT_S = 600.0
MAINTENANCE_IDS = ("_node_maintenance", "_service_maintenance:")
_CODES = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}
_WORST = ("passing", "warning", "critical", "maintenance")


def agent_service_dict(
    service: NodeService, datacenter: str, content_hash: str = ""
) -> dict[str, Any]:
    """Return a service as the agent endpoints represent it."""
    fields: dict[str, Any] = {}
    if service.kind:
        fields["Kind"] = service.kind
    fields["ID"] = service.id
    fields["Service"] = service.service
    fields["Tags"] = service.tags or []
    fields["Meta"] = sorted_map(service.meta) or {}
    fields["Port"] = service.port
    fields["Address"] = service.address
    if service.socket_path:
        fields["SocketPath"] = service.socket_path
    if service.tagged_addresses:
        fields["TaggedAddresses"] = addresses_dict(service.tagged_addresses)
    fields["Weights"] = weights_dict(service.weights)
    fields["EnableTagOverride"] = service.enable_tag_override
    if content_hash:
        fields["ContentHash"] = content_hash
    if service.proxy is not None:
        proxy = proxy_dict(service.proxy)
        if not proxy.get("Mode"):
            proxy.pop("Mode", None)
        fields["Proxy"] = proxy
    if service.connect and service.connect.get("Native"):
        fields["Connect"] = {"Native": True}
    fields["Datacenter"] = datacenter
    return fields | newer_dict(service)


def agent_check_dict(check: HealthCheck) -> dict[str, Any]:
    """Return a check as the ``agent/health`` endpoints represent it."""
    return {
        "Node": check.node,
        "CheckID": check.check_id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": check.service_tags,
        "Type": "",
        "ExposedPort": 0,
        "Definition": {
            "Interval": "0s",
            "Timeout": "0s",
            "DeregisterCriticalServiceAfter": "0s",
            "HTTP": "",
            "Header": None,
            "Method": "",
            "Body": "",
            "TLSServerName": "",
            "TLSSkipVerify": False,
            "TCP": "",
            "TCPUseTLS": False,
            "UDP": "",
            "GRPC": "",
            "OSService": "",
            "GRPCUseTLS": False,
        },
        "CreateIndex": 0,
        "ModifyIndex": 0,
    }


def aggregated(checks: Iterable[HealthCheck]) -> str:
    """Return the worst status among the checks. Maintenance is worse than critical."""
    worst = 0
    for check in checks:
        if check.check_id.startswith(MAINTENANCE_IDS):
            return "maintenance"
        if check.status in _WORST:
            worst = max(worst, _WORST.index(check.status))
    return _WORST[worst]


def wants_text(request: Request) -> bool:
    """Return whether the client requested a plain-text status instead of JSON."""
    accept = request.header(b"accept")
    return accept.startswith("text/plain") or request.query.get("format") == "text"


class _Services:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def listed(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the local services that the token can read, keyed by service ID."""
        check_edition(request)
        dc = self._agent.datacenter
        visible = {
            key: service
            for key, service in self._agent.services().items()
            if authz.service_read(service.service)
        }

        def respond(services: Mapping[str, NodeService]) -> HandlerResult:
            listing = object_stream(
                services, lambda service: agent_service_dict(service, dc)
            )
            return listing.respond(request)

        return then(filtered(request, visible, "services"), respond)

    def read(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return a local service; with ``?hash``, block until its hash changes."""
        seconds = _wait_seconds(request)
        check_edition(request)
        name = request.argument
        wanted = request.query.get("hash")
        service = self._agent.service(name)
        require(service is None or authz.service_read(service.service))
        if service is None:
            return self._service_response(request, authz)

        def changed() -> bool:
            now = self._agent.service(name)
            return (
                now is None or content_hash(self._agent.configured_now(now)) != wanted
            )

        def answer(_: object) -> HandlerResult:
            if not wanted or changed():
                return self._service_response(request, authz)
            waiting = wait_for(self._agent.on_service_change, changed, seconds)
            # The token can be deleted, changed or expire during the wait.
            respond = with_authorizer(self._agent, self._service_response)
            return then(waiting, lambda _: respond(request))

        return then(self._agent.configured(service), answer)

    def _service_response(self, request: Request, authz: Authorizer) -> Response:
        service = self._agent.service(request.argument)
        if service is None:
            raise NotFoundError(f"unknown service ID: {request.argument}")
        require(authz.service_read(service.service))
        service = self._agent.configured_now(service)
        known = content_hash(service)
        fields = agent_service_dict(service, self._agent.datacenter, known)
        header = f"X-Consul-Contenthash: {known}\r\n".encode()
        return json_response(request, fields, header)

    def proxy_status(self, request: Request, authz: Authorizer) -> Response:
        """Return the data of a local proxy that the agent cannot update."""
        check_edition(request)
        service = self._agent.service(request.argument)
        if service is None or not service.kind:
            raise NotFoundError(f"unknown proxy ID: {request.argument}")
        require(authz.service_read(service.service))
        # An error can name upstreams, which only the proxy's own token can list.
        owner = service.proxy_config.destination_service_name or service.service
        stale = [
            {"Data": name, "Error": error if authz.service_write(owner) else ""}
            for name, error in self._agent.stale_proxy_data(service.id).items()
        ]
        return json_response(request, {"Stale": stale})

    def register(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Add or replace a service."""
        check_edition(request)
        definition = build(decode(request.body, SERVICE), ServiceDefinition)
        query = request.query
        name = "replace-existing-checks"
        replace = name in query and query.get(name) in ("", "true")

        def register(authorize: Authorize) -> HandlerResult:
            token = own_token_of(request)
            return empty_response_after(
                self._agent.register_service(
                    definition, token, replace_checks=replace, authorize=authorize
                )
            )

        needs = service_requirements(self._agent, definition, authz)
        return once_authorized(self._agent, request, authz, needs, register)

    def _require_write(self, service_id: str, authz: Authorizer) -> None:
        if self._agent.service(service_id) is None:
            raise UnknownServiceError(service_id)
        writes = self._agent.record_writes(authz)
        allowed = writes.service(self._agent.node_name, service_id)
        require_write(allowed, authz, requested=(service_id,))

    def deregister(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Remove a service."""
        check_edition(request)
        self._require_write(request.argument, authz)
        return empty_response_after(
            self._agent.deregister_service(request.argument, token_of(request))
        )

    def maintenance(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Enable or disable maintenance mode for a service."""
        service_id = required_argument(request, "Missing service ID")
        enable = bool_parameter(request, "enable")
        check_edition(request)
        authorize = partial(self._require_write, service_id, authz)
        authorize()
        reason = request.query.get("reason")
        return empty_response_after(
            self._agent.service_maintenance(
                service_id, enable, reason, own_token_of(request), authorize
            )
        )

    def health_by_id(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the aggregated health of a local service instance."""
        name = request.argument
        if not name:
            raise ConsulError("Missing serviceID")
        check_edition(request)
        service = self._agent.service(name)
        if service is None:
            reason = f"ServiceId {name} not found"
            if wants_text(request):
                # Observed: Consul returns JSON here even if text was requested.
                line = header_line("X-Consul-Reason", reason)
                return json_response(request, reason, line, 404)
            empty = {
                "AggregatedStatus": "critical",
                "Service": None,
                "Checks": None,
            }
            return _health_response(request, 404, reason, empty)
        require(authz.service_read(service.service))

        def respond(drains: Mapping[str, HealthCheck]) -> Response:
            health = self._health(service, drains)
            status: str = health["AggregatedStatus"]
            return _health_response(request, _CODES[status], status, health)

        return then(self._drains(request), respond)

    def health_by_name(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the health of each local instance of the named service.

        The least healthy instance determines the HTTP status code.
        """
        name = request.argument
        if not name:
            raise ConsulError("Missing service Name")
        check_edition(request)
        require(authz.service_read(name))
        return then(self._drains(request), partial(self._health_of_all, request))

    def _health_of_all(
        self, request: Request, drains: Mapping[str, HealthCheck]
    ) -> Response:
        name = request.argument
        instances = [
            self._health(service, drains)
            for _, service in sorted(self._agent.services().items())
            if service.service == name
        ]
        if not instances:
            return _health_response(request, 404, f"ServiceName {name} Not Found", [])
        worst = max(
            (health["AggregatedStatus"] for health in instances), key=_WORST.index
        )
        return _health_response(request, _CODES[worst], worst, instances)

    def _drains(
        self, request: Request
    ) -> Mapping[str, HealthCheck] | Future[Mapping[str, HealthCheck]]:
        # Deployment scripts wait on these routes while they are drained.
        return self._agent.drains() if switch_parameter(request, "drains") else {}

    def _health(
        self, service: NodeService, drains: Mapping[str, HealthCheck]
    ) -> dict[str, Any]:
        checks = self._agent.checks_of("") + self._agent.checks_of(service.id)
        for drain in filter(None, map(drains.get, ("", service.id.lower()))):
            if all(check.check_id != drain.check_id for check in checks):
                checks.append(drain)
        checks.sort(key=lambda check: check.check_id)
        return {
            "AggregatedStatus": aggregated(checks),
            "Service": agent_service_dict(service, self._agent.datacenter),
            "Checks": [agent_check_dict(check) for check in checks],
        }


def _health_response(
    request: Request, code: int, reason: str, body: Mapping[str, Any] | list[Any]
) -> Response:
    line = header_line("X-Consul-Reason", reason)
    if wants_text(request):
        answer = text_response(code, reason)
        answer.content_type = PLAIN
        answer.headers = line
        return answer
    return json_response(request, body, line, code)


def _wait_seconds(request: Request) -> float:
    """Return how many seconds a blocking query may wait, from ``?wait`` plus random
    jitter.

    Raise ``BadRequestError`` if ``?wait`` or ``?index`` is invalid.
    """
    given: int = wait_options(request).get("max_query_time", 0)
    seconds = min(given / SECOND or DEFAULT_WAIT_S, MAX_WAIT_S)
    return seconds + random.random() * seconds / 16


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the agent's service routes."""
    handlers = _Services(agent)
    authorized = partial(with_authorizer, agent)
    routes.add("agent/services", GET=authorized(handlers.listed), acl=BY_SERVICE)
    """
    GET /v1/agent/services
    Returns the agent's services, keyed by service ID.
    Filter: NODE_SERVICE
    Example: /v1/agent/services
    """
    routes.add("agent/service/", GET=authorized(handlers.read), acl=SERVICE_READ)
    """
    GET /v1/agent/service/{service_id}
    Returns a local service. A proxy's configuration includes the central defaults. For
    a blocking query, pass `hash` instead of `index`.
    ?hash: Waits until the `X-Consul-ContentHash` response header would differ from this
        value.
    ?wait: The longest time to wait, such as `30s`.
    Example: /v1/agent/service/$SERVICE_ID
    """
    routes.add(
        "agent/proxy-status/", GET=authorized(handlers.proxy_status), acl=SERVICE_READ
    )
    """
    GET /v1/agent/proxy-status/{service_id}
    Lists in `Stale` each type of a local proxy's data that the agent cannot update,
    such as its intentions. `Error` is empty without `service:write` on the proxied
    service.
    Example: /v1/agent/proxy-status/$PROXY_ID
    """
    routes.add(
        "agent/service/register", PUT=authorized(handlers.register), acl=SERVICE_WRITE
    )
    """
    PUT /v1/agent/service/register
    Adds or replaces a service on this agent. `Name` is required.
    [Services](how-to/use/services.md#service-definition-fields) describes the fields.
    ?replace-existing-checks: Removes the service's checks that the body does not
        contain.
    Body: SERVICE
    Example: /v1/agent/service/register {"Name": "web", "Port": 8080, "Tags": ["v1"],
        "Check": {"TTL": "30s"}}
    """
    routes.add(
        "agent/service/deregister/",
        PUT=authorized(handlers.deregister),
        acl=SERVICE_WRITE,
    )
    """
    PUT /v1/agent/service/deregister/{service_id}
    Removes a service from this agent, with its checks and its `SidecarService`. An
    unknown ID gets status 404.
    Example: /v1/agent/service/deregister/$SERVICE_ID
    """
    routes.add(
        "agent/service/maintenance/",
        PUT=authorized(handlers.maintenance),
        acl=SERVICE_WRITE,
    )
    """
    PUT /v1/agent/service/maintenance/{service_id}
    Turns maintenance mode on or off for a service instance.
    ?enable: Required. `true` or `false`.
    ?reason: The reason, which is stored in the maintenance check.
    Example: /v1/agent/service/maintenance/$SERVICE_ID?enable=true&reason=upgrade
    """
    routes.add(
        "agent/health/service/id/",
        GET=authorized(handlers.health_by_id),
        acl=SERVICE_READ,
    )
    """
    GET /v1/agent/health/service/id/{service_id}
    Returns the aggregated health of a local service instance. The status is 200 for
    passing, 429 for warning, 503 for critical or maintenance, and 404 for an unknown
    service.
    ?drains: Also reports a drain by an override as maintenance.
    ?format: `text` returns only the health status.
    Example: /v1/agent/health/service/id/$SERVICE_ID?format=text
    """
    routes.add(
        "agent/health/service/name/",
        GET=authorized(handlers.health_by_name),
        acl=SERVICE_READ,
    )
    """
    GET /v1/agent/health/service/name/{service}
    Returns the health of each local instance of a service. The HTTP status reflects the
    least healthy instance: 200 for passing, 429 for warning, and 503 for critical or
    maintenance.
    ?drains: Also reports a drain by an override as maintenance.
    ?format: `text` returns only the health status.
    Example: /v1/agent/health/service/name/$SERVICE_NAME
    """
