"""Keep a running HAProxy equal to its rendered configuration file."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from pathlib import Path

from msgspec import Struct

from pyconsul_template.actions.haproxy import usage
from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.diff import (
    Backend,
    Outline,
    backend_texts,
    changed_backends,
    has_sections,
)
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.included import earlier_files
from pyconsul_template.actions.haproxy.journal import Journal
from pyconsul_template.actions.haproxy.plan import Plan, Running, differences, validate
from pyconsul_template.actions.haproxy.retired import RetiredServers, deletion
from pyconsul_template.actions.haproxy.servers import Section, Server
from pyconsul_template.actions.haproxy.verification import (
    File,
    Process,
    Verifier,
    process_of,
    read_files,
)

log = logging.getLogger("pyconsul_template")

RELOAD_S = 10.0
"""Seconds to wait for a new worker process after a reload."""
UNLIKELY_RELOAD_S = 1.0
"""Seconds to wait for it after a command that might not have reloaded HAProxy."""
REPEAT_S = 1.0
"""Seconds before a missed reload is repeated, in which the master becomes ready."""
POLL_S = 0.02
"""Seconds between the first polls for the new worker process."""
WATCH_S = 2.0
"""Seconds between the runs of the background task."""
SECTIONS_PER_STEP = 100
"""The number of sections that are parsed before other tasks can run."""
MISSED = "the new process started before the file was written"


class _Reload(Struct):
    """A reload whose result has not been verified."""

    before: Process | None
    """The worker that it replaces, if one responded."""
    changed: set[Path]
    files: dict[Path, File]
    """All known files of this HAProxy, as they were before the command."""
    deadline: float
    """The monotonic time until which updates wait for the new worker."""
    fails_at: float
    problem: str = ""
    error: str = ""
    """The problem, once it has lasted until ``fails_at``."""
    unread: frozenset[Path] = frozenset()
    """The files that are newer than the process of another, overlapping reload."""
    is_repeated: bool = False
    """Whether the reload has been scheduled again for those files."""
    repeats: dict[Path, File] = {}
    """The files of the missed reload that this one repeats."""


class Haproxy:
    """A client for the stats socket of one HAProxy instance."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._outline: tuple[bytes, Outline] | None = None
        """The file of the last update, and its outline."""
        self._retired = RetiredServers()
        self._verifier = Verifier()
        self._reload: _Reload | None = None
        self._is_reloading = False
        """Whether the reload command is running."""
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._wake = asyncio.Event()
        self.on_missed_reload: Callable[[], None] = lambda: None
        """Called when ``pop_unread`` has files."""

    @property
    def reload_error(self) -> str:
        """Why HAProxy does not run its files after a reload, or ``""``."""
        return self._reload.error if self._reload else ""

    def expect_no_reload(self, path: Path) -> None:
        """Accept an unchanged process, because ``path`` can be applied at run time."""
        if self._reload is not None and not self._reload.unread:
            self._reload.changed.discard(path)

    def pop_unread(self) -> frozenset[Path]:
        """Return the files for which the caller must repeat the last reload."""
        reload = self._reload
        if reload is None or reload.is_repeated or time.monotonic() < reload.deadline:
            return frozenset()
        reload.is_repeated = bool(reload.unread)
        return reload.unread

    @contextlib.asynccontextmanager
    async def reload(
        self,
        changed: Iterable[Path] = (),
        *,
        is_plain: bool = True,
        is_certain: bool = True,
        delay_s: float = 0,
    ) -> AsyncGenerator[None]:
        """An async context manager that wraps the command that reloads HAProxy.

        The command might return before the reload completes, so the result is verified
        in the background, and the next update waits for it. ``changed`` has the files
        that need this reload. It might only begin ``delay_s`` after the block. Unless
        the command ``is_plain``, it might load a map or a certificate in another way.
        Unless it ``is_certain`` to reload, it might only handle another program's file.
        """
        await self._wait_for_reload()
        async with self._lock:
            last, before, worker = self._reload, None, Worker(self._address)
            with contextlib.suppress(ReloadRequiredError):
                before = await process_of(worker)
                if self._verifier.watched and last is None:
                    await self._verifier.observe(worker)
            own, earlier = {*changed}, last.changed if last else set[Path]()
            files = await read_files(own | earlier | self._verifier.loaded.keys())
            paths = earlier | {
                path
                for path in own & files.keys()
                if is_plain or has_sections(files[path].content)
            }
            self._is_reloading = True
        try:
            yield
        finally:
            self._is_reloading = False
        now = time.monotonic()
        wait_s = RELOAD_S if is_certain or own or earlier else UNLIKELY_RELOAD_S
        fails_at = now + RELOAD_S + delay_s
        self._reload = _Reload(before, paths, files, now + wait_s, fails_at)
        if last is not None:
            self._reload.before, self._reload.error = before or last.before, last.error
            self._reload.repeats = last.files if last.unread else last.repeats
        self._wake.set()
        self.resume()

    async def apply(
        self,
        path: Path,
        old: bytes,
        new: bytes,
        *,
        can_reload: bool = True,
        journal: Journal | None = None,
        is_resumed: bool = False,
    ) -> int:
        """Apply a change of the file ``path``, and return the number of commands sent.

        Raises ``ReloadRequiredError`` if the runtime API cannot make the change, or if
        the changed backends do not match ``old`` before it or ``new`` after it.
        ``journal`` records the changed servers. If the update ``is_resumed``, those
        that it already has can be in any state.
        """
        self._verifier.loaded.setdefault(path, old)
        resumed = journal if is_resumed else None
        backends = await self._backends(path, old, new, resumed)
        if not backends:
            return 0
        returning: dict[str, dict[str, Server]] = {}
        if resumed:
            running = await (await self.worker()).servers(b.name for b in backends)
            for index, backend in enumerate(backends):
                found = resumed.observed(backend, running[backend.name])
                backends[index], returning[backend.name] = found
                await asyncio.sleep(0)
        for backend in backends:
            validate(backend, can_reload=can_reload)
        if journal:
            journal.add(backends)
        await self._wait_for_reload()
        try:
            async with self._lock:
                count = await self._update(backends, returning)
        finally:
            self.resume()
        if self._reload is not None and self._reload.before is not None:
            # The old worker now has the servers, and another reload might succeed.
            raise ReloadRequiredError("state", self._reload.problem)
        self._verifier.loaded[path] = new
        return count

    async def worker(self) -> Worker:
        """Return the worker for the next commands, after any reload has completed."""
        await self._wait_for_reload()
        return Worker(self._address)

    def resume(self) -> None:
        """Verify a reload and delete removed servers in the background."""
        if self._has_work and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._work())

    async def aclose(self) -> None:
        """Stop the background task, after a last attempt to finish its work."""
        if self._task is None:
            return
        self._task.cancel()
        await asyncio.wait([self._task])
        files = self._reload.files.values() if self._reload else ()
        if any(b"load-server-state-from-file" in file.content for file in files):
            await self._wait_for_reload()  # No later run would know what to correct.
        with contextlib.suppress(ReloadRequiredError, TimeoutError):
            await asyncio.wait_for(self._delete_idle(), WATCH_S)

    # Runtime updates

    async def _backends(
        self, path: Path, old: bytes, new: bytes, resumed: Journal | None
    ) -> list[Backend]:
        pairs: list[tuple[Section, Section]] = []
        for count, pair in enumerate(changed_backends(old, new), 1):
            pairs += [pair] if pair else []
            if count % SECTIONS_PER_STEP == 0:
                await asyncio.sleep(0)
        if resumed:
            changed = {section.backend for section, _ in pairs}
            for name, text in backend_texts(new).items():
                if name not in changed and resumed.has(name):
                    pairs.append((section := Section(text), section))
                    await asyncio.sleep(0)
        last = self._outline
        outline = last[1] if last and last[0] == old else Outline(new)
        self._outline = new, outline
        backends = [outline.backend(*pair) for pair in pairs]
        if all(backend.settings.is_known for backend in backends):
            return backends
        outline = Outline(new, await earlier_files(await self.worker(), path))
        return [outline.backend(*pair) for pair in pairs]

    async def _update(
        self, backends: list[Backend], returning: Mapping[str, Mapping[str, Server]]
    ) -> int:
        worker, verifier = Worker(self._address), self._verifier
        running = await worker.servers(backend.name for backend in backends)
        if worker.pid != self._retired.pid:
            self._retired = RetiredServers(worker.pid)
        loads_state = any(backend.settings.loads_state for backend in backends)
        if loads_state and await verifier.notice_restart(worker):
            running = await worker.servers(running)
        plan = Plan(worker.version)
        for backend in backends:
            name = backend.name
            retired = {**self._retired.of(name), **returning.get(name, {})}
            plan.add(backend, running[name], retired)
        replies = await worker.send(plan.additions)
        added = sum(command.startswith("add ") for command in plan.additions)
        if replies.count("New server registered") != added:
            raise _rejected("a server could not be added", replies)
        obstacle = ""
        if plan.changes:
            replies = await worker.send(plan.changes)
            obstacle = await _finish(worker, plan)
            running = await worker.servers(running)
        if plan.changes and not obstacle and _difference(backends, running):
            # HAProxy 3.2 can apply an address after it has responded.
            await asyncio.sleep(POLL_S)
            running = await worker.servers(running)
        for backend in backends:
            self._retired.record(backend, running[backend.name])
            if backend.settings.loads_state:
                verifier.watch(backend, running[backend.name])
        if obstacle:
            raise ReloadRequiredError("connections", obstacle)
        if problem := _difference(backends, running):
            raise _rejected(problem, replies)
        return len(plan.additions) + len(plan.changes)

    # The background task

    @property
    def _has_work(self) -> bool:
        return bool(self._reload or self._verifier.watched or self._retired.deletable())

    async def _work(self) -> None:
        while self._has_work:
            self._wake.clear()
            await self._wait_for_reload(is_background=True)
            with contextlib.suppress(ReloadRequiredError):
                await self._delete_idle()
                async with self._lock:
                    if self._verifier.watched and not (
                        self._reload or self._is_reloading
                    ):
                        await self._verifier.observe(Worker(self._address))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), WATCH_S)

    async def _delete_idle(self) -> None:
        if not self._retired.deletable():
            return
        worker = Worker(self._address)
        async with self._lock:
            await worker.identify()
            if worker.pid == self._retired.pid:
                await self._retired.delete_idle(worker)
            else:
                self._retired = RetiredServers()

    # Reloads

    async def _wait_for_reload(self, *, is_background: bool = False) -> None:
        """Wait until the last reload is verified, but not beyond its deadline.

        If no worker responded before it, the socket might never respond, so only the
        background task waits.
        """
        pause = POLL_S
        while (reload := self._reload) is not None:
            is_late = time.monotonic() >= reload.deadline
            async with self._lock:
                if reload is self._reload and not self._is_reloading:
                    await self._verify(reload)
            if reload is not self._reload:
                continue
            if is_late or (reload.before is None and not is_background):
                return
            await asyncio.sleep(pause)
            pause = min(pause * 1.1, 10 * POLL_S)

    async def _verify(self, reload: _Reload) -> None:
        now = time.monotonic()
        try:
            reload.problem = await self._problem(reload, now >= reload.deadline)
        except ReloadRequiredError as error:
            reload.problem = "no process responds after the reload"
            is_denied = isinstance(error.__cause__, PermissionError)
            if now >= reload.fails_at and (reload.before is None or is_denied):
                # HAProxy might be stopped on purpose, or run well behind this socket.
                text = "haproxy at %s: cannot verify the reload: %s"
                log.warning(text, self._address, error)
                self._reload = None
                return
        if reload.unread and not reload.is_repeated and now >= reload.deadline:
            self.on_missed_reload()
        if not reload.problem:
            self._reload = None
            if reload.error:
                log.info("haproxy at %s: the reload has completed", self._address)
        elif now >= reload.fails_at:
            error = f"did not reload HAProxy: {reload.problem}; see HAProxy's log"
            if error != reload.error:
                log.error("haproxy at %s: the command %s", self._address, error)
            reload.error = error

    async def _problem(self, reload: _Reload, is_late: bool) -> str:
        """Return why the worker does not run the files, or ``""``."""
        worker, verifier = Worker(self._address), self._verifier
        process = await process_of(worker)
        is_old = reload.before and process.identity == reload.before.identity
        if reload.unread:
            if is_old:
                return MISSED
        elif not is_old and _notice_unread(reload, process):
            return MISSED
        # A command need not replace a worker that already has the files.
        if is_old and not (
            is_late
            and all(
                file.changed_at < process.started_at
                or file.content == verifier.loaded.get(path)
                for path, file in reload.files.items()
                if path in reload.changed
            )
        ):
            return "no new process has started"
        for path, file in reload.files.items():
            if await verifier.runs(worker, path, file.content):
                continue
            # The worker can also have read a file that was written after the command.
            newer = (await read_files([path])).get(path, file).content
            if newer == file.content or not await verifier.runs(worker, path, newer):
                return f"the new process does not have the servers of {path}"
        await verifier.accept(worker, process, reload.files)
        return ""


