"""Long work leaves the loop to others."""

from __future__ import annotations

import asyncio
from asyncio import Future

import pytest

from pyconsul.lib import timeslice
from pyconsul.lib.timeslice import SlicedWork, await_sliced, run_sliced


def steps(count: int, done: list[int]) -> SlicedWork[str]:
    for at in range(count):
        done.append(at)
        yield
    return "done"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every look at the time is a millisecond after the last."""
    now = iter(range(1_000_000))
    monkeypatch.setattr(timeslice.time, "perf_counter", lambda: next(now) / 1000)


@pytest.mark.usefixtures("clock")
def test_short_work_is_done_at_once_and_long_work_by_turns() -> None:
    async def main() -> None:
        done: list[int] = []
        assert run_sliced(steps(1, done)) == "done"
        await asyncio.sleep(0)
        long = run_sliced(steps(30, done))
        assert isinstance(long, Future)
        seen: list[int] = []
        while not long.done():
            seen.append(len(done))
            await asyncio.sleep(0)
        assert await long == "done"
        assert len(seen) > 5

    asyncio.run(main())


@pytest.mark.usefixtures("clock")
def test_many_share_the_time_of_a_turn() -> None:
    async def main() -> None:
        done: list[int] = []
        work = [await_sliced(steps(10, done)) for _ in range(20)]
        waiting = asyncio.gather(*work)
        most = before = 0
        while not waiting.done():
            await asyncio.sleep(0)
            most, before = max(most, len(done) - before), len(done)
        assert len(done) == 200
        assert most <= timeslice.SLICE_S * 1000 * 2

    asyncio.run(main())


@pytest.mark.usefixtures("clock")
def test_cancelled_work_ends_and_an_error_is_told() -> None:
    def broken() -> SlicedWork[None]:
        yield from steps(5, [])
        raise ValueError("so it is")

    async def main() -> None:
        done: list[int] = []
        first, failing = run_sliced(steps(1000, done)), run_sliced(broken())
        assert isinstance(first, Future)
        assert isinstance(failing, Future)
        first.cancel()
        with pytest.raises(ValueError, match="so it is"):
            await failing
        assert len(done) < 10

    asyncio.run(main())


def test_without_a_loop_nobody_waits() -> None:
    assert run_sliced(steps(100, [])) == "done"


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("error", [None, ValueError()])
def test_work_that_is_cancelled_in_its_last_step_does_not_stop_other_work(error):
    async def main():
        def cancels_itself():
            yield from steps(10, [])
            first.cancel()
            if error is not None:
                raise error

        first = run_sliced(cancels_itself())
        second = run_sliced(steps(30, []))
        for _ in range(100):
            await asyncio.sleep(0)
        assert first.cancelled()
        assert second.result() == "done"

    asyncio.run(main())
