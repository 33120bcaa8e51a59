"""The lifecycle of an agent process: signals, node ID, PID file and exit status.

If startup fails, the components that had started are stopped, and a ``StartError``
names the step that failed. Cancelling ``Lifecycle.run`` stops the agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import signal
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pyconsul import __version__
from pyconsul.agent.components import Components, Shutdown
from pyconsul.agent.crash_history import CrashHistory
from pyconsul.agent.data_dir import lock_data_dir, read_node_id
from pyconsul.agent.host import host_node_id
from pyconsul.agent.logs.output import LogOutput
from pyconsul.agent.preflight import validate_config
from pyconsul.agent.restart.program import Program
from pyconsul.agent.restart.successor import Successor
from pyconsul.config.model import AgentConfig
from pyconsul.lib.futures import open_in_thread
from pyconsul.lib.garbage import collection_paused
from pyconsul.lib.operations import Registry
from pyconsul.lib.request_queue import request_queue
from pyconsul.lib.system_clock import SystemClock
from pyconsul.lib.tasks import Tasks
from pyconsul.types.errors import ConsulError, StartError, format_os_error
from pyconsul_support.platform import signals
from pyconsul_support.platform.permissions import make_directories
from pyconsul_support.runtime.notify import Notifier, for_this_process
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_toolkit.watches.plans import WatchPlan

log = logging.getLogger("agent")
GRACEFUL_S = 15.0
START_S = 40.0
"""Seconds after which the agent reports readiness even if it still waits for servers.

systemd kills a starting service after 90 s. The manual promises 45 s, which includes
the start of the interpreter.
"""
LoadConfig = Callable[[Mapping[str, Any]], AgentConfig]
"""A function that builds the agent configuration again from its flags and files.

