"""Futures that depend on others: values, errors, and who cancels whom."""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Awaitable, Callable

import pytest

from pyconsul.lib.futures import (
    EagerFuture,
    copy_outcome,
    fail,
    link_futures,
    succeed,
    then,
    then_shielded,
    when_done,
)
from pyconsul.types.errors import CommandError

New = Callable[[], "Future[int]"]


def run(test: Callable[[New], Awaitable[None]]) -> None:
    async def main() -> None:
        await test(asyncio.get_running_loop().create_future)

    asyncio.run(main())


async def turns() -> None:
    """Let callbacks of callbacks run."""
    for _ in range(4):
        await asyncio.sleep(0)


def test_a_command_goes_on_when_its_client_leaves() -> None:
    async def main(new: New) -> None:
        proposed, second, seen = new(), new(), list[int]()

        def created(result: int) -> Future[int]:
            seen.append(result)
            return second

        answer = then_shielded(proposed, created)
        answer.cancel()
        assert not proposed.cancelled()
        proposed.set_result(7)
        await turns()
        assert seen == [7]
        assert second.cancelled()

    run(main)


def test_a_refused_command_says_what_was_refused() -> None:
    async def main(new: New) -> None:
        refused, broken = new(), new()
        answers = [
            then_shielded(one, int, "apply failed: ") for one in (refused, broken)
        ]
        refused.set_exception(CommandError("no"))
        broken.set_exception(KeyError("k"))
        with pytest.raises(CommandError, match=r"^apply failed: no$"):
            await answers[0]
        with pytest.raises(KeyError):
            await answers[1]

    run(main)


def test_a_chain_waits_for_what_its_function_waits_for() -> None:
    async def main(new: New) -> None:
        first, second, third = new(), new(), new()
        answer = then(first, lambda _: second)
        other = then(third, lambda _: second)
        first.set_result(1)
        await turns()
        assert not answer.done()
        second.set_result(2)
        assert await answer == 2
        other.cancel()
        assert third.cancelled()

    run(main)


def test_an_error_may_become_a_value() -> None:
    async def main(new: New) -> None:
        source = new()
        answer = then(source, int, lambda error: 5 if str(error) == "old" else error)
        source.set_exception(ValueError("old"))
        assert await answer == 5

    run(main)


def test_what_a_function_raises_is_the_outcome() -> None:
    async def main(new: New) -> None:
        source = new()
        answer = then(source, lambda value: 1 // value)
        source.set_result(0)
        with pytest.raises(ZeroDivisionError):
            await answer

    run(main)


def test_a_follower_has_the_outcome_and_gives_its_cancellation() -> None:
    async def main(new: New) -> None:
        source, target = new(), new()
        link_futures(source, target)
        source.set_result(3)
        assert await target == 3
        source, target = new(), new()
        link_futures(source, target)
        target.cancel()
        await turns()
        assert source.cancelled()

    run(main)


def test_who_has_gone_is_not_told() -> None:
    async def main(new: New) -> None:
        done, gone, there = new(), new(), new()
        gone.cancel()
        done.set_exception(ValueError("x"))
        copy_outcome((gone, there), done)
        assert isinstance(there.exception(), ValueError)
        succeed(there, 1)
        fail(gone, KeyError())
        assert gone.cancelled()

    run(main)


def test_a_prompt_result_passes_a_chain_without_a_turn_of_the_loop() -> None:
    async def main(new: New) -> None:
        source, seen = EagerFuture(loop=asyncio.get_running_loop()), list[int]()
        answer = then(
            then_shielded(source, lambda value: value + 1), lambda value: 2 * value
        )
        when_done(answer, lambda done: seen.append(1 // 0))
        when_done(answer, lambda done: seen.append(done.result()))
        asyncio.get_running_loop().set_exception_handler(lambda *_: seen.append(-1))
        source.set_result(1)
        assert seen == [-1, 4]
        assert await answer == 4

    run(main)


def test_errors_and_cancellations_are_told_a_turn_later() -> None:
    async def main(new: New) -> None:
        loop, seen = asyncio.get_running_loop(), list[object]()
        refused, gone = EagerFuture(loop=loop), EagerFuture(loop=loop)
        when_done(refused, lambda done: seen.append(type(done.exception())))
        when_done(gone, lambda done: seen.append(done.cancelled()))
        refused.set_exception(ValueError("x"))
        gone.cancel()
        assert not seen
        await turns()
        assert seen == [ValueError, True]
        when_done(gone, lambda _: seen.append("late"))
        await turns()
        assert seen[-1] == "late"

    run(main)
