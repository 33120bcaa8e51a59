"""One process at a time has a ``data_dir``."""

from __future__ import annotations

import asyncio
import contextlib
import os

import idle_time
import pytest

from pyconsul.agent import data_dir
from pyconsul.types.errors import StartError


def test_the_second_waits_for_the_first(tmp_path):
    async def main():
        first, second = contextlib.AsyncExitStack(), contextlib.AsyncExitStack()
        await data_dir.lock_data_dir(str(tmp_path), first)
        waiting = asyncio.ensure_future(data_dir.lock_data_dir(str(tmp_path), second))
        await asyncio.sleep(0.05)
        assert not waiting.done()
        await first.aclose()
        await waiting
        await second.aclose()

    idle_time.run(main())


def test_a_held_one_is_refused_with_its_holder(tmp_path, monkeypatch):
    monkeypatch.setattr(data_dir, "LOCK_WAIT_S", 0.0)

    async def main():
        async with contextlib.AsyncExitStack() as first:
            await data_dir.lock_data_dir(str(tmp_path), first)
            async with contextlib.AsyncExitStack() as second:
                with pytest.raises(StartError, match=f"process {os.getpid()}"):
                    await data_dir.lock_data_dir(str(tmp_path), second)

    idle_time.run(main())


def test_what_a_dead_process_left_holds_nothing(tmp_path):
    (tmp_path / data_dir.FILE).write_text("1\n")

    async def main():
        async with contextlib.AsyncExitStack() as closing:
            await data_dir.lock_data_dir(str(tmp_path), closing)
            assert (tmp_path / data_dir.FILE).read_text() == f"{os.getpid()}\n"

    idle_time.run(main())
