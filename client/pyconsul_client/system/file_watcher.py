"""Files that are watched: edited, replaced by rename, or reached by links that move.

The operating system rings (**watchfiles**) when something happens in a folder that
leads to a file; whether it concerns the file is told by a look at it. So links
count wherever they are on the way (``..data`` of Kubernetes, ``current`` of a
release), and what does not exist yet may come. Where nothing rings, as for a
network's file system, there is a look every 2 s.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
from collections.abc import Callable, Iterable
from pathlib import Path

import anyio
import anyio.lowlevel

LOOK_S = 2.0
"""Seconds after which a look is due though nothing has rung."""
BUSY_MS = 500
"""Milliseconds between two looks while a folder does not come to rest."""
STEP_MS = 50
LINKS_MAX = 40
"""Links followed from one path, as Linux does."""
Stamp = tuple[int, int, int] | None


def stamp(path: Path) -> Stamp:
    """Return what changes with a file's content; ``None`` for no file."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


def files_in(path: Path) -> Iterable[Path]:
    """Return the files right in a folder; of anything else, the path itself."""
    if not path.is_dir():
        return (path,)
    return [entry for entry in path.iterdir() if entry.is_file()]


class WatchedFiles:
    """Files as they were at the last look; ``files_of`` says what a path holds."""

    def __init__(self, files_of: Callable[[Path], Iterable[Path]] = files_in) -> None:
        self._files_of = files_of
        self._known: dict[Path, dict[Path, Stamp]] = {}
        self._added = anyio.Event()
        self._bell = anyio.Event()

    def add(self, paths: Iterable[Path]) -> None:
        """Watch more paths; what they hold now is no change."""
        for path in paths:
            if path not in self._known:
                self._known[path] = self._stamps(path)
                self._added.set()

    def keep(self, paths: Iterable[Path]) -> None:
        """Watch these paths and no others."""
        wanted = set(paths)
        self._known = {p: s for p, s in self._known.items() if p in wanted}
        self.add(wanted)

    def look(self) -> set[Path]:
        """Return the files that came, went or changed since the last look."""
        changed: set[Path] = set()
        for path, before in self._known.items():
            now = self._stamps(path)
            if now != before:
                self._known[path] = now
                both = before.keys() | now.keys()
                changed |= {p for p in both if before.get(p) != now.get(p)}
        return changed

    async def tell(
        self, changed: Callable[[set[Path]], None], quiet_s: float = 0.0
    ) -> None:
        """Call with the files that changed, until cancelled.

        Several changes are one when less than ``quiet_s`` seconds are between them.
        """
        await self._added.wait()
        # In a thread: its import takes longer than a loop may be held up.
        await anyio.to_thread.run_sync(importlib.import_module, "watchfiles")
        while True:
            folders, stop = self._folders(), anyio.Event()
            async with anyio.create_task_group() as group:
                group.start_soon(self._ring, folders, stop)
                try:
                    await anyio.lowlevel.checkpoint()  # Armed, from now on.
                    while self._folders() == folders:
                        await self._look_and_tell(changed, quiet_s)
                        with anyio.move_on_after(LOOK_S):
                            await self._bell.wait()
                        self._bell = anyio.Event()
                finally:
                    stop.set()

    async def _look_and_tell(
        self, changed: Callable[[set[Path]], None], quiet_s: float
    ) -> None:
        found = more = self.look()
        while more and quiet_s:
            await anyio.sleep(quiet_s)
            more = self.look()
            found |= more
        if found:
            changed(found)

    async def _ring(self, folders: Iterable[str], stop: anyio.Event) -> None:
        """Ring the bell when something happens in the folders."""
        from watchfiles import awatch  # pyright: ignore[reportUnknownVariableType]

        # It logs every event, and with the log in a watched folder without end.
        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        # A folder may go meanwhile, or the system allow no more watches: then there
        # are the looks.
        with contextlib.suppress(OSError, RuntimeError):
            async for _ in awatch(
                *folders,
                watch_filter=None,
                recursive=False,
                debounce=BUSY_MS,
                step=STEP_MS,
                stop_event=stop,
                ignore_permission_denied=True,
            ):
                self._bell.set()

    def _stamps(self, path: Path) -> dict[Path, Stamp]:
        try:
            return {file: stamp(file) for file in self._files_of(path)}
        except OSError:  # A folder that may not be read, or that went just now.
            return {}

    def _folders(self) -> dict[str, int]:
        """Return the folders that lead to the files; one made anew has a new number."""
        paths: set[str] = set()
        for path, stamps in self._known.items():
            if path not in stamps:
                paths.add(str(path))  # A folder, perhaps an empty one.
            for name in map(str, stamps):
                paths.add(os.path.dirname(name))
                if os.path.islink(name):
                    paths.add(name)
        found: set[str] = set()
        for path in paths:
            with contextlib.suppress(OSError):  # A link that went just now.
                _lead(os.path.abspath(path), found)
        numbers = ((path, stamp(Path(path))) for path in found)
        return {path: number[2] for path, number in numbers if number is not None}


def _lead(path: str, found: set[str]) -> None:
    """Add the folders whose entries decide what a path is."""
    for _ in range(LINKS_MAX):
        folder, names = "/", path.split("/")[1:]
        for at, name in enumerate(names):
            entry = os.path.join(folder, name)
            if os.path.islink(entry):
                found.add(folder)
                after = os.path.join(folder, os.readlink(entry), *names[at + 1 :])
                path = os.path.normpath(after)
                break
            if not os.path.isdir(entry):
                found.add(folder)  # Of a file, or of what is still to come.
                return
            folder = entry
        else:
            found.add(folder)
            return
