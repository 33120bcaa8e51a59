"""How often the overview runs the doctor's checks."""

import asyncio

import polling
import pytest
from http_fakes import FakeCaller, make_face

from pyconsul.ui import diagnoses


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_page_views_share_runs_and_tokens_take_turns(monkeypatch):
    monkeypatch.setattr(diagnoses, "PAUSE_S", 0.2)
    monkeypatch.setattr(
        diagnoses, "run_checks", lambda *_: runs.append(loop.time()) or {}
    )
    runs, loop = [], asyncio.get_running_loop()
    app, results = make_face(FakeCaller()), diagnoses.Diagnoses()

    async def have_results():
        return all([(await results.get(app, token)).latest for token in "ab"])

    await polling.until_async(have_results, 30)
    assert [(await results.get(app, token)).task for token in "ab"] == [None, None]
    first, second = runs
    assert second - first >= 0.19
