"""Handlers for ``/v1/event/*``: firing user events and listing received events."""

from __future__ import annotations

from typing import Any

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.permissions import (
    filtered_by,
)
from pyconsul.calls.cache import Version
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import required_argument, wait_options
from pyconsul.http.routes.agent.api import AgentApi, wait_for, with_authorizer
from pyconsul.http.routing import HandlerResult, Request, Response, Routes, token_of
from pyconsul.lib.futures import succeed, then
from pyconsul.types.durations import SECOND
from pyconsul.types.records import UserEvent

DEFAULT_WAIT_S = 600.0
MAX_PAYLOAD = 1 << 20
EMPTY_INDEX = 1


def event_dict(event: UserEvent) -> dict[str, Any]:
    """Return a user event's API representation; an empty payload is null."""
    return msgspec.to_builtins(event) | {"Payload": event.payload or None}


def list_index(events: list[UserEvent]) -> int:
    """Return the ``X-Consul-Index`` of an event list.

    The index is the XOR of the two 64-bit halves of the last event's UUID.
    """
    if not events:
        return EMPTY_INDEX
    digits = events[-1].id.replace("-", "")
    return int(digits[:16], 16) ^ int(digits[16:], 16)


class _Events:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def fire(self, request: Request) -> HandlerResult:
        """Fire a user event. The response does not include its Lamport time."""
        query = request.query
        event = UserEvent(
            name=required_argument(request, "Missing name"),
            payload=request.body,
            node_filter=query.get("node"),
            service_filter=query.get("service"),
            tag_filter=query.get("tag"),
        )
        fired = self._agent.fire_event(event, query.get("dc"), token_of(request))
        return then(fired, lambda sent: json_response(request, event_dict(sent)))

    def listed(self, request: Request, authz: Authorizer) -> HandlerResult:
        """List received events, blocking while the list's index equals ``?index``."""
        options = wait_options(request)
        index: int = options.get("min_query_index", 0)

        def changed() -> bool:
            return list_index(self._readable(request, authz)) != index

        if not index or changed():
            return self._list_response(request, authz)
        wait: int = options.get("max_query_time", 0)
        seconds = min(wait / SECOND, DEFAULT_WAIT_S) if wait else DEFAULT_WAIT_S
        waiting = wait_for(self._agent.on_event, changed, seconds)
        # A change of the token ends the wait, which would otherwise miss events that
        # have become readable. Until a client agent has joined, a token can read none.
        cells = request.app.resolver.cells(token_of(request))
        token = Version(cells, lambda: succeed(waiting, None))
        waiting.add_done_callback(lambda _: token.release())
        respond = with_authorizer(self._agent, self._list_response)
        return then(waiting, lambda _: respond(request))

    def _readable(self, request: Request, authz: Authorizer) -> list[UserEvent]:
        query = request.query
        events = self._agent.events(query.get("name"), with_missed="missed" in query)
        return [event for event in events if authz.event_read(event.name)]

    def _list_response(self, request: Request, authz: Authorizer) -> Response:
        events = self._readable(request, authz)
        line = b"X-Consul-Index: %d\r\n" % list_index(events)
        return json_response(request, [event_dict(event) for event in events], line)


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the user event routes."""
    handlers = _Events(agent)
    routes.add(
        "event/fire/",
        body_limit=MAX_PAYLOAD,
        PUT=handlers.fire,
        acl=rpc_acl("Internal.EventFire"),
    )
    """
    PUT /v1/event/fire/{name}
    Broadcasts a user event and returns it. The body is the event's payload.
    ?node: A regular expression that selects the receiving nodes by name.
    ?service: A regular expression that selects the nodes that run a matching service.
    ?tag: With `service`, a regular expression that one of the service's tags must
        match.
    Shared: dc
    Example: /v1/event/fire/deploy?service=orders v1.4.2
    """
    routes.add(
        "event/list",
        GET=with_authorizer(agent, handlers.listed),
        acl=filtered_by("event:read"),
    )
    """
    GET /v1/event/list
    Lists the most recent events that this agent received. The `X-Consul-Index` header
    is a hash, so a higher value does not mean newer data. Compare it only for equality.
    ?name: Selects the events that have this name.
    ?missed: Also lists the events that were fired between this agent's graceful leave
        and its return. Consul ignores this parameter.
    Shared: blocking
    Example: /v1/event/list
    """
