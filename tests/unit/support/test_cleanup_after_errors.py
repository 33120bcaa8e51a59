"""A task that fails during a stop prevents no cleanup, and its error is not lost."""

import asyncio
from unittest.mock import AsyncMock, MagicMock

import pytest

from pyconsul.backup.daemon import _Agent
from pyconsul_toolkit.rollout.adapter import Adapter
from pyconsul_toolkit.rollout.driver import Rollout


async def idle():
    await asyncio.Event().wait()


def backup_daemon(work, cleanup):
    own = MagicMock(_start=AsyncMock(), _send_heartbeats=idle, _campaign=work)
    own._config.status_addr, own._registration.remove = "", cleanup
    return _Agent.run(own, MagicMock())


def rollout(work, cleanup):
    own = MagicMock(_keep_session=work, _leave=cleanup, _now=lambda: 0)
    own._tasks, own._wake = asyncio.TaskGroup(), asyncio.Event()
    own.host.rules.is_brief, own.host.deadline = False, lambda _: 60
    return Rollout.run(own)


def tool(work, cleanup):
    own = MagicMock(_is_saved=False, _save=cleanup)
    own._registration.run, own._plan.rollout = work, None
    own.link.client.aclose = AsyncMock()
    return Adapter.run(own)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("program", [backup_daemon, rollout, tool])
def test_a_stop_cleans_up(program, fails):
    started, cleaned = asyncio.Event(), asyncio.Event()

    async def work(*_):
        started.set()
        try:
            await idle()
        finally:
            if fails:
                raise RuntimeError

    async def cleanup():
        await asyncio.sleep(0)
        cleaned.set()

    async def main():
        running = asyncio.create_task(program(work, cleanup))
        await started.wait()
        running.cancel()
        with pytest.raises(ExceptionGroup if fails else asyncio.CancelledError):
            await running

    asyncio.run(main())
    assert cleaned.is_set()
