"""Handler for ``/v1/operator/diagnostics``, which ``pyconsul doctor`` reads."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.permissions import requires
from pyconsul.acl.rules import Level
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.routes.agent.api import AgentApi, require, with_authorizer
from pyconsul.http.routing import HandlerResult, Request, Response, Routes, token_of
from pyconsul.lib.futures import then
from pyconsul.serf.diagnostics import AgentReport, FailingOperation, Failure
from pyconsul.types.errors import BadRequestError

_PERMISSION = requires(
    "operator:read",
    filters="agent:read",
    note="`Entries` and `Digest` need read access to the node and all services",
)
_FILTERS = tuple(
    (f"{resource}_prefix:read?", "") for resource in ("agent", "node", "service")
)


def visible_reports(
    reports: Mapping[str, AgentReport], authz: Authorizer
) -> dict[str, AgentReport]:
    """Filter the agents' diagnostic reports by the token's ACL permissions.

    An agent's report is included only if the token has ``agent:read`` for it. A
    report's lists of members keep only the members that the token can read. Its hashes
    and IDs of services and checks are removed unless the token can read the node and
    all services.
    """
    # Fingerprints would let a caller confirm guesses of IDs that it cannot read.
    sees_ids = authz.decide_prefix("service", "").level >= Level.READ

    def readable(names: Iterable[str]) -> list[str]:
        return [
            name for name in names if authz.agent_read(name) or authz.node_read(name)
        ]

    visible: dict[str, AgentReport] = {}
    for node, report in reports.items():
        if authz.agent_read(node):
            visible[node] = replace(
                report if sees_ids and authz.node_read(node) else _without_ids(report),
                suspected=readable(report.suspected),
                tcp_only=tuple(readable(report.tcp_only)),
                paths=tuple(path for path in report.paths if readable([path.node])),
                server_errors=_visible_operations(report.server_errors, authz),
                operations=_visible_operations(report.operations, authz),
            )
    return visible


def _visible_operations(
    operations: Iterable[FailingOperation], authz: Authorizer
) -> tuple[FailingOperation, ...]:
    """Remove the subjects and errors that can name something unreadable."""
    visible: dict[object, FailingOperation] = {}
    for at, each in enumerate(operations):
        if all(_reads_all(authz, resource) for resource in each.reveals.split()):
            visible[at] = each
        else:  # One row for each name, so that the subjects cannot be counted.
            hidden = replace(each, subject="", error="", is_redacted=True)
            visible.setdefault(each.name, hidden)
    return tuple(visible.values())


def _reads_all(authz: Authorizer, resource: str) -> bool:
    if resource in ("node", "service", "key"):
        return authz.decide_prefix(resource, "").level >= Level.READ
    if resource == "peering":
        return authz.peering_read()
    return resource == "acl" and authz.acl_read()


def _without_ids(report: AgentReport) -> AgentReport:
    failures = (
        Failure(failure.test, failure.cause)
        if failure.test == "registration"
        else failure
        for failure in report.failures
    )
    return replace(report, entries=None, digest=None, failures=tuple(failures))


def add_routes(routes: Routes, agent: AgentApi) -> None:
    """Add the diagnostics route."""

    def diagnostics(request: Request, authz: Authorizer) -> HandlerResult:
        """Return a diagnostic report from each agent in the datacenter."""
        require(authz.operator_read())
        if request.query.get("dc") not in ("", agent.datacenter):
            raise BadRequestError("dc: send the request to an agent in that datacenter")
        if (recorder := request.app.recorder) is not None:
            # The reports are filtered later, when advice no longer traces the checks.
            recorder.record(token_of(request), _FILTERS, authz)

        def respond(reports: Mapping[str, AgentReport]) -> Response:
            visible = visible_reports(reports, authz)
            return json_response(request, msgspec.to_builtins(visible))

        return then(asyncio.ensure_future(agent.diagnostics()), respond)

    routes.add(
        "operator/diagnostics", GET=with_authorizer(agent, diagnostics), acl=_PERMISSION
    )
    """
    GET /v1/operator/diagnostics
    Returns a report from each agent in the datacenter, keyed by node name. A report has
    the agent's security settings, certificate expiry, failed self-tests, failing
    operations, failed connections and gossip probes, recent elections and server
    errors, clock offset and the limits that are closest to being reached.
    [`pyconsul doctor`](how-to/operate/doctor.md) reads these reports. Consul lacks this
    endpoint. The request is not forwarded to other datacenters, so `dc` must be this
    agent's datacenter.
    Shared: dc
    Example: /v1/operator/diagnostics
    """
