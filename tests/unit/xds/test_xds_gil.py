"""The xDS thread lets the agent's event loop run while it updates many proxies."""

import asyncio
import itertools
import sys
from types import SimpleNamespace

from pyconsul.lib import gil


def compute(sharer, seconds, progress):
    while progress[0] < seconds:
        progress[0] += 0.001
        sharer.checkpoint()


def test_the_loop_runs_although_the_interpreter_never_switches_threads(monkeypatch):
    monkeypatch.setattr(gil, "_WAIT_MAX_S", 30)  # The machine can be busy.
    progress, seen = [0.0], [0.0]
    monkeypatch.setattr(gil, "time", SimpleNamespace(thread_time=lambda: progress[0]))

    async def observe():
        loop = asyncio.get_running_loop()
        work = loop.run_in_executor(None, compute, gil.GilSharer(loop), 0.1, progress)
        while not work.done():
            await asyncio.sleep(0)
            seen.append(progress[0])
        await work

    interval = sys.getswitchinterval()
    sys.setswitchinterval(30)
    try:
        asyncio.run(observe())
    finally:
        sys.setswitchinterval(interval)
    assert seen[-1] > 0.05
    assert max(b - a for a, b in itertools.pairwise(seen)) < 0.05


def test_a_stopped_or_closed_loop_does_not_block_the_thread():
    loop = asyncio.new_event_loop()
    gil.GilSharer(loop).checkpoint()
    loop.close()
    gil.GilSharer(loop).checkpoint()
