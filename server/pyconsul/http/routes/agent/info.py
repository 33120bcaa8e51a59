"""Handlers for ``/v1/agent/*``: agent status, metrics, logs and lifecycle."""

from __future__ import annotations

from functools import partial

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.permissions import (
    AGENT_READ,
    AGENT_WRITE,
    BY_NODE,
    NODE_WRITE,
    OPERATOR_READ,
    OPERATOR_WRITE,
    public,
)
from pyconsul.http.bodies.decoding import decode
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import bool_parameter
from pyconsul.http.routes.agent.api import (
    AgentApi,
    empty_response_after,
    require,
    require_write,
    with_authorizer,
)
from pyconsul.http.routes.agent.guarded_stream import guarded_stream
from pyconsul.http.routes.agent.members import list_members
from pyconsul.http.routes.agent.schemas import TOKEN
from pyconsul.http.routing import (
    TEXT,
    HandlerResult,
    Request,
    Response,
    Routes,
    own_token_of,
    token_of,
)
from pyconsul.lib.futures import then
from pyconsul.types.errors import AclDisabledError, BadRequestError
from pyconsul_support.runtime.prometheus import CONTENT_TYPE

EXPOSITION = f"Content-Type: {CONTENT_TYPE}\r\n".encode()
LEVELS = ("trace", "debug", "info", "warn", "err", "error")
_NO_PROMETHEUS = (
    b"X-Consul-Reason: Prometheus is not enabled since its retention time is not "
    b"positive\r\n"
)


