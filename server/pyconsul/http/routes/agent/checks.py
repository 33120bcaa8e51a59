"""Handlers for ``/v1/agent/check*``: local health checks and TTL updates."""

from __future__ import annotations

from functools import partial

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.permissions import (
    requires,
)
from pyconsul.config.definitions import CHECK_STATES, CheckDefinition
from pyconsul.http.bodies.decoding import build, decode
from pyconsul.http.bodies.encoding import check_dict
from pyconsul.http.bodies.json_stream import object_stream
from pyconsul.http.reads import check_edition
from pyconsul.http.routes.agent.api import (
    AgentApi,
    Authorize,
    AuthorizedHandler,
    empty_response_after,
    require_write,
    with_authorizer,
)
from pyconsul.http.routes.agent.filter import filtered
from pyconsul.http.routes.agent.registration_acls import (
    check_requirements,
    once_authorized,
)
from pyconsul.http.routes.agent.schemas import CHECK, CHECK_UPDATE
from pyconsul.http.routing import HandlerResult, Request, Routes, own_token_of, token_of
from pyconsul.lib.futures import then
from pyconsul.types.errors import BadRequestError, UnknownCheckError

_READ_CHECKS = requires(
    conditional="service:read node:read",
    note="service checks are filtered by service, and node checks by node",
)
_WRITE_CHECK = requires(
    conditional="service:write node:write",
    note="`service:write` for a service check, and `node:write` for a node check",
)


class _Checks:
    def __init__(self, agent: AgentApi) -> None:
        self._agent = agent

    def _require_write(self, authz: Authorizer, check_id: str) -> None:
        """Require write permission on a check's service, or its node if it has none."""
        if self._agent.check(check_id) is None:
            raise UnknownCheckError(check_id)
        writes = self._agent.record_writes(authz)
        # Consul names the check's service even if the token cannot read it.
        require_write(writes.check(self._agent.node_name, check_id), authz)

    def listed(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Return the local checks that the token can read, keyed by check ID."""
        check_edition(request)
        visible = {
            key: check
            for key, check in self._agent.checks().items()
            if (
                authz.service_read(check.service_name)
                if check.service_name
                else authz.node_read(check.node)
            )
        }
        return then(
            filtered(request, visible, "checks"),
            lambda checks: object_stream(checks, check_dict).respond(request),
        )

    def register(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Add or replace a check."""
        check_edition(request)
        definition = build(decode(request.body, CHECK), CheckDefinition)
        if not definition.name:
            raise BadRequestError("Missing check name")
        if definition.status and definition.status not in CHECK_STATES:
            raise BadRequestError("Bad check status")

        def register(authorize: Authorize) -> HandlerResult:
            return empty_response_after(
                self._agent.register_check(definition, own_token_of(request), authorize)
            )

        needs = check_requirements(self._agent, definition)
        return once_authorized(self._agent, request, authz, needs, register)

    def deregister(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Remove a check."""
        check_edition(request)
        self._require_write(authz, request.argument)
        return empty_response_after(
            self._agent.deregister_check(request.argument, token_of(request))
        )

    def report(self, status: str) -> AuthorizedHandler:
        """Return a handler that sets a TTL check's status to ``status``.

        It serves the ``pass``, ``warn`` and ``fail`` endpoints.
        """

        def handler(request: Request, authz: Authorizer) -> HandlerResult:
            check_edition(request)
            self._require_write(authz, request.argument)
            note = request.query.get("note")
            return empty_response_after(
                self._agent.update_ttl(
                    request.argument, status, note, token_of(request)
                )
            )

        return handler

    def update(self, request: Request, authz: Authorizer) -> HandlerResult:
        """Set a TTL check's status and output from the request body."""
        body = decode(request.body, CHECK_UPDATE)
        status = str(body.get("Status", ""))
        if status not in CHECK_STATES:
            raise BadRequestError(f"Invalid check status: '{status}'")
        output = str(body.get("Output", ""))
        check_edition(request)
        self._require_write(authz, request.argument)
        return empty_response_after(
            self._agent.update_ttl(request.argument, status, output, token_of(request))
        )


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the agent's check routes."""
    handlers = _Checks(agent)
    authorized = partial(with_authorizer, agent)
    routes.add("agent/checks", GET=authorized(handlers.listed), acl=_READ_CHECKS)
    """
    GET /v1/agent/checks
    Returns the agent's checks, keyed by check ID.
    Filter: HEALTH_CHECK
    Example: /v1/agent/checks
    """
    routes.add(
        "agent/check/register", PUT=authorized(handlers.register), acl=_WRITE_CHECK
    )
    """
    PUT /v1/agent/check/register
    Adds or replaces a check on this agent. `Name` is required.
    [Health checks](how-to/use/health-checks.md) describes the fields.
    Body: CHECK
    Example: /v1/agent/check/register {"Name": "backup-job", "TTL": "24h", "Status":
        "passing"}
    """
    routes.add(
        "agent/check/deregister/", PUT=authorized(handlers.deregister), acl=_WRITE_CHECK
    )
    """
    PUT /v1/agent/check/deregister/{check_id}
    Removes a check from this agent. An unknown ID gets status 404.
    Example: /v1/agent/check/deregister/$CHECK_ID
    """
    routes.add(
        "agent/check/pass/",
        PUT=authorized(handlers.report("passing")),
        acl=_WRITE_CHECK,
    )
    """
    PUT /v1/agent/check/pass/{check_id}
    Sets a TTL check to `passing` and restarts its TTL.
    ?note: The check's new output.
    Example: /v1/agent/check/pass/$CHECK_ID
    """
    routes.add(
        "agent/check/warn/",
        PUT=authorized(handlers.report("warning")),
        acl=_WRITE_CHECK,
    )
    """
    PUT /v1/agent/check/warn/{check_id}
    Sets a TTL check to `warning` and restarts its TTL.
    ?note: The check's new output.
    Example: /v1/agent/check/warn/$CHECK_ID?note=slow
    """
    routes.add(
        "agent/check/fail/",
        PUT=authorized(handlers.report("critical")),
        acl=_WRITE_CHECK,
    )
    """
    PUT /v1/agent/check/fail/{check_id}
    Sets a TTL check to `critical` and restarts its TTL.
    ?note: The check's new output.
    Example: /v1/agent/check/fail/$CHECK_ID?note=disk+full
    """
    routes.add("agent/check/update/", PUT=authorized(handlers.update), acl=_WRITE_CHECK)
    """
    PUT /v1/agent/check/update/{check_id}
    Sets the status (`passing`, `warning` or `critical`) and output of a TTL check, and
    restarts its TTL.
    Body: CHECK_UPDATE
    Example: /v1/agent/check/update/$CHECK_ID {"Status": "passing", "Output": "12 jobs
        done"}
    """
