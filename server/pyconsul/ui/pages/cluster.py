"""The servers page: Raft roles, charts, the agent's log, CA expiry and Autopilot."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from pyconsul.acl.permissions import NO_DATA, OPERATOR_READ, OPERATOR_WRITE
from pyconsul.doctor.lost_servers import dismiss
from pyconsul.types.internal import RaftConfiguration
from pyconsul.types.mesh import CARoots
from pyconsul.types.operator import (
    AutopilotConfig,
    AutopilotHealth,
    autopilot_state,
    zone_failure_tolerance,
)
from pyconsul.ui.blocked_endpoints import BlockedError
from pyconsul.ui.editors.common import attempt
from pyconsul.ui.forms import Form
from pyconsul.ui.models import charts
from pyconsul.ui.models.cluster_problems import lost_servers
from pyconsul.ui.models.period import period_of
from pyconsul.ui.page import (
    DeniedError,
    Outcome,
    Page,
    PageRequest,
    Redirect,
    TemplateResponse,
)

READ, WRITE = 'operator = "read"', 'operator = "write"'
_LOG_ENTRIES = 6
_SOON_S = 30 * 86400
_MAX_AGE_S = 5.0
"""Seconds after which the page is stale.

The page needs this limit because server promotions and the upgrade status change
without waking any blocking query.
"""


async def show(visit: PageRequest) -> Outcome:
    """Show the servers of a datacenter."""
    return await _servers_page(visit)


async def _servers_page(visit: PageRequest, message: str = "") -> Outcome:
    visit.max_age_s = _MAX_AGE_S
    raft: RaftConfiguration = await visit.read(
        "Operator.RaftGetConfiguration", rule=READ, follow=False
    )
    # Only the leader has autopilot's report, so a stale read would be empty.
    health = await visit.read_or(
        AutopilotHealth(), "Operator.ServerHealth", follow=False, allow_stale=False
    )
    # The calls above do not block, so watch the servers' health checks for updates.
    with visit.apart():
        await visit.read_or(None, "Health.ServiceNodes", service_name="consul")
    settings = await visit.read_or(
        AutopilotConfig(), "Operator.AutopilotGetConfiguration", follow=False
    )
    roots = await visit.read_or(CARoots(), "ConnectCA.Roots", follow=False)
    removed = await lost_servers(visit)
    period = period_of(visit, "1h", charts.SLOTS, visit.now_ns())
    charted, chart_problem = await charts.read_charts(visit, period)
    log = None
    if visit.datacenter == visit.options.datacenter:
        with suppress(DeniedError, BlockedError):
            log = (await visit.read_log())[: -_LOG_ENTRIES - 1 : -1]

    def make() -> Mapping[str, Any]:
        known = {server.id: server for server in health.servers}
        servers = sorted(
            raft.servers, key=lambda server: (not server.leader, server.node)
        )
        newest = max((server.last_index for server in health.servers), default=0)
        return {
            "servers": servers,
            "known": known,
            "behind": {
                server.id: newest - server.last_index for server in health.servers
            },
            "newest": newest,
            "lost": [server.name for server in health.servers if not server.healthy],
            "removed": removed,
            "tolerance": health.failure_tolerance,
            "voters": sum(server.voter for server in raft.servers),
            "versions": sorted(
                {server.version_text for server in health.servers if server.version}
            ),
            "autopilot": autopilot_state(health, ()),
            "zone_tolerance": zone_failure_tolerance,
            "settings": settings,
            "roots": sorted(roots.roots or (), key=lambda root: not root.active),
            "soon": _SOON_S,
            "day": _day,
            "period": period,
            "charted": charted,
            "metrics": charts.metrics_of(charted),
            "chart_problem": chart_problem,
            "log": log,
            "wrong": message,
        }

    return TemplateResponse("cluster.html", make, 409 if message else 200)


def _day(nanoseconds: int) -> str:
    """Format Unix nanoseconds as a UTC date."""
    return datetime.fromtimestamp(nanoseconds / 1e9, UTC).strftime("%Y-%m-%d")


async def confirm_transfer(visit: PageRequest) -> Outcome:
    """Show the confirmation page for a leadership transfer."""
    return TemplateResponse("cluster_leader.html", dict[str, Any])


async def transfer(visit: PageRequest, form: Form) -> Outcome:
    """Transfer Raft leadership to another server."""
    write = visit.write("Operator.TransferLeader", rule=WRITE)
    done = await attempt(write)
    if done.error:
        return await _servers_page(visit, done.error)
    return Redirect(visit.link("cluster"))


async def confirm_dismissal(visit: PageRequest) -> Outcome:
    """Show the confirmation page for dismissing a lost server."""
    return TemplateResponse("cluster_dismiss.html", lambda: {"name": visit.names[0]})


async def dismiss_server(visit: PageRequest, form: Form) -> Outcome:
    """Stop reporting a lost server."""
    (name,) = visit.names
    done = await attempt(
        dismiss(visit.caller, name, datacenter=visit.datacenter, token=visit.token)
    )
    if done.error:
        return await _servers_page(visit, done.error)
    return Redirect(visit.link("cluster"))


PAGES = (
    Page("cluster", show, menu="Cluster", place=70, acl=OPERATOR_READ),
    Page(
        "cluster/leader",
        confirm_transfer,
        act=transfer,
        live=False,
        acl=NO_DATA,
        write_acl=OPERATOR_WRITE,
    ),
    Page(
        "cluster/dismiss/{}",
        confirm_dismissal,
        act=dismiss_server,
        live=False,
        acl=NO_DATA,
        write_acl=OPERATOR_WRITE,
    ),
)
