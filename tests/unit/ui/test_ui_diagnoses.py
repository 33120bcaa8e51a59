"""How often the overview runs the doctor's checks."""

import asyncio

import polling
import pytest
from http_fakes import FakeCaller, make_http_app

from pyconsul.ui import diagnoses
from pyconsul.ui.refresh_budget import RefreshBudget


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_page_views_share_runs_and_tokens_take_turns(monkeypatch):
    monkeypatch.setattr(diagnoses, "PAUSE_S", 0.2)
    monkeypatch.setattr(
        diagnoses, "run_checks", lambda *_: runs.append(loop.time()) or {}
    )
    runs, loop = [], asyncio.get_running_loop()
    app, results = make_http_app(FakeCaller()), diagnoses.Diagnoses(RefreshBudget())

    async def have_results():
        return all([(await results.get(app, token)).latest for token in "ab"])

    await polling.until_async(have_results, 30)
    assert [(await results.get(app, token)).task for token in "ab"] == [None, None]
    first, second = runs
    assert second - first >= 0.19


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("is_server", [True, False])
async def test_only_a_server_reads_the_catalog_for_the_checks(is_server):
    caller = FakeCaller()
    caller.answers["Internal.NodeDump"] = []
    app, loop = make_http_app(caller, server=is_server), asyncio.get_running_loop()
    path = "/v1/internal/ui/nodes"
    status, _, body = await asyncio.to_thread(diagnoses._get, loop, app, "", path)
    assert (status == 200) == bool(caller.calls) == is_server
    assert (b"pyconsul doctor" in body) != is_server
