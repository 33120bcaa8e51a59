"""``/v1/agent/*``: the agent about itself, and orders to it."""

from __future__ import annotations

from functools import partial

from pyconsul.acl.authorizer import Authorizer
from pyconsul.http.bodies.decoding import decode
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import bool_parameter, token_of
from pyconsul.http.routes.agent.api import AgentApi, allow, empty_when, with_authorizer
from pyconsul.http.routes.agent.schemas import TOKEN
from pyconsul.http.routing import (
    Answer,
    Request,
    Response,
    Routes,
    text_response,
)
from pyconsul.types.errors import AclDisabledError, BadRequestError
from pyconsul_client.tool.prometheus import CONTENT_TYPE

EXPOSITION = f"Content-Type: {CONTENT_TYPE}\r\n".encode()
LEVELS = ("trace", "debug", "info", "warn", "err", "error")


class _Info:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def self_(self, request: Request, who: Authorizer) -> Answer:
        """Configuration, member, coordinate, statistics."""
        allow(who.agent_read(self._agent.node_name))
        return json_response(request, self._agent.self_view(token_of(request)))

    def members(self, request: Request, who: Authorizer) -> Answer:
        """Members of a segment of the LAN, or with ``wan`` of the WAN pool."""
        wan = bool(request.query.get("wan"))
        segment = request.query.get("segment")
        if segment and wan and segment != "_all":
            raise BadRequestError("Cannot provide a segment with wan=true")
        members = self._agent.members(wan, token_of(request), segment)
        seen = [one for one in members if who.node_read(one["Name"].partition(".")[0])]
        # Without a WAN pool, as on clients, there is no list.
        return json_response(request, seen if members else None)

    def metrics(self, request: Request, who: Authorizer) -> Answer:
        """The last interval's metrics, as JSON or for Prometheus."""
        allow(who.agent_read(self._agent.node_name))
        accept = request.header(b"accept")
        if (
            request.query.get("format") == "prometheus"
            or "application/openmetrics-text" in accept
            or accept == "text/plain;version=0.4.0"
        ):
            text = self._agent.prometheus()
            if text is None:
                return text_response(
                    415,
                    "Prometheus is not enabled since its retention time "
                    "is not positive",
                )
            return Response(200, text.encode(), EXPOSITION)
        return json_response(request, self._agent.metrics_view())

    def metrics_stream(self, request: Request, who: Authorizer) -> Answer:
        """Every interval's metrics, as it ends."""
        allow(who.agent_read(self._agent.node_name))
        return Response(200, stream=self._agent.metrics_stream())

    def host(self, request: Request, who: Authorizer) -> Answer:
        """Facts about the machine."""
        allow(who.operator_read())
        return json_response(request, self._agent.host_view())

    def version(self, request: Request) -> Answer:
        """Version of the program."""
        return json_response(request, self._agent.version_view())

    def monitor(self, request: Request, who: Authorizer) -> Answer:
        """The log, as it is written."""
        allow(who.agent_read(self._agent.node_name))
        level = request.query.get("loglevel") or "info"
        if level.lower() not in LEVELS:
            raise BadRequestError(f"Bad request: Unknown log level: {level}")
        as_json = "logjson" in request.query
        return Response(200, stream=self._agent.monitor(level.upper(), as_json))

    def maintenance(self, request: Request, who: Authorizer) -> Answer:
        """Begin or end the node's maintenance."""
        allow(who.node_write(self._agent.node_name))
        enable = bool_parameter(request, "enable")
        reason = request.query.get("reason")
        return empty_when(
            self._agent.node_maintenance(enable, reason, token_of(request))
        )

    def token(self, request: Request, who: Authorizer) -> Answer:
        """Set one of the agent's own tokens."""
        if not self._agent.acl_enabled:
            raise AclDisabledError
        allow(who.agent_write(self._agent.node_name))
        secret = str(decode(request.body, TOKEN).get("Token", ""))
        self._agent.set_token(request.argument, secret, token_of(request))
        return Response(200)

    def join(self, request: Request, who: Authorizer) -> Answer:
        """Join another agent."""
        allow(who.agent_write(self._agent.node_name))
        wan = bool(request.query.get("wan"))
        return empty_when(self._agent.join(request.argument, wan, token_of(request)))

    def leave(self, request: Request, who: Authorizer) -> Answer:
        """Leave, then stop."""
        allow(who.agent_write(self._agent.node_name))
        return empty_when(self._agent.leave(token_of(request)))

    def force_leave(self, request: Request, who: Authorizer) -> Answer:
        """Have a failed member counted as left."""
        allow(who.operator_write())
        prune = "prune" in request.query
        wan = bool(request.query.get("wan"))
        return empty_when(
            self._agent.force_leave(request.argument, prune, wan, token_of(request))
        )

    def reload(self, request: Request, who: Authorizer) -> Answer:
        """Read the configuration again."""
        allow(who.agent_write(self._agent.node_name))
        return empty_when(self._agent.reload(token_of(request)))


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the routes of the agent itself."""
    handlers = _Info(agent)
    by_rights = partial(with_authorizer, agent)
    routes.add("agent/self", GET=by_rights(handlers.self_))
    routes.add("agent/members", GET=by_rights(handlers.members))
    routes.add("agent/metrics", GET=by_rights(handlers.metrics))
    routes.add("agent/metrics/stream", GET=by_rights(handlers.metrics_stream))
    routes.add("agent/host", GET=by_rights(handlers.host))
    routes.add("agent/version", GET=handlers.version)
    routes.add("agent/monitor", GET=by_rights(handlers.monitor))
    routes.add("agent/maintenance", PUT=by_rights(handlers.maintenance))
    routes.add("agent/token/", PUT=by_rights(handlers.token))
    routes.add("agent/join/", PUT=by_rights(handlers.join))
    routes.add("agent/leave", PUT=by_rights(handlers.leave))
    routes.add("agent/force-leave/", PUT=by_rights(handlers.force_leave))
    routes.add("agent/reload", PUT=by_rights(handlers.reload))
