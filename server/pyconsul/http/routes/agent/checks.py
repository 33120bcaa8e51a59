"""``/v1/agent/check*``: local checks and reports to them."""

from __future__ import annotations

from functools import partial

from pyconsul.acl.authorizer import Authorizer
from pyconsul.config.definitions import CHECK_STATES, CheckDefinition
from pyconsul.http.bodies.decoding import build, decode
from pyconsul.http.bodies.encoding import check_view
from pyconsul.http.bodies.json_stream import map_listing
from pyconsul.http.reads import check_edition, token_of
from pyconsul.http.routes.agent.api import (
    AgentApi,
    Judged,
    allow,
    allow_service,
    empty_when,
    with_authorizer,
)
from pyconsul.http.routes.agent.filter import filtered
from pyconsul.http.routes.agent.schemas import CHECK, CHECK_UPDATE
from pyconsul.http.routing import Answer, Request, Routes
from pyconsul.types.errors import BadRequestError, ConsulError


class _Checks:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def _may_change(self, who: Authorizer, check_id: str) -> None:
        """Refuse who may not change a check's service, or else the node."""
        check = self._agent.check(check_id)
        if check is not None and check.service_name:
            allow_service(who, check.service_name)
        elif check is not None:
            node = self._agent.node_name
            allow(who.node_write(node), f"node:write on {node}")
        elif self._agent.acl_enabled:
            raise ConsulError(f'Unknown check "{check_id}"')

    def listed(self, request: Request, who: Authorizer) -> Answer:
        """All local checks by id."""
        check_edition(request)
        seen = {
            key: check
            for key, check in self._agent.checks().items()
            if (
                who.service_read(check.service_name)
                if check.service_name
                else who.node_read(check.node)
            )
        }
        found = filtered(request, seen, "checks")
        return map_listing(found, check_view).answer(request)

    def register(self, request: Request, who: Authorizer) -> Answer:
        """Add or replace a check."""
        check_edition(request)
        definition = build(decode(request.body, CHECK), CheckDefinition)
        if not definition.name:
            raise BadRequestError("Missing check name")
        if definition.status and definition.status not in CHECK_STATES:
            raise BadRequestError("Bad check status")
        self._may_register(definition, who)
        return empty_when(self._agent.register_check(definition, token_of(request)))

    def _may_register(self, definition: CheckDefinition, who: Authorizer) -> None:
        service = self._agent.service(definition.service_id)
        if service is not None:
            allow_service(who, service.service)
        else:
            node = self._agent.node_name
            allow(who.node_write(node), f"node:write on {node}")
        known = definition.key or definition.name
        if self._agent.check(known) is not None:
            self._may_change(who, known)

    def deregister(self, request: Request, who: Authorizer) -> Answer:
        """Remove a check."""
        check_edition(request)
        if not request.argument:
            raise ConsulError("CheckID missing")
        self._may_change(who, request.argument)
        return empty_when(
            self._agent.deregister_check(request.argument, token_of(request))
        )

    def report(self, status: str) -> Judged:
        """Return the handler of ``pass``, ``warn`` or ``fail``."""

        def handler(request: Request, who: Authorizer) -> Answer:
            check_edition(request)
            self._may_change(who, request.argument)
            note = request.query.get("note")
            return empty_when(
                self._agent.update_ttl(
                    request.argument, status, note, token_of(request)
                )
            )

        return handler

    def update(self, request: Request, who: Authorizer) -> Answer:
        """Take status and output from the body."""
        body = decode(request.body, CHECK_UPDATE)
        status = str(body.get("Status", ""))
        if status not in CHECK_STATES:
            raise BadRequestError(f"Invalid check status: '{status}'")
        output = str(body.get("Output", ""))
        check_edition(request)
        self._may_change(who, request.argument)
        return empty_when(
            self._agent.update_ttl(request.argument, status, output, token_of(request))
        )


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the routes of checks."""
    handlers = _Checks(agent)
    by_rights = partial(with_authorizer, agent)
    routes.add("agent/checks", GET=by_rights(handlers.listed))
    routes.add("agent/check/register", PUT=by_rights(handlers.register))
    routes.add("agent/check/deregister/", PUT=by_rights(handlers.deregister))
    routes.add("agent/check/pass/", PUT=by_rights(handlers.report("passing")))
    routes.add("agent/check/warn/", PUT=by_rights(handlers.report("warning")))
    routes.add("agent/check/fail/", PUT=by_rights(handlers.report("critical")))
    routes.add("agent/check/update/", PUT=by_rights(handlers.update))
