"""Detect when files are edited, replaced by a rename, or changed via a symlink.

The watchfiles library reports events in every directory along a file's path, and a
``stat`` call then shows whether the file itself changed. This covers files that do not
exist yet, and symlinks anywhere in the path, such as the ``..data`` link of a
Kubernetes volume or a ``current`` link to the latest release. The files are also polled
every 2 seconds, for file systems without events, such as NFS.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
from collections.abc import Callable, Iterable
from functools import cached_property
from pathlib import Path

import anyio
import anyio.lowlevel

from . import file_types

POLL_INTERVAL_S = 2.0
"""Seconds between polls when there are no file system events."""
POLLED_FILES_PER_S = 1000
"""Many files are polled less often, so that polling takes about 3 % of a CPU."""
BUSY_MS = 500
"""Milliseconds between checks while a directory keeps changing."""
STEP_MS = 50
LINKS_MAX = 40
"""The maximum number of symlinks to follow in one path, as on Linux."""
Stamp = tuple[int, int, int, int] | None


def stamp(path: Path) -> Stamp:
    """Return a file's mtime, size, inode and ctime, or ``None`` if it does not exist.

    The ctime also changes if a copy restores the mtime, as ``cp -p`` does.
    """
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_mtime_ns, stat.st_size, stat.st_ino, stat.st_ctime_ns


def files_in(path: Path) -> Iterable[Path]:
    """Return the files directly in the directory ``path``.

    If ``path`` is not a directory, return only ``path`` itself.
    """
    if not file_types.is_dir(path):
        return (path,)
    return [entry for entry in path.iterdir() if file_types.is_file(entry)]


class WatchedFiles:
    """Detects when watched files are created, modified or deleted.

    A watched path can be a directory. The constructor's callback ``files_of`` receives
    a watched path and returns the files to check for it.
    """

    def __init__(self, files_of: Callable[[Path], Iterable[Path]] = files_in) -> None:
        self._files_of = files_of
        self._known: dict[Path, dict[Path, Stamp]] = {}
        # Events are created on first use, because creating one imports anyio's backend.
        self._added: anyio.Event | None = None

    @cached_property
    def _wakeup(self) -> anyio.Event:
        return anyio.Event()

    def add(self, paths: Iterable[Path]) -> None:
        """Watch these paths; their current contents do not count as changes."""
        for path in paths:
            if path not in self._known:
                self._known[path] = self._stamps(path)
                if self._added is not None:
                    self._added.set()

    def set_paths(self, paths: Iterable[Path]) -> None:
        """Replace the set of watched paths with ``paths``."""
        wanted = set(paths)
        self._known = {p: s for p, s in self._known.items() if p in wanted}
        self.add(wanted)

    def poll(self) -> set[Path]:
        """Return the files created, deleted or modified since the last call."""
        changed: set[Path] = set()
        for path, before in self._known.items():
            now = self._stamps(path)
            if now != before:
                self._known[path] = now
                both = before.keys() | now.keys()
                changed |= {p for p in both if before.get(p) != now.get(p)}
        return changed

    async def watch(
        self, changed: Callable[[set[Path]], None], quiet_s: float = 0.0
    ) -> None:
        """Call ``changed`` with each set of changed files, until cancelled.

        Changes less than ``quiet_s`` seconds apart are reported together.
        """
        if not self._known:
            self._added = anyio.Event()
            await self._added.wait()
        # Import in a thread, because the import would block the event loop too long.
        await anyio.to_thread.run_sync(importlib.import_module, "watchfiles")
        while True:
            directories, stop = self._directories(), anyio.Event()
            async with anyio.create_task_group() as group:
                group.start_soon(self._watch_events, directories, stop)
                try:
                    await anyio.lowlevel.checkpoint()  # Let the watch start first.
                    while self._directories() == directories:
                        await self._report_changes(changed, quiet_s)
                        count = sum(map(len, self._known.values()))
                        interval = max(POLL_INTERVAL_S, count / POLLED_FILES_PER_S)
                        with anyio.move_on_after(interval):
                            await self._wakeup.wait()
                        del self._wakeup
                finally:
                    stop.set()

    async def _report_changes(
        self, changed: Callable[[set[Path]], None], quiet_s: float
    ) -> None:
        pending = more = self.poll()
        while more and quiet_s:
            await anyio.sleep(quiet_s)
            more = self.poll()
            pending |= more
        if pending:
            changed(pending)

    async def _watch_events(
        self, directories: Iterable[str], stop: anyio.Event
    ) -> None:
        """Wake up the watch loop on any event in these directories."""
        from watchfiles import awatch  # pyright: ignore[reportUnknownVariableType]

        # watchfiles logs every event, which loops if the log is in a watched directory.
        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        # A directory can be deleted, or the system can run out of watches. Polling
        # still detects changes then.
        with contextlib.suppress(OSError, RuntimeError):
            async for _ in awatch(
                *directories,
                watch_filter=None,
                recursive=False,
                debounce=BUSY_MS,
                step=STEP_MS,
                stop_event=stop,
                ignore_permission_denied=True,
            ):
                self._wakeup.set()

    def _stamps(self, path: Path) -> dict[Path, Stamp]:
        try:
            return {file: stamp(file) for file in self._files_of(path)}
        except OSError:  # The directory is unreadable or was just deleted.
            return {}

    def _directories(self) -> dict[str, int]:
        """Return the directories to watch for events, each with its inode number.

        The inode number shows whether a directory was deleted and created again.
        """
        paths: set[str] = set()
        for path, stamps in self._known.items():
            if path not in stamps:
                paths.add(str(path))  # A directory, which might be empty.
            for name in map(str, stamps):
                paths.add(os.path.dirname(name))
                if os.path.islink(name):
                    paths.add(name)
        directories: set[str] = set()
        for path in paths:
            with contextlib.suppress(OSError):  # A symlink was just deleted.
                _add_resolving_dirs(os.path.abspath(path), directories)
        numbers = ((path, stamp(Path(path))) for path in directories)
        return {path: number[2] for path, number in numbers if number is not None}


def _add_resolving_dirs(path: str, directories: set[str]) -> None:
    """Add to ``directories`` the directories in which a change could affect the file
    ``path``.

    These are the directories that contain a symlink along the path, and the last
    existing directory on the resolved path.
    """
    for _ in range(LINKS_MAX):
        directory, names = "/", path.split("/")[1:]
        for at, name in enumerate(names):
            entry = os.path.join(directory, name)
            if os.path.islink(entry):
                directories.add(directory)
                after = os.path.join(directory, os.readlink(entry), *names[at + 1 :])
                path = os.path.normpath(after)
                break
            if not os.path.isdir(entry):
                directories.add(
                    directory
                )  # The parent of a file or of a missing entry.
                return
            directory = entry
        else:
            directories.add(directory)
            return
