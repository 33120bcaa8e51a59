"""Verify that a new HAProxy process runs the rendered files.

A reload command can succeed although the new process fails to start. A process that
does start can load a state file, which has the runtime updates for an earlier file.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
import time
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path

from msgspec import Struct

from pyconsul_support.system import file_types
from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.diff import Backend, Outline, backend_texts
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.included import earlier_files
from pyconsul_template.actions.haproxy.plan import Plan, Running
from pyconsul_template.actions.haproxy.servers import Section
from pyconsul_template.actions.haproxy.state import ServerState

log = logging.getLogger("pyconsul_template")

BACKENDS_PER_STEP = 200
"""The number of backends whose servers are read before other tasks can run."""
_INFO = re.compile(r"^(\w+): ([\d.]+)$", re.MULTILINE)


class Process(Struct, frozen=True):
    """A worker process."""

    identity: tuple[str, str]
    """The PID and the start time, because a container gets the same PID again."""
    started_at: float
    """The earliest possible start time by this host's wall clock."""
    started_by: float
    """The latest possible start time."""


async def process_of(worker: Worker) -> Process:
    """Identify a worker. Raises ``ReloadRequiredError`` if none responds."""
    now = time.time()  # A slow response must not make the process seem younger.
    info = dict(_INFO.findall(await worker.send(["show info float"])))
    earliest, latest = -math.inf, math.inf
    with contextlib.suppress(KeyError, ValueError):
        uptime = float(info["Uptime_sec"])
        earliest = now - uptime - float(info.get("BootTime_ms", 0)) / 1000
        latest = time.time() - uptime
        # The uptime of HAProxy 2.6 can omit a slow start (observed).
        if worker.is_local:
            latest = min(latest, float(info["Start_time_sec"]))
    identity = worker.pid, info.get("Start_time_sec", "")
    return Process(identity, min(earliest, latest), latest)


class File(Struct, frozen=True):
    """A rendered file, and the wall-clock time at which it was replaced."""

    content: bytes
    changed_at: float


async def read_files(paths: Iterable[Path]) -> dict[Path, File]:
    """Return the files that can be read."""

    def read(paths: list[Path]) -> dict[Path, File]:
        files: dict[Path, File] = {}
        for path in paths:
            with contextlib.suppress(OSError):
                if file_types.is_file(path):
                    content, changed_at = path.read_bytes(), path.stat().st_ctime
                    # The clock of a file server can be ahead.
                    files[path] = File(content, min(changed_at, time.time()))
        return files

    return await asyncio.to_thread(read, [*paths])


class Verifier:
    """What HAProxy is known to run, and the comparison of a new process with files."""

    def __init__(self) -> None:
        self.loaded: dict[Path, bytes] = {}
        """The content of each file that HAProxy has last been known to run."""
        self.watched: dict[str, dict[str, ServerState]] = {}
        """The last known state of the servers that were updated at runtime, in the
        backends that load a state file.
        """
        self._process: Process | None = None
        """The process in which the watched servers were last seen."""

    def watch(self, backend: Backend, running: Running) -> None:
        """Record a runtime update, because a state file can later undo it."""
        known = self.watched.pop(backend.name, {})
        if states := {
            name: running[name]
            for name, server in backend.new.items()
            if name in known or backend.old.get(name) != server
        }:
            self.watched[backend.name] = states

    async def notice_restart(self, worker: Worker) -> bool:
        """Correct the watched servers of a process that something else has started."""
        process = await process_of(worker)
        is_new = bool(self._process and process.identity != self._process.identity)
        if is_new and self.watched:
            for path, file in (await read_files(self.loaded)).items():
                await self._compare(worker, path, file.content, file.content)
        self._process = process
        return is_new

    async def observe(self, worker: Worker) -> None:
        """Record the state of the watched servers, which operators can change."""
        await self.notice_restart(worker)
        for names in _batches([*self.watched]):
            for backend, running in (await _servers(worker, names)).items():
                known = self.watched.pop(backend, {})
                if states := {n: running[n] for n in known if n in running}:
                    self.watched[backend] = states

    async def accept(
        self, worker: Worker, process: Process, paths: Container[Path]
    ) -> None:
        """Record that a process runs the files, of which only ``paths`` still exist."""
        self._process = process
        self.loaded = {p: text for p, text in self.loaded.items() if p in paths}
        if self.watched:
            await self.observe(worker)

    async def runs(self, worker: Worker, path: Path, content: bytes) -> bool:
        """Return whether a new worker has the servers that changed in a file."""
        old = self.loaded.get(path)
        is_relevant = old != content or self.watched
        if is_relevant and not await self._compare(worker, path, old, content):
            return False
        self.loaded[path] = content
        return True

    async def _compare(
        self, worker: Worker, path: Path, old: bytes | None, new: bytes
    ) -> bool:
        if b"server" not in new and b"server" not in (old or b""):
            return True  # This saves a command for each map or certificate.
        earlier = await earlier_files(worker, path)
        backends = await asyncio.to_thread(_changed, old, new, earlier, {*self.watched})
        is_equal = True
        for names in _batches([*backends]):
            running = await _servers(worker, names)
            plan = Plan(worker.version)
            for name in running:
                if backends[name].settings.loads_state:
                    before = self.watched.get(name, {})
                    plan.correct(backends[name], running[name], before)
            if plan.changes:
                text = "%s: undoing outdated settings from HAProxy's server state file"
                log.info(text, path)
                await worker.send(plan.changes)
                running = await _servers(worker, names)
            is_equal &= all(_has_servers(backends[n], running[n]) for n in running)
        return is_equal


def _batches(names: list[str]) -> Iterator[list[str]]:
    for start in range(0, len(names), BACKENDS_PER_STEP):
        yield names[start : start + BACKENDS_PER_STEP]


async def _servers(worker: Worker, names: list[str]) -> Mapping[str, Running]:
    """Return the servers of backends, except for those that the socket hides."""
    try:
        return await worker.servers(names)
    except ReloadRequiredError as error:
        if not isinstance(error.__cause__, ValueError):
            raise
        if "Can't find backend" not in str(error):
            return {}
    if len(names) == 1:
        return {names[0]: {}}
    found: dict[str, Running] = {}
    for name in names:
        found |= await _servers(worker, [name])
    return found


def _changed(
    old: bytes | None, new: bytes, earlier: bytes | None, watched: set[str]
) -> dict[str, Backend]:
    """Return the changed and the watched backends, or all if ``old`` is unknown."""
    try:
        outline = Outline(new, earlier)
    except ReloadRequiredError:
        return {}  # Conditional blocks can hide any server.
    texts = backend_texts(new)
    before = texts if old is None else backend_texts(old)
    backends: dict[str, Backend] = {}
    for name, text in texts.items():
        if old is None or before.get(name) != text or name in watched:
            with contextlib.suppress(ReloadRequiredError):
                if (section := Section(text)).backend:
                    previous = Section(before.get(name, b""))
                    backends[section.backend] = outline.backend(previous, section)
    return backends


def _has_servers(backend: Backend, running: Running) -> bool:
    """Compare names and addresses. Operators and agents can change anything else."""
    # A state file can keep an address that an operator has set.
    is_kept = backend.settings.loads_state or not backend.settings.is_known
    return all(
        name in running and (is_kept or running[name].is_at(server))
        for name, server in backend.new.items()
    ) and (
        backend.has_other_servers
        or not any(name in running for name in backend.old.keys() - backend.new.keys())
    )