class _Info:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def self_(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the agent's configuration, membership, coordinate and statistics."""
        require(authz.agent_read(self._agent.node_name))
        return json_response(request, self._agent.self_info(token_of(request)))

    def metrics(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the agent's metrics as JSON or in Prometheus format."""
        require(authz.agent_read(self._agent.node_name))
        accept = request.header(b"accept")
        if (
            request.query.get("format") == "prometheus"
            or "application/openmetrics-text" in accept
            or accept == "text/plain;version=0.4.0"
        ):
            text = self._agent.prometheus()
            if text is None:
                return Response(200, b"", TEXT, _NO_PROMETHEUS)
            return Response(200, text.encode(), EXPOSITION)
        return json_response(request, self._agent.metrics_summary())

    def certificates(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the expiry of the agent's certificates."""
        require(authz.agent_read(self._agent.node_name))
        return json_response(request, self._agent.certificates(authz))

    def metrics_stream(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Stream the agent's metrics at the end of each aggregation interval."""
        require(authz.agent_read(self._agent.node_name))
        return guarded_stream(request, self._agent.metrics_stream(), self._can_read)

    def host(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return information about the host."""
        require(authz.operator_read())
        return json_response(request, self._agent.host_info())

    def version(self, request: Request) -> HandlerResult:
        """Return the agent's version."""
        return json_response(request, self._agent.version_info())

    def monitor(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Stream the agent's log."""
        require(authz.agent_read(self._agent.node_name))
        level = request.query.get("loglevel") or "info"
        if level.lower() not in LEVELS:
            raise BadRequestError(f"Unknown log level: {level}")
        as_json = "logjson" in request.query
        stream = self._agent.monitor(level.upper(), as_json)
        return guarded_stream(request, stream, self._can_read)

    def _can_read(self, authz: Authorizer) -> bool:
        return authz.agent_read(self._agent.node_name)

    def maintenance(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Enable or disable maintenance mode for the node."""
        require_write(authz.node_write(self._agent.node_name), authz)
        enable = bool_parameter(request, "enable")
        reason = request.query.get("reason")
        return empty_response_after(
            self._agent.node_maintenance(enable, reason, own_token_of(request))
        )

    def token(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Set the agent ACL token of the type in the path, such as ``default``."""
        if not self._agent.acl_enabled:
            raise AclDisabledError
        require(authz.agent_write(self._agent.node_name))
        secret = str(decode(request.body, TOKEN).get("Token", ""))
        self._agent.set_token(request.argument, secret, token_of(request))
        return Response(200)

    def join(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Join the gossip pool of the agent whose address is in the path."""
        require(authz.agent_write(self._agent.node_name))
        wan = bool(request.query.get("wan"))
        return empty_response_after(
            self._agent.join(request.argument, wan, token_of(request))
        )

    def leave(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Leave the cluster gracefully and shut down."""
        require(authz.agent_write(self._agent.node_name))
        return empty_response_after(self._agent.leave(token_of(request)))

    def force_leave(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Force a failed member into the "left" state."""
        require(authz.operator_write())
        prune, wan = "prune" in request.query, "wan" in request.query
        return empty_response_after(
            self._agent.force_leave(request.argument, prune, wan, token_of(request))
        )

    def reload(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Reload the agent's configuration."""
        require(authz.agent_write(self._agent.node_name))
        return empty_response_after(self._agent.reload(token_of(request)))

    def restart(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Begin to replace the agent with the installed program."""
        require(authz.agent_write(self._agent.node_name))
        return then(self._agent.restart(), partial(json_response, request))

    def restart_status(self, request: Request, authz: Authorizer) -> Response:
        """Return the status of the latest restart."""
        require(authz.agent_read(self._agent.node_name))
        return json_response(request, self._agent.restart_status())


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the routes for agent status and control."""
    handlers = _Info(agent)
    authorized = partial(with_authorizer, agent)
    routes.add("agent/self", GET=authorized(handlers.self_), acl=AGENT_READ)
    """
    GET /v1/agent/self
    Returns the agent's configuration, gossip membership, network coordinate and
    statistics.
    Example: /v1/agent/self
    """
    routes.add(
        "agent/members", GET=authorized(partial(list_members, agent)), acl=BY_NODE
    )
    """
    GET /v1/agent/members
    Lists the members of the LAN gossip pool, as this agent sees them.
    ?wan: With any non-empty value, lists the WAN pool instead.
    ?segment: Lists this network segment, or all segments with `_all`.
    Filter: MEMBER
    Example: /v1/agent/members
    """
    routes.add("agent/metrics", GET=authorized(handlers.metrics), acl=AGENT_READ)
    """
    GET /v1/agent/metrics
    Returns the agent's [metrics](reference/metrics.md) as JSON.
    ?format: `prometheus` returns the Prometheus text format. It requires
        `telemetry.prometheus_retention_time`.
    Example: /v1/agent/metrics
    """
    routes.add(
        "agent/metrics/certificates",
        GET=authorized(handlers.certificates),
        acl=AGENT_READ,
    )
    """
    GET /v1/agent/metrics/certificates
    Lists the expiry and `severity` of the agent's TLS certificates, of the leaf
    certificates of readable services and, on the leader, of the mesh CA. A
    certificate that is renewed automatically is `ok` until its renewal is overdue.
    Example: /v1/agent/metrics/certificates
    """
    routes.add(
        "agent/metrics/stream", GET=authorized(handlers.metrics_stream), acl=AGENT_READ
    )
    """
    GET /v1/agent/metrics/stream
    Streams the metrics, with one JSON object at the end of each aggregation interval.
    Example: /v1/agent/metrics/stream
    """
    routes.add("agent/host", GET=authorized(handlers.host), acl=OPERATOR_READ)
    """
    GET /v1/agent/host
    Returns information about the host, such as its CPUs, memory and disk.
    Example: /v1/agent/host
    """
    routes.add("agent/version", GET=handlers.version, acl=public("as in Consul"))
    """
    GET /v1/agent/version
    Returns the agent's version.
    Example: /v1/agent/version
    """
    routes.add("agent/monitor", GET=authorized(handlers.monitor), acl=AGENT_READ)
    """
    GET /v1/agent/monitor
    Streams the agent's log until the client disconnects.
    ?loglevel: `trace`, `debug`, `info` (the default), `warn` or `error`.
    ?logjson: Writes each line as a JSON object.
    Example: /v1/agent/monitor?loglevel=debug
    """
    routes.add(
        "agent/maintenance", PUT=authorized(handlers.maintenance), acl=NODE_WRITE
    )
    """
    PUT /v1/agent/maintenance
    Turns maintenance mode on or off for the node. Its services are then omitted from
    DNS and from `?passing` results.
    ?enable: Required. `true` or `false`.
    ?reason: The reason, which is stored in the maintenance check.
    Example: /v1/agent/maintenance?enable=false
    """
    routes.add("agent/token/", PUT=authorized(handlers.token), acl=AGENT_WRITE)
    """
    PUT /v1/agent/token/{type}
    Sets one of the agent's own ACL tokens. The type is `default`, `agent`,
    `agent_recovery`, `replication`, `dns` or `config_file_service_registration`. The
    token survives a restart only with `acl.enable_token_persistence`.
    Body: TOKEN
    Example: /v1/agent/token/replication {"Token": "$SECRET_ID"}
    """
    routes.add("agent/join/", PUT=authorized(handlers.join), acl=AGENT_WRITE)
    """
    PUT /v1/agent/join/{address}
    Joins the gossip pool of the agent at this address.
    ?wan: With any non-empty value, joins the WAN pool.
    Example: /v1/agent/join/$GOSSIP_ADDRESS
    """
    routes.add("agent/leave", PUT=authorized(handlers.leave), acl=AGENT_WRITE)
    """
    PUT /v1/agent/leave
    Leaves the cluster gracefully and stops the agent.
    Example: /v1/agent/leave
    """
    routes.add(
        "agent/force-leave/", PUT=authorized(handlers.force_leave), acl=OPERATOR_WRITE
    )
    """
    PUT /v1/agent/force-leave/{node}
    Changes a failed member's status to `left`, so that agents stop trying to reach it.
    ?prune: Also removes the member from the member list.
    ?wan: Applies only to the WAN pool.
    Example: /v1/agent/force-leave/$FAILED_NODE?prune
    """
    routes.add(
        "agent/restart",
        GET=authorized(handlers.restart_status),
        PUT=authorized(handlers.restart),
        acl=AGENT_READ,
        write_acl=AGENT_WRITE,
    )
    """
    GET /v1/agent/restart
    Returns the latest restart in place. Its `Status` is `none`, `running`, `complete`
    or `failed`, and `Error` has the reason for a failure.
    Example: /v1/agent/restart

    PUT /v1/agent/restart
    Replaces a client agent with the installed program and the current configuration,
    and keeps its ports open. The response is sent when the new program is ready to take
    over. Read the status until it has the same `ID` and is no longer `running`.
    Example: /v1/agent/restart
    Status: 400
    """
    routes.add("agent/reload", PUT=authorized(handlers.reload), acl=AGENT_WRITE)
    """
    PUT /v1/agent/reload
    Reloads the agent's [configuration](reference/configuration.md).
    Example: /v1/agent/reload
    """
