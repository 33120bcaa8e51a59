"""Autopilot's state on the web UI's cluster page."""

from __future__ import annotations

import polling
import pytest
from http_fakes import FakeCaller, make_http_app, opened

from pyconsul.http.routing import Response
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.internal import RaftConfiguration
from pyconsul.types.messages import Reply
from pyconsul.types.operator import AutopilotHealth, AutopilotStep, UpgradeProgress
from pyconsul.ui.pages import cluster
from pyconsul.ui.routes import add_routes


async def cluster_page(app):
    response = app.handle(opened(app, "GET /ui/dc1/cluster", b"", {}))
    return (response if isinstance(response, Response) else await response).body


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_cluster_page_follows_an_upgrade(monkeypatch) -> None:
    caller = FakeCaller()

    def upgrade(status: str) -> AutopilotHealth:
        return AutopilotHealth(
            upgrade=UpgradeProgress(status=status, target_version="2.0"),
            planned_changes=[AutopilotStep(action="promote", name="<s4>")],
        )

    monkeypatch.setattr(cluster, "_MAX_AGE_S", 0.01)
    caller.answers |= {
        "Operator.RaftGetConfiguration": Reply(RaftConfiguration()),
        "Operator.ServerHealth": Reply(upgrade("promoting")),
        "Operator.ServerCharts": PermissionDeniedError(),
        "Health.ServiceNodes": Reply([], 7, (caller.cell,)),
        "Operator.AutopilotGetConfiguration": PermissionDeniedError(),
        "KVS.Get": Reply(None, 7, (caller.cell,)),
        "ConnectCA.Roots": PermissionDeniedError(),
    }
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")
    page = await cluster_page(app)
    assert b"Upgrade to 2.0" in page
    assert b"Promote <b>&lt;s4&gt;</b>" in page
    assert not dict(caller.calls)["Operator.ServerHealth"].allow_stale
    # No watched data changes, so only the page's maximum age can refresh it.
    caller.answers["Operator.ServerHealth"] = Reply(upgrade("await-server-removal"))

    async def is_refreshed():
        return b"await-server-removal" in await cluster_page(app)

    await polling.until_async(is_refreshed, 30, pause=0.01)
