"""Commands in process groups: fed, read, limited, and none left behind."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import anyio
import polling
import pytest
from system_features import is_gone

from pyconsul_client.process import Child, Runner, StartError, Tail, run

pytestmark = pytest.mark.anyio


def written(path: Path) -> int:
    """Return the process id in a file, 0 before it is there."""
    text = path.read_text() if path.exists() else ""
    return int(text) if text.endswith("\n") else 0


until = partial(polling.until_async, seconds=30, pause=0.01)


async def gone(pid: int) -> None:
    await until(lambda: is_gone(pid))


async def pid_in(path: Path) -> int:
    """Wait until a script has written its process id."""
    await until(lambda: written(path) > 0)
    return written(path)


async def test_output_and_errors_are_kept_apart_and_bounded() -> None:
    out, said = Tail(4), Tail()
    script = "cat; echo late >&2; exit 3"
    outcome = await run(["sh", "-c", script], stdin=b"123456", output=out, errors=said)
    assert (outcome.code, str(outcome)) == (3, "exit status 3")
    assert out.text() == "Captured 4 of 6 bytes\n...\n3456"
    assert said.text() == "late\n"
    both = Tail()
    assert (await run(["sh", "-c", "echo a; echo b >&2"], output=both)).ok
    assert both.data == b"a\nb\n"


async def test_input_that_nobody_reads_holds_up_nobody() -> None:
    data = b"x" * (1 << 20)
    assert (await run(["true"], stdin=data)).ok
    with anyio.fail_after(20):
        assert (await run(["sh", "-c", "sleep 60 <&0 & exit 0"], stdin=data)).ok


async def test_what_a_command_leaves_running(tmp_path: Path) -> None:
    script = f"sleep 60 >/dev/null 2>&1 & echo $! > {tmp_path}/pid"
    await run(["sh", "-c", script])
    await gone(await pid_in(tmp_path / "pid"))
    # A daemon, say, that lives on purpose.
    assert (await Runner().run(["sh", "-c", script])).ok
    left = await pid_in(tmp_path / "pid")
    os.kill(left, 0)
    os.kill(left, signal.SIGKILL)


@pytest.mark.long  # The trap must run before a real timer expires.
async def test_a_late_command_is_asked_and_then_killed(tmp_path: Path) -> None:
    says = f"trap 'touch {tmp_path}/asked' TERM; echo $$ > {tmp_path}/pid; "
    deaf = f"{says} while :; do sleep 0.01; done"
    outcome = await run(["sh", "-c", deaf], within=2.0, grace=1.0)
    assert (outcome.timed_out, outcome.ok, str(outcome)) == (True, False, "timed out")
    assert (tmp_path / "asked").exists()
    await gone(await pid_in(tmp_path / "pid"))


async def test_who_is_cancelled_leaves_nobody(tmp_path: Path) -> None:
    script = f"sleep 60 & echo $! > {tmp_path}/pid; wait"

    async def work() -> None:
        await run(["sh", "-c", script], stdin=b"", output=Tail())

    async with anyio.create_task_group() as group:
        group.start_soon(work)
        pid = await pid_in(tmp_path / "pid")
        group.cancel_scope.cancel()
    await gone(pid)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_who_is_cancelled_by_asyncio_leaves_nobody(tmp_path: Path) -> None:
    """No scope shields from it."""
    script = f"sleep 60 & echo $! > {tmp_path}/pid; wait"
    work = run(["sh", "-c", script], stdin=b"", output=Tail())
    task = asyncio.ensure_future(work)
    pid = await pid_in(tmp_path / "pid")
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    await gone(pid)


async def test_the_number_of_a_child_is_its_own_until_it_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def none(pid: int) -> int:
        raise OSError(38, "Function not implemented")

    for has_descriptors in (True, False):
        if not has_descriptors:
            monkeypatch.setattr(os, "pidfd_open", none, raising=False)
        child = Child(["sh", "-c", "kill -9 $$"])
        assert await child.wait() == -9
        assert not child.running
        os.kill(child.pid, 0)  # A zombie.
        await child.close()
        with pytest.raises(ProcessLookupError):
            os.kill(child.pid, 0)
        child.send_signal(signal.SIGKILL)


async def test_a_child_has_the_environment_and_the_group_it_is_given() -> None:
    show = "import os; print(sorted(os.environ), os.getpgrp() == os.getpid())"
    for group in (True, False):
        child = Child(
            [sys.executable, "-c", show],
            env={"ONLY": "1", "LC_ALL": "C"},
            pristine=True,
            group=group,
            stdout=subprocess.PIPE,
        )
        async with child:
            said = Tail()
            assert await child.finish(output=said) == 0
        assert said.data == f"['LC_ALL', 'ONLY'] {group}\n".encode()


async def test_what_cannot_start_says_why(tmp_path: Path) -> None:
    for argv, text in (
        ([], "no command given"),
        (["no-such"], 'exec: "no-such": executable file not found in $PATH'),
        ([f"{tmp_path}/x"], f"fork/exec {tmp_path}/x: no such file or directory"),
        ([str(tmp_path)], f"fork/exec {tmp_path}: permission denied"),
    ):
        outcome = await run(argv)
        assert (outcome.code, str(outcome)) == (None, text)
        with pytest.raises(StartError):
            await Child.start(argv)
