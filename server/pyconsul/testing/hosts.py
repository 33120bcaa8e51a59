"""Run test agents on an event loop in a thread or in a child process.

A ``Host`` runs all its agents on one event loop, because agents are mostly idle. A
context variable identifies the agent that wrote each log record, so that each agent has
its own log.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import threading
from collections.abc import Coroutine
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from typing import IO, Any, Protocol

from pyconsul.agent.lifecycle import Lifecycle
from pyconsul.agent.logs.output import LogOutput, open_logs
from pyconsul.agent.main import loop_factory
from pyconsul.lib.system_clock import SystemClock
from pyconsul.testing.settings import Spec, configuration
from pyconsul.types.errors import ConfigError

_agent: ContextVar[str] = ContextVar("pyconsul.testing.agent", default="")
_FINISH_ITERATIONS = 10
_FINISH_S = 5.0


class Host(Protocol):
    """Runs a set of test agents; ``close`` stops them all."""

    def start(self, spec: Spec) -> None:
        """Start an agent without waiting for it to be ready."""
        ...

    def update(self, spec: Spec) -> None:
        """Apply the disturbances in ``spec`` to an agent, if it is running."""
        ...

    def problem(self, name: str) -> str:
        """Return why an agent has stopped, or ``""`` if it is running."""
        ...

    def kill(self, name: str) -> None:
        """Stop an agent, if it is running, without leaving the cluster."""
        ...

    def close(self) -> None:
        """Stop all agents and release their resources."""
        ...


@dataclass
class _RunningAgent:
    task: asyncio.Task[int]
    output: LogOutput
    file: IO[str]
    clock: SystemClock


class LoopAgents:
    """Starts and stops the test agents that run on one event loop.

    All methods must be called on that loop.
    """

    def __init__(self) -> None:
        self._running: dict[str, _RunningAgent] = {}

    async def start(self, spec: Spec) -> None:
        """Start an agent without waiting for it to be ready; raises ``ConfigError``."""
        config = configuration(spec)
        gc.collect()  # a server calls gc.freeze(), which must not pin garbage
        file = open(spec.log, "a", buffering=1, encoding="utf-8")  # noqa: ASYNC230, SIM115
        try:
            output = open_logs(
                config, logging.StreamHandler(file), lambda _: _agent.get() == spec.name
            )
        except (OSError, ValueError) as error:
            file.close()
            raise ConfigError(f"cannot open the log: {error}") from None
        clock = SystemClock()
        clock.step(spec.clock_offset_s)
        life = Lifecycle(
            config,
            output,
            lambda auto_config: configuration(spec, auto_config),
            signals=False,
            clock=clock,
        )
        context = copy_context()
        context.run(_agent.set, spec.name)
        task = asyncio.get_running_loop().create_task(life.run(), context=context)
        self._running[spec.name] = _RunningAgent(task, output, file, clock)

    async def update(self, spec: Spec) -> None:
        """Apply the clock offset in ``spec`` to an agent, if it is running."""
        if running := self._running.get(spec.name):
            running.clock.offset_ns = round(spec.clock_offset_s * 1e9)

    async def problem(self, name: str) -> str:
        """Return why an agent has stopped, or ``""`` if it is running."""
        running = self._running.get(name)
        if running is None:
            return "it was stopped"
        if not running.task.done():
            return ""
        if running.task.cancelled() or running.task.exception() is None:
            return "it has exited"
        return str(running.task.exception())

    async def kill(self, name: str) -> None:
        """Stop an agent abruptly, if it is running."""
        running = self._running.pop(name, None)
        if running is None:
            return
        running.task.cancel()
        with contextlib.suppress(asyncio.CancelledError, Exception):
            await running.task
        running.output.close()
        running.file.close()

    async def close(self) -> None:
        """Stop all agents."""
        await asyncio.gather(*(self.kill(name) for name in list(self._running)))


class ThreadHost:
    """Runs agents in a thread of this process."""

    def __init__(self) -> None:
        self._loop = loop_factory()()
        self._thread = threading.Thread(
            target=self._run, name="pyconsul.testing", daemon=True
        )
        self._agents = LoopAgents()
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def _call[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def start(self, spec: Spec) -> None:
        """Start an agent without waiting for it to be ready."""
        self._call(self._agents.start(spec))

    def update(self, spec: Spec) -> None:
        """Apply the clock offset in ``spec`` to an agent, if it is running."""
        self._call(self._agents.update(spec))

    def problem(self, name: str) -> str:
        """Return why an agent has stopped, or ``""`` if it is running."""
        return self._call(self._agents.problem(name))

    def kill(self, name: str) -> None:
        """Stop an agent abruptly, if it is running."""
        self._call(self._agents.kill(name))

    def close(self) -> None:
        """Stop all agents, the event loop and the thread."""
        self._call(self._agents.close())
        self._call(_finish())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        # Undo the agents' gc.freeze() so that their objects can be collected.
        gc.unfreeze()


async def _finish() -> None:
    """End tasks, async generators and the executor, as ``asyncio.Runner`` does."""
    loop = asyncio.get_running_loop()
    # A connection that was accepted as its agent stopped needs several iterations to
    # reach its handler. Without them, it stays open and warns in a later test.
    for _ in range(_FINISH_ITERATIONS):
        await asyncio.sleep(0)
    if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=_FINISH_S)
    await loop.shutdown_asyncgens()
    await loop.shutdown_default_executor()