Its argument is the auto-config settings to merge in.
"""


def node_id(config: AgentConfig) -> str:
    """Return the agent's node ID and save it in ``data_dir``.

    A configured ID is preferred over a previously saved ID. If there is neither, a new
    ID is generated.
    """
    path = os.path.join(config.data_dir, "node-id") if config.data_dir else ""
    chosen = config.node_id
    if not chosen and path:
        chosen = read_node_id(path)
    if not chosen and not config.disable_host_node_id:
        chosen = host_node_id()
    if not chosen:
        chosen = str(uuid.uuid4())
    if path:
        try:
            make_directories(config.data_dir, 0o700)
            # A rewrite fails on a full disk, and one by another user would make the
            # file unreadable for Consul.
            if not _has_content(path, chosen.encode()):
                replace_file(path, chosen.encode())
        except OSError as error:
            raise StartError(
                f"failed to setup node ID: {format_os_error(error)}"
            ) from None
    return chosen


def _has_content(path: str, content: bytes) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(len(content) + 1) == content
    return False


class Lifecycle:
    """Builds and runs one agent, from startup to shutdown.

    If ``signals`` is true, the agent handles the process's signals and must run in the
    main thread. With a ``program``, it can restart in place, and with a ``successor``,
    it starts by taking over.
    """

    def __init__(
        self,
        config: AgentConfig,
        output: LogOutput,
        load_config: LoadConfig,
        *,
        signals: bool = True,
        clock: SystemClock | None = None,
        program: Program | None = None,
        successor: Successor | None = None,
    ) -> None:
        self._program = program
        self._successor = successor
        self._lock = -1
        self._clock = clock
        self._config = config
        self._handles_signals = signals
        self._output = output
        self._load_config = load_config
        self._shutdown = Shutdown()
        self._leaving: asyncio.Task[None] | None = None
        self._systemd = for_this_process() if signals else Notifier({})
        self._parts: Components | None = None
        self._crashes = CrashHistory(config.data_dir)
        self._is_signalled = False

    async def run(self) -> int:
        """Run the agent until it shuts down, and return the exit status.

        Raises ``StartError`` if the agent cannot start.
        """
        request_queue(asyncio.get_running_loop()).limit()
        Registry().install()
        self._output.report_failures()
        async with contextlib.AsyncExitStack() as closing:
            if self._systemd.active:
                tasks = Tasks()
                closing.push_async_callback(tasks.stop)
                tasks.start(self._systemd.send_heartbeats(self._status_line, START_S))
            try:
                parts = await self._started(closing)
            except ConsulError as error:
                raise StartError(str(error)) from error
            except OSError as error:
                raise StartError(format_os_error(error)) from error
            if parts is not None:
                self._log_start()
                await parts.run()
                self._systemd.stopping()
        log.info("Exit code: code=%d", self._shutdown.status)
        return self._shutdown.status

    def _log_start(self) -> None:
        if self._successor is not None and self._successor.is_bridge:
            log.info("Serving until the main process has loaded: pid=%d", os.getpid())
            return
        log.info("Started pyconsul: version=%s", __version__)
        log.info("Restart complete" if self._successor else "Consul agent running!")

    def _status_line(self) -> str:
        return self._parts.status_line() if self._parts else "starting"

    def _record_exit(self, kind: type[BaseException] | None, *_: object) -> None:
        """Count a fatal error as a crash, unless it has only prevented the start.

        Starts also fail on a healthy host, for example until it has its address.
        """
        has_failed = self._shutdown.status != 0 and not self._is_signalled
        if kind in (None, StartError, asyncio.CancelledError) and not has_failed:
            self._crashes.record_stop()

    async def _started(self, closing: contextlib.AsyncExitStack) -> Components | None:
        """Start the agent and return its components.

        Return ``None`` if a signal aborted the startup.
        """
        loop = asyncio.get_running_loop()
        starting = loop.create_task(self._start(closing))
        if self._handles_signals and self._successor is None:
            self._install_signal_handlers(starting)
        try:
            await asyncio.wait([starting])
        finally:
            # Cancelling this task must also cancel the startup task.
            starting.cancel()
            await asyncio.wait([starting])
        if self._successor is not None and _has_started(starting):
            # Only now can a stop leave the cluster, so the signals have been held.
            self._install_signal_handlers(starting)
            self._successor.held.repeat()
        return None if starting.cancelled() else starting.result()

    async def _start(self, closing: contextlib.AsyncExitStack) -> Components:
        config = self._config
        warning_texts = list(config.warnings)
        watches = validate_config(config, warning_texts)
        for warning in warning_texts:
            log.warning("%s", warning)
        if self._successor is not None:
            return await self._take_over(self._successor, watches, closing)
        # These two modules import the server, which most client agents do not need.
        if _has_raft_directory(config.data_dir):
            from pyconsul.agent.cluster.log_rules import mark_unversioned_log

            mark_unversioned_log(config.data_dir)
        undo_lock = await lock_data_dir(
            config.data_dir, closing, on_locked=self._keep_lock
        )
        if not (config.server and _has_raft_directory(config.data_dir)):
            return await self._start_parts(watches, closing)
        from pyconsul.agent.takeover.importer import Importer

        importer = Importer(Path(config.data_dir, "raft"))
        # Consul's locks are held until the ports are open, so that it cannot start.
        try:
            try:
                await _finish_in_thread(importer.prepare)
            except StartError:
                undo_lock()
                raise
            return await self._start_parts(watches, closing, importer.commit)
        finally:
            await _finish_in_thread(importer.close)

    def _keep_lock(self, descriptor: int) -> None:
        self._lock = descriptor

    async def _start_parts(
        self,
        watches: Sequence[WatchPlan],
        closing: contextlib.AsyncExitStack,
        commit_import: Callable[[], None] | None = None,
    ) -> Components:
        self._crashes.record_start()
        closing.push(self._record_exit)
        parts = await self._create_parts()
        # Creating the parts has checked the TLS files and the rest of the settings.
        if commit_import is not None:
            await _finish_in_thread(commit_import)
        await parts.start(watches, closing)
        if pid_file := self._config.pid_file:
            _write_pid(pid_file, os.getpid())
            closing.callback(_remove, pid_file)
        return parts

    async def _create_parts(self) -> Components:
        config = self._config
        auto_config = None

        def load_config() -> AgentConfig:
            received = auto_config.saved.settings() if auto_config else {}
            return self._load_config(received)

        if config.raw.get("auto_config", {}).get("enabled"):
            from pyconsul.agent.cluster.auto_config_client import AutoConfig

            auto_config = await AutoConfig.load(config)
            config = replace(load_config(), node_id=config.node_id)
            if self._successor is not None:
                self._successor.check_identity(config)
        with collection_paused():
            parts = self._parts = Components(
                config,
                self._output,
                load_config,
                self._systemd,
                self._shutdown,
                self._clock,
                self._crashes.recent,
                self._program,
                self._successor and self._successor.offer,
                auto_config,
            )
        if parts.restarter is not None:
            parts.restarter.lock = self._lock
        return parts

    async def _take_over(
        self,
        successor: Successor,
        watches: Sequence[WatchPlan],
        closing: contextlib.AsyncExitStack,
    ) -> Components:
        """Start in place of a running agent, which shares its lock of ``data_dir``."""
        offer, pid_file = successor.offer, self._config.pid_file
        self._lock = offer.lock
        closing.callback(os.close, offer.lock)
        self._crashes.load()
        parts = await successor.prepare(self._create_parts())
        restarter = parts.restarter
        assert restarter is not None
        await successor.prepare(
            restarter.parts.prepare(offer, is_bridge=successor.is_bridge)
        )
        if pid_file:
            _write_pid(pid_file, successor.main_pid)
        state = await successor.receive_state()

        def commit() -> None:
            successor.commit(state)
            closing.push(self._record_exit)
            if pid_file:
                closing.callback(_remove, pid_file)
            restarter.continue_from(state.restart, is_bridge=successor.is_bridge)

        await parts.take_over(watches, closing, offer, state, commit)
        if successor.is_bridge:
            restarter.hand_back(successor.channel, lambda: self._shutdown.now(1))
        elif state.must_reload:
            with restarter.parts.keeping_tokens():
                parts.reload_and_log()
        return parts

    def _install_signal_handlers(self, starting: asyncio.Task[Components]) -> None:
        """Install the agent's handlers for ``SIGINT``, ``SIGTERM`` and ``SIGHUP``.

        ``starting`` is the task that starts the agent. The same handlers are used
        during and after startup, because a signal could be lost while handlers are
        being replaced.
        """
        loop, config = asyncio.get_running_loop(), self._config
        interrupted = not config.skip_leave_on_interrupt
        terminated = config.leave_on_terminate

        def reload() -> None:
            if _has_started(starting):
                log.info("Caught: signal=hangup")
                starting.result().reload_and_log()
            else:
                early = "cannot reload before agent started"
                log.error('Caught: signal=hangup error="%s"', early)

        stop = self._stop
        signals.add_handler(
            loop, signal.SIGINT, stop, starting, "interrupt", interrupted
        )
        signals.add_handler(
            loop, signal.SIGTERM, stop, starting, "terminated", terminated
        )
        signals.add_handler(loop, signals.SIGHUP, reload)

    def _stop(
        self, starting: asyncio.Task[Components], name: str, graceful: bool
    ) -> None:
        log.info("Caught: signal=%s", name)
        self._is_signalled = True
        if not _has_started(starting):
            starting.cancel()
            self._shutdown.status = _stop_exit_code()
            return
        if self._shutdown.event.is_set() or self._leaving is not None:
            # A second signal forces an immediate exit.
            self._shutdown.now(1)
            return
        if graceful:
            log.info("Gracefully shutting down agent...")
            leaving = self._leave(starting.result())
        else:
            log.info("Graceful shutdown disabled. Exiting")
            leaving = starting.result().stop(_stop_exit_code())
        self._leaving = asyncio.get_running_loop().create_task(leaving)

    async def _leave(self, parts: Components) -> None:
        try:
            async with asyncio.timeout(GRACEFUL_S):
                await parts.leave()
        except TimeoutError:
            log.error("Timed out on graceful leave")
            self._shutdown.now(1)


async def _finish_in_thread(step: Callable[[], None]) -> None:
    """Run a step in a thread. A cancellation waits for its end."""
    await open_in_thread(step, lambda _: None)


def _has_raft_directory(data_dir: str) -> bool:
    return bool(data_dir) and os.path.isdir(os.path.join(data_dir, "raft"))


def _stop_exit_code() -> int:
    """Return the exit status of an agent that a signal stops without a graceful leave.

    The default is 1, as in Consul. ``PYCONSUL_STOP_EXIT_CODE`` overrides it, because a
    supervisor treats 1 as an error.
    """
    text = os.environ.get("PYCONSUL_STOP_EXIT_CODE") or "1"
    if text.isascii() and text.isdigit() and len(text) <= 3 and int(text) < 256:
        return int(text)
    log.warning("PYCONSUL_STOP_EXIT_CODE must be a number from 0 to 255; using 1")
    return 1


def _has_started(starting: asyncio.Task[Components]) -> bool:
    """Return whether ``starting``, the task that starts the agent, has succeeded."""
    if not starting.done() or starting.cancelled():
        return False
    return starting.exception() is None


def _write_pid(path: str, pid: int) -> None:
    try:
        with open(path, "w", encoding="ascii") as file:
            file.write(f"{pid}\n")
    except OSError as error:
        text = f"Could not open pid file: {format_os_error(error)}"
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise StartError(text) from None
        log.error("%s", text)


def _remove(path: str) -> None:
    if not os.path.isfile(path):
        return
    with contextlib.suppress(OSError):
        os.unlink(path)