def _notice_unread(reload: _Reload, process: Process) -> bool:
    """Return whether a new process is from another reload that began earlier.

    HAProxy 2.6 ignores the reload signal while it loads its files. The successor of
    that process has the files whatever the clocks say, so one repetition is enough.
    """
    earlier = {path: file.content for path, file in reload.repeats.items()}
    reload.unread = frozenset(
        path
        for path, file in reload.files.items()
        if file.changed_at > process.started_by and file.content != earlier.get(path)
    )
    if reload.unread:
        reload.before, reload.deadline = process, time.monotonic() + REPEAT_S
        reload.fails_at = max(reload.fails_at, reload.deadline + RELOAD_S)
        reload.changed |= reload.unread
    return bool(reload.unread)


async def _finish(worker: Worker, plan: Plan) -> str:
    """Take the steps that need idle servers, or return why a reload is needed."""
    if plan.moved and (busy := await usage.pooled(worker, plan.moved)):
        return "{}/{} would reuse connections to its old address".format(*min(busy))
    if not (servers := plan.to_disable | plan.to_delete):
        return ""
    busy = await usage.connected(worker, servers)
    if busy := busy or await usage.referenced(worker, plan.to_delete):
        text = "{}/{} cannot be withdrawn without closing its connections"
        return text.format(*min(busy))
    await worker.send(f"set server {b}/{name} state maint" for b, name in servers)
    replies = await worker.send(map(deletion, plan.to_delete))
    if replies.count("Server deleted") != len(plan.to_delete):
        return "a removed server cannot be deleted, and would get sticky requests"
    return ""


def _difference(backends: list[Backend], running: Mapping[str, Running]) -> str:
    return next((d for b in backends for d in differences(b, running[b.name])), "")


def _rejected(problem: str, replies: str) -> ReloadRequiredError:
    lines = (
        line for line in replies.split("\n") if "New server registered" not in line
    )
    text = " ".join(" ".join(dict.fromkeys(lines)).split())[:500]
    return ReloadRequiredError("rejected", f"{problem}; HAProxy replied: {text}")
