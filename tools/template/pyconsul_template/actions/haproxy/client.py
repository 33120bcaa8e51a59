"""Keep a running HAProxy equal to its rendered configuration file."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator
from pathlib import Path

from pyconsul_template.actions.haproxy.connection import Worker, pid_at
from pyconsul_template.actions.haproxy.diff import Backend, Outline, changed_backends
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.included import earlier_files
from pyconsul_template.actions.haproxy.plan import Plan, Running, differences, validate
from pyconsul_template.actions.haproxy.servers import Section, Server

RELOAD_S = 10.0
"""Seconds to wait for a new worker process after a reload."""
POLL_S = 0.02
"""Seconds between polls for the new worker process."""
DELETE_S = 2.0
"""Seconds between attempts to delete the removed servers that were still in use."""
SECTIONS_PER_STEP = 100
"""The number of sections that are parsed before other tasks can run."""
_STREAM = re.compile(r" be=(\S+) srv=(\S+)")


class Haproxy:
    """A client for the stats socket of one HAProxy instance."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._old_worker = ""
        """The PID of the worker that serves until the current reload completes."""
        self._outline: tuple[bytes, Outline] | None = None
        """The file of the last update, and its outline."""
        self._retired: dict[str, dict[str, Server | None]] = {}
        """The removed servers that the worker ``_retired_in`` still has, by backend."""
        self._retired_in = ""
        self._lock = asyncio.Lock()
        self._deleter: asyncio.Task[None] | None = None

    @contextlib.asynccontextmanager
    async def reload(self) -> AsyncGenerator[None]:
        """An async context manager that wraps the command that reloads HAProxy.

        The command might return before the reload completes. The context manager
        therefore records the PID of the old worker, so that the next update can wait
        for the new worker.
        """
        with contextlib.suppress(ReloadRequiredError):
            await self._wait_for_reload()
        worker = await pid_at(self._address)
        yield
        self._old_worker = worker

    async def apply(self, path: Path, old: bytes, new: bytes) -> int:
        """Apply a change of the file ``path``, and return the number of commands sent.

        Raises ``ReloadRequiredError`` if the runtime API cannot make the change, or if
        the changed backends do not match ``old`` before it or ``new`` after it.
        """
        backends = await self._backends(path, old, new)
        if not backends:
            return 0
        for backend in backends:
            validate(backend)
        await self._wait_for_reload()
        async with self._lock:
            count = await self._update(backends)
        self.resume()
        return count

    async def worker(self) -> Worker:
        """Return the worker for the next commands, after any reload has completed."""
        await self._wait_for_reload()
        return Worker(self._address)

    def resume(self) -> None:
        """Delete each removed server in the background, when it is no longer used."""
        if self._retired and (self._deleter is None or self._deleter.done()):
            self._deleter = asyncio.create_task(self._delete_retired())

    async def aclose(self) -> None:
        """Stop the background task, after a last attempt to delete removed servers."""
        if self._deleter is not None:
            self._deleter.cancel()
            await asyncio.wait([self._deleter])
            with contextlib.suppress(ReloadRequiredError, TimeoutError):
                await asyncio.wait_for(self._delete_idle(), DELETE_S)

    async def _backends(self, path: Path, old: bytes, new: bytes) -> list[Backend]:
        pairs: list[tuple[Section, Section]] = []
        for count, pair in enumerate(changed_backends(old, new), 1):
            pairs += [pair] if pair else []
            if count % SECTIONS_PER_STEP == 0:
                await asyncio.sleep(0)
        last = self._outline
        outline = last[1] if last and last[0] == old else Outline(new)
        self._outline = new, outline
        backends = [outline.backend(*pair) for pair in pairs]
        if all(backend.settings.is_known for backend in backends):
            return backends
        await self._wait_for_reload()
        outline = Outline(new, await earlier_files(Worker(self._address), path))
        return [outline.backend(*pair) for pair in pairs]

    async def _update(self, backends: list[Backend]) -> int:
        worker = Worker(self._address)
        running = await worker.servers(backend.name for backend in backends)
        if worker.pid != self._retired_in:
            self._retired, self._retired_in = {}, worker.pid
        plan = Plan(worker.version)
        for backend in backends:
            plan.add(
                backend, running[backend.name], self._retired.get(backend.name, {})
            )
        replies = await worker.send(plan.additions)
        added = sum(command.startswith("add ") for command in plan.additions)
        if replies.count("New server registered") != added:
            raise _rejected("a server could not be added", replies)
        if plan.changes:
            replies = await worker.send(plan.changes)
            running = await worker.servers(running)
        for backend in backends:
            if problem := next(differences(backend, running[backend.name]), ""):
                raise _rejected(problem, replies)
            self._retire(backend, running[backend.name])
        return len(plan.additions) + len(plan.changes)

    def _retire(self, backend: Backend, running: Running) -> None:
        """Record the servers to delete, including those that an earlier run left."""
        known = {**self._retired.pop(backend.name, {}), **backend.old}
        if retired := {
            name: known.get(name)
            for name, state in running.items()
            if name not in backend.new
            and state.is_withdrawn
            and (name in known or not backend.has_other_servers)
        }:
            self._retired[backend.name] = retired

    async def _delete_retired(self) -> None:
        while self._retired:
            with contextlib.suppress(ReloadRequiredError):
                await self._delete_idle()
            await asyncio.sleep(DELETE_S)

    async def _delete_idle(self) -> None:
        """Delete the removed servers that no request uses."""
        if not self._retired:
            return
        worker = Worker(self._address)
        async with self._lock:
            await worker.identify()
            if worker.pid != self._retired_in:
                self._retired = {}
                return
            running = await self._forget_deleted(worker)
            idle = {(b, name) for b, names in self._retired.items() for name in names}
            idle -= await _connected(worker, idle)
            is_draining = not all(running[b][name].in_maintenance for b, name in idle)
            # Before 2.9, HAProxy can free a server that a request still refers to, for
            # example between two connection attempts.
            if idle and (is_draining or worker.version < (2, 9)):
                idle -= set(_STREAM.findall(await worker.send(["show sess"])))
            if idle:
                await worker.send(
                    f"set server {b}/{name} state maint;del server {b}/{name}"
                    for b, name in idle
                )
                await self._forget_deleted(worker)

    async def _forget_deleted(self, worker: Worker) -> dict[str, Running]:
        """Keep only the retired servers that exist and that no operator has enabled."""
        running = await worker.servers(self._retired)
        for backend, states in running.items():
            if kept := {
                name: server
                for name, server in self._retired.pop(backend, {}).items()
                if name in states and states[name].is_withdrawn
            }:
                self._retired[backend] = kept
        return {**running}

    async def _wait_for_reload(self) -> None:
        """Wait until HAProxy's new worker process responds after a reload."""
        old, self._old_worker = self._old_worker, ""
        if not old:
            return
        try:
            async with asyncio.timeout(RELOAD_S):
                while True:
                    if await pid_at(self._address) not in (old, ""):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            text = f"no new process {RELOAD_S:g}s after its reload"
            raise ReloadRequiredError("state", text) from None


async def _connected(
    worker: Worker, servers: set[tuple[str, str]]
) -> set[tuple[str, str]]:
    """Return the servers with connections, without listing all streams."""
    text = await worker.send({f"show stat {backend} 4 -1" for backend, _ in servers})
    rows = (line.split(",", 5) for line in text.split("\n"))
    return {(row[0], row[1]) for row in rows if len(row) > 5 and row[4] != "0"}


def _rejected(problem: str, replies: str) -> ReloadRequiredError:
    lines = (
        line for line in replies.split("\n") if "New server registered" not in line
    )
    text = " ".join(" ".join(dict.fromkeys(lines)).split())[:500]
    return ReloadRequiredError("rejected", f"{problem}; HAProxy replied: {text}")
