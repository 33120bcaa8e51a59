"""Background tasks and timers."""

import asyncio

from pyconsul.lib.tasks import Tasks, Timer, wait_for_event


def test_stop_waits_for_the_cleanup_of_cancelled_tasks():
    cleaned = []

    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(True)

    async def scenario():
        tasks = Tasks()
        tasks.start(work())
        await asyncio.sleep(0)
        assert tasks.is_running
        await tasks.stop()
        assert cleaned
        assert not tasks.is_running

    asyncio.run(scenario())


def test_starting_a_timer_replaces_its_pending_call():
    async def scenario():
        timer, replaced, fired = Timer(), asyncio.Event(), asyncio.Event()
        timer.start(0, replaced.set)
        timer.start(0, fired.set)
        assert timer.is_pending
        await fired.wait()
        assert not timer.is_pending
        await wait_for_event(replaced, 0.001)
        assert not replaced.is_set()

    asyncio.run(scenario())
