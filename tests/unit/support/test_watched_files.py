"""Files that are watched, however they are replaced."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path

import anyio
import pytest

from pyconsul_support.system import file_watcher
from pyconsul_support.system.file_watcher import WatchedFiles

pytestmark = pytest.mark.anyio


def test_a_look_tells_what_came_went_or_changed(tmp_path: Path) -> None:
    file, folder = tmp_path / "a", tmp_path / "d"
    folder.mkdir()
    watched = WatchedFiles()
    watched.add([file, folder])
    assert watched.poll() == set()
    file.write_text("1")
    (folder / "b").write_text("1")
    assert watched.poll() == {file, folder / "b"}
    assert watched.poll() == set()
    file.write_text("12")
    (folder / "b").unlink()
    assert watched.poll() == {file, folder / "b"}
    (tmp_path / "c").write_text("")
    watched.set_paths([tmp_path / "c"])
    file.unlink()
    assert watched.poll() == set()


async def told(file: Path, steps: Sequence[Callable[[], object]]) -> None:
    """Take steps; each is to be told, and by the system: no look is due so soon."""
    send, receive = anyio.create_memory_object_stream[set[Path]](100)
    watched = WatchedFiles()
    watched.add([file])
    async with anyio.create_task_group() as group:
        group.start_soon(watched.watch, send.send_nowait)
        await anyio.wait_all_tasks_blocked()
        for step in steps:
            await anyio.to_thread.run_sync(step)
            with anyio.fail_after(30):
                assert await receive.receive() == {file}
        group.cancel_scope.cancel()
    send.close()
    receive.close()


@pytest.fixture
def rare_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_watcher, "POLL_INTERVAL_S", 600.0)


async def test_an_edit_and_a_rename(tmp_path: Path, rare_looks: None) -> None:
    file, new = tmp_path / "file", tmp_path / "new"
    file.write_text("1")

    def replace() -> None:
        new.write_text("123")
        new.replace(file)

    await told(file, [lambda: file.write_text("12"), replace, file.unlink, replace])


async def test_a_config_map_of_kubernetes(tmp_path: Path, rare_looks: None) -> None:
    def publish(number: int) -> None:
        folder = tmp_path / f"..{number}"
        folder.mkdir()
        (folder / "app.hcl").write_text(str(number))
        (tmp_path / "..new").symlink_to(folder.name)
        os.replace(tmp_path / "..new", tmp_path / "..data")

    publish(1)
    (tmp_path / "app.hcl").symlink_to("..data/app.hcl")
    await told(tmp_path / "app.hcl", [lambda: publish(2), lambda: publish(3)])


async def test_a_folder_that_comes_later_and_a_link_on_the_way(
    tmp_path: Path, rare_looks: None
) -> None:
    def release(number: int) -> None:
        folder = tmp_path / "releases" / str(number) / "conf"
        folder.mkdir(parents=True)
        (folder / "a").write_text(str(number))
        (tmp_path / "next").symlink_to(f"releases/{number}")
        os.replace(tmp_path / "next", tmp_path / "current")

    file = tmp_path / "current" / "conf" / "a"
    steps = [lambda: release(1), lambda: release(2), lambda: file.write_text("edited")]
    await told(file, steps)


async def test_without_the_system_there_are_looks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import watchfiles

    def refuse(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(watchfiles, "awatch", refuse)
    monkeypatch.setattr(file_watcher, "POLL_INTERVAL_S", 0.01)
    file = tmp_path / "file"
    await told(file, [lambda: file.write_text("1")])


def test_an_edit_that_keeps_the_size_and_mtime_is_a_change(tmp_path) -> None:
    path, files = tmp_path / "a", WatchedFiles()
    path.write_text("1")
    before = path.stat()
    files.add([path])
    while path.stat().st_ctime_ns == before.st_ctime_ns:  # The clock is coarse.
        path.write_text("2")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert files.poll() == {path}
