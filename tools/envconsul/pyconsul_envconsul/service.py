"""envconsul's event loop: the child, watches, Vault, the rollout and the status page.

Each part imports its modules when it starts, because many runs need few of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from pyconsul_support.platform import signals
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.daemon import Daemon, background, cancel
from pyconsul_support.runtime.exits import ToolError
from pyconsul_toolkit.supervised_child import ChildProcess, Program
from pyconsul_toolkit.supervisor import Supervisor
from pyconsul_toolkit.watches.debounce import Burst

from .report import Report
from .startup import POLL, Startup

if TYPE_CHECKING:
    from .coordinator import Coordinator
    from .state import Results, State


def supervise(state: State, child: ChildProcess | None, received: Sequence[int]) -> int:
    """Adopt or start the child, and supervise it; return the exit status.

    The caller's signal handlers add to ``received`` until the loop has replaced them.
    """

    async def run() -> int:
        async with Service(state) as service:
            return await service.run(child, received)

    return asyncio.run(run())


def fetch_once(state: State) -> None:
    """Fetch the variables, and let any rollout choose among them; raises ToolError."""

    async def run() -> None:
        async with Service(state) as service:
            await service.prepare()

    asyncio.run(run())


class Service:
    """Keeps the child's environment up to date. Use it with ``async with``."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._daemon = Daemon(systemd=state.notifier)
        self.child = Supervisor(
            state.spawn,
            state.config.rules,
            lambda text: state.log_at("debug", text),
            lambda text: state.log_at("error", text),
        )
        self.child.on_slow_stop = lambda text: state.config.logger.warn(text)
        self.child.on_shared_stop = lambda: state.warn_once(
            "the stop signal also reached other programs in the command's process "
            "group; to signal only the application, give the command as a list, as in "
            'exec { command = ["PROGRAM"] }'
        )
        self._report = Report(state, self.child)
        self.coordinator: Coordinator | None = None
        self._coordinated = state.config.coordination
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._ending: set[asyncio.Task[None]] = set()
        """The tasks that were replaced, and are still cleaning up."""
        self._admitted = asyncio.get_running_loop().create_future()
        self._burst: Burst | None = None
        # A reload waits for Consul's results, then for Vault's, then for the rollout.
        self._awaits_consul = self._awaits_data = self._awaits_rollout = False

    async def __aenter__(self) -> Service:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.child.aclose()
        if (store := self._state.secrets) is not None:
            store.on_change = lambda: None
        await cancel(*self._tasks.values())
        await asyncio.gather(*self._ending, return_exceptions=True)
        if store is not None:  # The child uses its credentials until it exits.
            await store.manager.aclose()

    async def run(self, running: ChildProcess | None, received: Sequence[int]) -> int:
        """Supervise the child until it has ended; return the exit status."""
        state, daemon = self._state, self._daemon
        if running is None:
            if (status := await self._prepare_until_stopped(received)) is not None:
                return status
            received = ()
        self._handle_signals(has_child=True)
        self.child.start(running)
        # A signal can have been queued for the handler of the start.
        daemon.stopped.add_done_callback(lambda _: self.child.quit())
        for number in received:
            self._signalled(number)
        if not self.child.done.done():
            state.notifier.ready()
            self._begin("alive", state.notifier.send_heartbeats(self._report.summary))
            self._begin("reload", self._follow_settings())
        return await asyncio.shield(self.child.done)

    def _begin(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Start a task, instead of any other of that name."""
        self._end(name)
        self._tasks[name] = asyncio.create_task(work)
        self._tasks[name].add_done_callback(self._ended)

    def _end(self, name: str) -> None:
        if (task := self._tasks.pop(name, None)) is not None and task.cancel():
            self._ending.add(task)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._ending.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(f"internal error: {error!r}")

    def _fail(self, reason: str) -> None:
        if self.child.is_started or self._admitted.done():
            self._state.config.logger.error(reason)
            self.child.quit(exits.FAILED)
        else:
            self._admitted.set_result(reason)

    # Signals

    def _handle_signals(self, *, has_child: bool) -> None:
        config = self._state.config
        numbers = {*config.early_stops, config.reload_signal} - {0}
        numbers.update(signals.forwarded() if has_child else ())
        # Otherwise a signal could reach both the previous handler and the loop.
        with signals.blocked(numbers):
            self._daemon.handle_signals((), 0, dict.fromkeys(numbers, self._signalled))

    def _signalled(self, number: int) -> None:
        config = self._state.config
        is_stop = number in (config.kill_signal, *signals.ALWAYS_STOP)
        if number == config.reload_signal and not is_stop:
            self._daemon.reload_requested.set()
        elif not self.child.is_started:
            self._daemon.stop(number)
        elif is_stop:
            config.logger.info(f"stopped by {signals.name_of(number)}")
            self.child.quit()
        else:
            self.child.send(number)

    # The start

    async def _prepare_until_stopped(self, received: Sequence[int]) -> int | None:
        """Wait until the child can start; return the exit status after a signal."""
        state, daemon = self._state, self._daemon
        self._handle_signals(has_child=False)
        for number in received:
            self._signalled(number)
        while True:
            await daemon.run(self.prepare())
            if daemon.stopped.done():
                return state.config.early_status(daemon.stopped.result())
            if not daemon.reload_requested.is_set():
                return None
            daemon.reload_requested.clear()
            self._stop_coordinator()
            await cancel(self._tasks.pop("status", None))
            state.reload_settings()
            self._handle_signals(has_child=False)
            state.held, self.child.core.rules = None, state.config.rules
            self._admitted = asyncio.get_running_loop().create_future()

    async def prepare(self) -> None:
        """Wait for variables with which the child can start; raises ToolError."""
        from .watch import Concurrent

        state = self._state
        async with Concurrent(state.config.options) as io:
            startup = Startup(state, io, self._begin_status)
            if not state.has_rollout:
                await startup.fetch_required()
                return
            state.choose_holding()
            coordinator = self._start_coordinator()
            async with background(self._offer(startup, coordinator)) as (offers,):
                waited = offers, self._admitted
                await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
                if not self._admitted.done():
                    offers.result()
        if reason := self._admitted.result():
            raise ToolError(exits.FAILED, reason)

    async def _offer(self, startup: Startup, coordinator: Coordinator) -> None:
        """Offer the newest variables to the rollout, which can choose earlier ones."""
        state = self._state
        while True:
            await startup.fetch()
            state.update_held()
            coordinator.adapter.changed()
            await asyncio.sleep(POLL)
            self._begin_status()
            if coordinator.is_waiting or state.is_offline:
                startup.lacks_required()

    def _begin_status(self) -> None:
        state = self._state
        if state.config.status_addr and not (state.is_brief or "status" in self._tasks):
            self._begin("status", self._report.serve())

    # The rollout and the registration

    def _start_coordinator(self) -> Coordinator:
        from .coordinator import Coordinator

        coordinator = Coordinator(self._state, self.child, self._proceed)
        self.coordinator, self._coordinated = (
            coordinator,
            self._state.config.coordination,
        )
        coordinator.adapter.failure.add_done_callback(lambda f: self._fail(f.result()))
        if self._state.config.rollout:
            self._report.rollout = coordinator.adapter.status
        self._begin("coordinator", self._coordinate(coordinator))
        return coordinator

    async def _coordinate(self, coordinator: Coordinator) -> None:
        if self._ending:  # The previous one deregisters the same instance.
            await asyncio.wait(self._ending)
        try:
            await coordinator.adapter.run()
        except Exception as error:
            problem = f"rollouts and registration have stopped: {error!r}"
            coordinator.adapter.children.detach()
            if self.child.is_started:
                self._state.config.logger.error(problem)
            else:
                self._fail(problem)

    def _stop_coordinator(self) -> None:
        if self.coordinator is not None:
            self.coordinator.adapter.children.forget_reload()
            self.coordinator.adapter.children.detach()
        self.coordinator, self._report.rollout = None, lambda: None
        self._end("coordinator")

    def _replace_coordinator(self) -> None:
        """Apply new ``rollout`` and ``register`` blocks to the running child."""
        state = self._state
        self._stop_coordinator()
        self._coordinated = state.config.coordination
        state.choose_holding()
        state.update_held()
        if state.held is not None:
            state.held.reset(state.applied)
        if state.held is not None or state.config.register is not None:
            self._start_coordinator()

    def _proceed(self) -> None:
        if not self._admitted.done():
            self._admitted.set_result("")
        if self._awaits_rollout:
            self._finish_reload()

    # Changes

    def _begin_watch(self) -> None:
        state = self._state
        self._end("watch")
        if state.config.sources:
            from .watch import Watch

            watch = Watch(state, self._on_results, self._update)
            self._report.watch_problem = watch.problem
            self._begin("watch", watch.run())
        else:
            self._report.watch_problem, self._awaits_consul = lambda: "", False
            state.set_results({})
        if state.uses_vault:
            state.start_secrets().on_change = self._update
            self._update()

    def _on_results(self, results: Results) -> None:
        self._awaits_consul = False
        self._state.set_results(results)
        self._update()

    def _update(self) -> None:
        """Merge the latest results of Consul and Vault, and act on any change."""
        state, store, before = self._state, self._state.secrets, self._state.variables
        if store is not None and store.fatal_error:
            store.on_change = lambda: None
            self._fail(store.fatal_error)
            return
        secrets = store.results() if store else {}
        is_watching = self._awaits_data or not state.config.once
        if secrets is None or not is_watching:
            return
        if self._awaits_consul and not (store and self._reloads_without_consul()):
            return
        if not state.merge(secrets, is_running=True):
            return
        if self._awaits_data:
            self._reloaded()
        else:
            state.update_held()
            self._settle()
        if state.variables != before:
            state.counts["changes"] += 1
            state.write_cache()

    def _reloads_without_consul(self) -> bool:
        """Let a reload use the last results if it would hold back a credential."""
        from pyconsul_toolkit.vault.revocation import Urgency

        state = self._state
        is_needed = state.secrets and state.secrets.manager.urgency >= Urgency.DUE
        if is_needed and self._report.watch_problem() and state.reuse_results():
            self._awaits_consul = False
        return not self._awaits_consul

    def _settle(self) -> None:
        """React to changed variables after the quiet period of the ``wait`` setting."""
        state, now = self._state, asyncio.get_running_loop().time()
        if state.held is not None and self.coordinator is not None:
            self.coordinator.adapter.changed()
        elif state.is_child_outdated and self._burst is None:
            self._burst = Burst(*state.config.wait, now)
            self._begin("settle", self._apply_when_quiet(self._burst))
        elif state.is_child_outdated and self._burst is not None:
            self._burst.changed(now)

    async def _apply_when_quiet(self, burst: Burst) -> None:
        state, now = self._state, asyncio.get_running_loop().time
        if "command" in self._tasks:  # One command runs at a time.
            await asyncio.wait([self._tasks["command"]])
        while (left := burst.left(now())) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left)
        self._burst, config = None, state.config
        if state.held is not None or not state.is_child_outdated:
            return
        state.mark_applied()
        if config.restarts:
            config.logger.info("the environment changed")
            self.child.changed()
        elif config.on_change == "command":
            self._begin(
                "command", self._run_command(Program.of(config.on_change_value))
            )
        elif config.on_change == "exit":
            self.child.quit(exits.OK)

    async def _run_command(self, program: Program) -> None:
        logger = self._state.config.logger
        try:
            spawn = partial(ChildProcess.spawn, is_detached=True)
            command = self._state.start(program, spawn)
        except ToolError as error:
            logger.error(str(error))
            return
        if status := await command.wait():
            logger.warn(f"the change command exited with status {status}")

    # Reloads

    async def _follow_settings(self) -> None:
        """Start the watches, and start them again for each reload of the settings."""
        state, daemon = self._state, self._daemon
        if self.child.core.is_ending:  # The imports would delay the exit.
            await asyncio.sleep(POLL)
        if self.coordinator is None:
            self._replace_coordinator()
        self._begin_status()
        if not state.config.once:
            self._begin_watch()
        while True:
            await daemon.reload_requested.wait()
            with daemon.reloading():
                if is_accepted := state.reload_settings():
                    daemon.delay_readiness(lambda: bool(self._report.watch_problem()))
            if is_accepted:
                state.counts["reloads"] += 1
                self._awaits_consul = self._awaits_data = True
                self._handle_signals(has_child=True)
                self._begin_watch()
                if self.coordinator is not None:
                    self.coordinator.adapter.refresh()

    def _reloaded(self) -> None:
        """Choose the variables for the reloaded settings."""
        state, config, held = self._state, self._state.config, self._state.held
        self._awaits_data = False
        self.child.core.rules = config.rules
        state.choose_holding()
        if config.coordination != self._coordinated or state.held is not held:
            self._replace_coordinator()
        elif self.coordinator is not None:
            state.update_held()
            adapter = self.coordinator.adapter
            adapter.quiet = config.wait
            self._begin("reconnect", adapter.link.reconnect(config.options))
        if config.once:
            self._end("watch")
        if config.rollout and self.coordinator is not None:
            self._awaits_rollout = True
            self.coordinator.adapter.reload()
        else:
            self._finish_reload()

    def _finish_reload(self) -> None:
        """Restart the child, unless ``on_reload`` keeps an unchanged one."""
        state, config = self._state, self._state.config
        self._awaits_rollout = False
        if self.coordinator is not None:
            self.coordinator.adapter.children.forget_reload()
        if defect := state.defect_of(state.allowed):  # A rollout holds that value.
            config.logger.warn(f"{defect}; the child keeps its environment")
        elif config.on_reload == "changed" and state.is_start_unchanged:
            state.mark_applied()
            config.logger.info("the child's command and environment are unchanged")
        else:
            state.mark_applied()
            config.logger.info("the environment changed")
            if self.coordinator is None:
                self.child.changed(force=True)
            else:
                self.coordinator.adapter.children.restart_for_reload(self.child)
        self._settle()
        state.notifier.ready()
