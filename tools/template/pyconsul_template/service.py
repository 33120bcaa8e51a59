"""Run the template tool's process, including its signals, children and status server.

SIGHUP reloads the configuration and templates. If the new versions are invalid, the
previous versions stay in use. A child process keeps running across a reload unless its
own settings changed.

Optional features are imported on first use, because ``-once`` must start quickly.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
import sys
from collections.abc import AsyncGenerator, Callable, Collection
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.queries import Query
from pyconsul_client.view import Views
from pyconsul_support.platform.signals import forwarded
from pyconsul_support.runtime.daemon import Daemon, background
from pyconsul_support.runtime.exits import BAD_CONFIG, FAILED, OK, STOPPED, ToolError
from pyconsul_support.runtime.lifecycle import PidFileError
from pyconsul_support.system.file_watcher import WatchedFiles
from pyconsul_template.actions.environment import server_environment
from pyconsul_template.actions.rolling import RollingReloader
from pyconsul_template.data.connection import Connection, connection_key
from pyconsul_template.data.providers import Providers
from pyconsul_template.data.source import ViewsLike
from pyconsul_template.engine.runner import Runner
from pyconsul_template.errors import ConfigError, RunError, TemplateError
from pyconsul_template.logs import set_up
from pyconsul_template.once import Handover
from pyconsul_template.output.dry_run import print_to_stdout
from pyconsul_template.settings.addresses import ALL
from pyconsul_template.settings.files import config_files
from pyconsul_template.settings.plans import NONE, RELOAD, RESTART, ChildPlan, Settings

if TYPE_CHECKING:
    from pyconsul_template.actions.child import Child
    from pyconsul_template.coordination import Coordination
    from pyconsul_template.data.dedup import DedupViews
    from pyconsul_template.data.held import HeldViews
    from pyconsul_template.status.page import RenderedOutput
    from pyconsul_template.status.report import Status, WatchStatus

log = logging.getLogger("pyconsul_template")

EXPLAIN_S = 30.0
"""Seconds for which ``-explain`` waits for data before it reports what is missing."""
SYSTEMCTL_POLL_S = 1.0
STOP_WAIT_S = 30.0
"""Seconds for which a stop waits for the checks and commands that are running."""
STOP_NOTICE_S = 1.0
QUIET_S = 0.2
"""Configuration file changes within this many seconds cause a single reload."""


async def serve(
    settings: Settings,
    load: Callable[[], Settings],
    given: ViewsLike | None = None,
    handover: Handover | None = None,
) -> int:
    """Render the templates until the tool finishes or stops; return its exit status.

    ``load`` rereads the configuration for a reload, and raises ``ConfigError`` or
    ``TemplateError`` if it is invalid. ``given`` is static data that templates read
    instead of querying a Consul agent. ``handover`` is from a run without a loop.
    """
    try:
        with Daemon(settings.pid_file) as daemon:
            return await Service(daemon, settings, load, given, handover).run()
    except PidFileError as error:
        log.error("%s: %s", settings.pid_file, error.reason)
        return FAILED


async def _record(runner: Runner, path: Path) -> None:
    """Render once and save the data, which can also reproduce a template's error."""
    from pyconsul_template.output.recording import record

    has_secrets = runner.settings.records_secrets
    try:
        await runner.run()
    except TemplateError:
        record(path, runner.engine.wanted(), has_secrets=has_secrets)
        raise
    record(path, runner.engine.wanted(), has_secrets=has_secrets)


class Service:
    """Runs the tool for the life of the process, across configuration reloads."""

    def __init__(
        self,
        daemon: Daemon,
        settings: Settings,
        load: Callable[[], Settings],
        given: ViewsLike | None,
        handover: Handover | None = None,
    ) -> None:
        self._daemon = daemon
        self._handover = handover or Handover()
        self._static_data = given
        self._settings = settings
        self._load = load
        self._children: list[Child] = []
        self._rolling = RollingReloader(lambda: self._settings.options)
        self._runner: Runner | None = None
        self._is_reloading = False
        """Whether new settings are accepted, but ``_runner`` has the old ones."""
        self._is_reload_undelivered = False
        """Whether the children of a rollout have yet to be told of the last reload."""
        self._is_reload_rejected = False
        self._connection: Connection | None = None
        self._providers = Providers(settings, self)
        self._coordination: Coordination | None = None
        self._held: HeldViews | None = None
        self._shared_views: DedupViews | None = None
        self._is_leader: bool | None = None
        self._is_terminated = False
        """Whether SIGTERM has been forwarded to the children."""
        self._config_files = WatchedFiles(config_files)
        self._started_at = asyncio.get_running_loop().time()

    async def run(self) -> int:
        """Serve the status page and render the templates; return the exit status."""
        daemon = self._daemon
        self._handle_signals()
        for number in tuple(self._handover.signals):
            signal.raise_signal(number)
        self._watch_config()
        try:
            async with (
                self._status_server(),
                background(
                    daemon.systemd.send_heartbeats(self._summary),
                    self._unblock_systemctl(),
                    self._config_files.watch(
                        lambda _: daemon.reload_requested.set(), QUIET_S
                    ),
                ),
            ):
                return await self._run()
        except (ConfigError, ToolError) as error:
            log.error("%s", error)
            return BAD_CONFIG
        finally:
            await self._rolling.aclose()
            if self._connection is not None:
                await self._connection.aclose()
            await asyncio.gather(*(child.aclose() for child in self._children))
            # The children use their credentials until they exit.
            await self._providers.aclose()

    async def _unblock_systemctl(self) -> None:
        """Report readiness early if a command waits in ``systemctl``.

        The unit that it starts can be ordered after this tool. Other commands delay
        readiness, because a later unit might need their result.
        """
        systemd = self._daemon.systemd
        is_waiting = False
        while systemd.active:
            runner, was_waiting, is_waiting = self._runner, is_waiting, False
            if runner and runner.is_passing and not systemd.is_ready:
                from pyconsul_support.platform.process_tree import has_descendant

                is_waiting = has_descendant("systemctl")
                # A start needs all files. A reload only lets a quick call finish.
                is_reload = self._daemon.has_reloaded
                is_due = was_waiting if is_reload else runner.is_ready
                if is_waiting and is_due:
                    systemd.ready()
            await asyncio.sleep(SYSTEMCTL_POLL_S)

    def _status_server(self) -> contextlib.AbstractAsyncContextManager[object]:
        if not self._settings.status_addr:
            return contextlib.nullcontext()
        from pyconsul_support.runtime.status_http import serving
        from pyconsul_template.status.page import TemplatePage

        page = TemplatePage(self.status, self._texts)
        return serving(self._settings.status_addr, page, failure=BAD_CONFIG)

    def _summary(self) -> str:
        from pyconsul_template.status.report import summary

        return summary(self.status())

    def status(self) -> Status | None:
        """Return the tool's status, or ``None`` before rendering has started."""
        from pyconsul_template.status.report import status_of

        if self._runner is None:
            return None
        waits = (self._runner.delivery.commands.gate.waits_for, self._rolling.waits_for)
        return status_of(
            self._runner,
            self._started_at,
            self._children,
            self._is_leader,
            [name for name in waits if name],
            self._watches(self._runner),
            self._providers,
            self._coordination and self._coordination.status(),
            is_reload_rejected=self._is_reload_rejected,
            hides_private_values=self._runner.settings.render_visibility != ALL,
        )

    def _watches(self, runner: Runner) -> WatchStatus | None:
        from pyconsul_template.status.report import WatchStatus

        conn = self._connection
        follows = self._shared_views is not None and not self._is_leader
        if conn is None or follows:
            return None
        held = conn.transport.lanes
        blocking = [
            entry
            for entry in runner.engine.wanted()
            if entry.query.blocking and entry.view.index
        ]
        tier = "polls" if len(blocking) > held else "long polls"
        return WatchStatus(tier=tier, questions=len(conn.views), long_polls=held)

    def _watch_config(self) -> None:
        settings = self._settings
        paths = settings.config_paths if settings.watch_config else ()
        self._config_files.set_paths(Path(path) for path in paths)

    def _texts(self) -> RenderedOutput:
        """Return the data for the status server's ``/render`` endpoint.

        It consists of each template's latest output and the setting that determines
        which HTTP clients are allowed to read it.
        """
        from pyconsul_template.status.page import RenderedOutput

        runner = self._runner
        if runner is None:
            return RenderedOutput(self._settings.render_visibility)
        states = runner.states

        def may_serve(index: int, path: Path) -> bool:
            # A notice replaces the output of a template that reads secrets.
            return states[index].has_secrets or states[index].is_public([path])

        return RenderedOutput(
            runner.settings.render_visibility,
            [plan.output_rules.encoding for plan in runner.settings.templates],
            [state.visible_texts() for state in states],
            may_serve,
        )

    def _handle_signals(self) -> None:
        settings = self._settings
        others = dict.fromkeys(
            forwarded() if settings.children else (), self._forward_signal
        )
        if settings.kill_signal:
            others[signal.SIGTERM] = self._terminate
        self._daemon.handle_signals(
            [settings.kill_signal], settings.reload_signal, others
        )

    def _stop_status(self) -> int:
        return STOPPED if self._settings.exit_code_compat else OK

    def _terminate(self, number: int) -> None:
        """Forward SIGTERM to the children, or stop the tool if none is running."""
        if any(child.pid for child in self._children):
            self._daemon.systemd.stopping()
            self._daemon.count_stop_signal()
            self._is_terminated = True
            self._forward_signal(number)
        else:
            self._daemon.stop(number)

    def _forward_signal(self, number: int) -> None:
        for child in self._children:
            child.send(number)

    def _new_child(self, plan: ChildPlan) -> Child:
        from pyconsul_template.actions.child import Child

        return Child(plan, server_environment(self._settings))

    async def _run(self) -> int:
        settings = self._settings
        self._children = [self._new_child(plan) for plan in settings.children]
        is_preview = settings.dry or settings.explain or self._static_data is not None
        if is_preview or not (settings.rollout or settings.register):
            return await self._run_until_stopped()
        from pyconsul_template.coordination import Coordination

        coordination = self._coordination = Coordination(
            settings,
            self._providers,
            lambda: self._rolling.has_pending,
            self._start_children,
        )
        self._held = coordination.held if settings.rollout else None
        coordination.adapter.children.restart_in_order = lambda child: (
            self._rolling.changed(cast("Child", child), RESTART)
        )
        coordination.supervise(self._children)
        async with background(self._run_until_stopped(), coordination.run()) as tasks:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            try:
                return done.pop().result() or OK
            except RunError as error:
                log.error("%s", error)
                return FAILED

    async def _run_until_stopped(self) -> int:
        while True:
            async with (
                background(self._work(self._settings)) as (work,),
                background(self._next_settings()) as (reload,),
            ):
                status = await self._wait_for_end(work, reload)
            if status is not None:
                return status
            await self._apply_settings(reload.result())

    async def _wait_for_end(
        self, work: asyncio.Task[int], reload: asyncio.Task[Settings]
    ) -> int | None:
        """Wait until the process must exit or the configuration has been reloaded.

        ``work`` is the task that renders the templates, and ``reload`` is the task that
        waits for new settings. Returns the exit status, or ``None`` for a reload.
        """
        while True:
            waited: set[asyncio.Future[int] | asyncio.Task[Settings]]
            waited = {self._daemon.stopped, reload}
            waited |= {work} if not work.done() else set()
            children = self._children
            waited |= {child.done for child in children}
            await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
            for child in children:
                if child.done.done():
                    status = child.done.result()
                    if self._is_terminated:
                        await self._wait_for_other_children()
                        if child.exit_signal == signal.SIGTERM:
                            status = self._stop_status()
                    return await self._shut_down(status)
            if self._daemon.stopped.done():
                log.info("stopped")
                self._daemon.systemd.stopping()
                # A script must not continue as if the files had been written.
                is_unfinished = self._settings.once and not self._has_rendered(work)
                status = STOPPED if is_unfinished else self._stop_status()
                status = await self._shut_down(status)
                # A script must not mistake an interrupted child for a successful one.
                is_interrupted = self._daemon.stopped.result() == signal.SIGINT
                if is_interrupted and any(c.has_failed for c in children):
                    return STOPPED
                return status
            if work.done():
                status = work.result()
                if status or not any(child.is_started for child in children):
                    return await self._stop_children(status)
            if reload.done():
                if (error := reload.exception()) is None:
                    return None
                log.error("%s", error)
                is_config = isinstance(error, ConfigError)
                return await self._shut_down(BAD_CONFIG if is_config else FAILED)

    async def _shut_down(self, status: int) -> int:
        """Stop the children, let running commands finish, and return the exit status.

        The files are updated until the children have exited, because those can still
        serve requests.
        """
        if runner := self._runner:
            runner.delivery.commands.is_stopping = True
        status = await self._stop_children(status)
        if runner and runner.is_passing:
            repeated = self._daemon.stop_repeated.wait()
            async with background(runner.pause(), repeated) as tasks:
                wait = partial(asyncio.wait, tasks, return_when=asyncio.FIRST_COMPLETED)
                done, _ = await wait(timeout=STOP_NOTICE_S)
                if not done:
                    log.warning(
                        "waiting up to %gs for the running command; repeat the stop "
                        "signal to kill it",
                        STOP_WAIT_S,
                    )
                    await wait(timeout=STOP_WAIT_S - STOP_NOTICE_S)
        return status

    def _has_rendered(self, work: asyncio.Task[int]) -> bool:
        has_child = any(child.is_started for child in self._children)
        return has_child or (work.done() and work.result() == OK)

    async def _wait_for_other_children(self) -> None:
        """Wait for the remaining children to exit after SIGTERM has ended one of them.

        The wait is limited to the longest of their kill timeouts.
        """
        others = [child for child in self._children if not child.done.done()]
        if others:
            limit = max(child.plan.command.kill_timeout_s for child in others)
            ended = asyncio.gather(*(child.done for child in others))
            waited = {ended, self._daemon.stopped}
            await asyncio.wait(
                waited, timeout=limit, return_when=asyncio.FIRST_COMPLETED
            )

    async def _apply_settings(self, settings: Settings) -> None:
        """Apply reloaded settings, replacing the children whose settings changed."""
        self._settings = settings
        self._handover.responses.clear()  # The agent or the token might have changed.
        self._watch_config()
        try:
            set_up(settings)
        except ConfigError as error:
            log.error("%s", error)
        self._handle_signals()
        for text in settings.warnings:
            log.warning("%s", text)
        log.warning("configuration reloaded")
        if self._coordination is not None and self._held is not None:
            self._is_reload_undelivered = True
            running = {child.plan.name: child for child in self._children if child.pid}
            for plan in settings.children:
                if (child := running.get(plan.name)) and child.next_plan != plan:
                    child.replace(plan, server_environment(settings))
        kept = {
            c.next_plan: c for c in self._children if c.next_plan in settings.children
        }
        self._children = [c for c in self._children if c.next_plan not in kept]
        await self._stop_children(OK)
        self._children = [
            kept[plan] if plan in kept else self._new_child(plan)
            for plan in settings.children
        ]
        if self._coordination is not None:
            self._coordination.supervise(self._children)

    async def _stop_children(self, status: int) -> int:
        """Stop every child process and return the status with which the tool must exit.

        The result is normally ``status``. If this call stops the tool's only child, the
        result comes from ``Child.stop`` instead.
        """
        children = [child for child in self._children if not child.done.done()]
        ended = await asyncio.gather(*(child.stop(status) for child in children))
        for child in children:
            await child.aclose()
        return ended[0] if len(ended) == len(self._children) == 1 else status

    async def _next_settings(self) -> Settings:
        """Wait for a reload request, reread the configuration and return the new
        settings.

        If the configuration is invalid, the error is logged and this method waits for
        the next request. With ``on_reload_error = "exit"``, the error is raised.
        """
        while True:
            await self._daemon.reload_requested.wait()
            with self._daemon.reloading():
                try:
                    settings = self._load()
                except (ConfigError, TemplateError) as error:
                    if self._settings.on_reload_error != "keep":
                        raise
                    log.error("%s; keeping the previous configuration", error)
                    self._is_reload_rejected = True
                    if isinstance(error, TemplateError) and self._runner:
                        self._runner.report_edits()
                    continue
                self._is_reload_rejected = False
                self._is_reloading = True
                self._daemon.delay_readiness(self._lacks_data, self._is_working)
            if self._runner is not None:
                await self._runner.pause()
            return settings

    def _is_working(self) -> bool:
        return self._is_reloading or bool(self._runner and self._runner.is_passing)

    def _lacks_data(self) -> bool:
        """Return whether a template is blocked, and all others have been applied."""
        if (runner := self._runner) is None or self._is_working():
            return False
        engine, indexes = runner.engine, range(len(runner.states))
        return not (engine.all_rendered() or any(map(engine.is_rendering, indexes)))

    def _after_pass(self, action: str) -> None:
        assert self._runner is not None
        variables, given = self._runner.delivery.variables, action
        paced = self._coordination if self._is_reload_undelivered else None
        self._is_reload_undelivered = False
        for child in self._children:
            action = child.set_variables(variables.for_child(child.plan.name), given)
            restarts = action == RESTART or (
                action == RELOAD and child.core.rules.restarts_on_change
            )
            if (
                paced
                and child.is_started
                and (restarts or child.plan != child.next_plan)
            ):
                paced.adapter.children.restart_for_reload(child)
            elif child.is_started and action != NONE:
                self._rolling.changed(child, action)
        self._start_children()

    def _start_children(self) -> None:
        assert self._runner is not None
        lacks_files = self._runner.delivery.lacks_files
        for child in self._children:
            if not (child.is_started or lacks_files):
                child.start()
                self._rolling.started(child)
        if not self._is_reloading and (self._runner.is_ready or not lacks_files):
            self._daemon.systemd.ready()

    async def _work(self, settings: Settings) -> int:
        is_reload = self._connection is not None
        conn = await self._connection_for(settings)

        def fetched() -> None:
            nonlocal is_first
            if not is_first:
                return
            is_first = False
            if conn.is_new:
                conn.is_new = False
                # These objects are long-lived, so exclude them from garbage collection.
                gc.freeze()
                conn.views.begin()
            if is_reload:
                runner.forget_unused()

        is_first = True
        runner = Runner(settings, print_to_stdout, fetched, self._after_pass)
        runner.read = conn.read
        runner.on_directory_change = self._daemon.reload_requested.set
        if self._runner is not None:
            runner.take_over(self._runner)
        runner.delivery.writer.shows_diff = sys.stdout.isatty()
        self._runner, self._is_reloading = runner, False
        try:
            async with background(
                self._supervised(runner, conn.client, conn.views)
            ) as (work,):
                await asyncio.wait(
                    {work, conn.task}, return_when=asyncio.FIRST_COMPLETED
                )
                if not work.done():
                    conn.task.result()  # The connection task ends only with an error.
                return await work
        except (RunError, TemplateError, ClientError) as error:
            log.error("%s", error)
            return FAILED

    async def _connection_for(self, settings: Settings) -> Connection:
        """Return the connection to Consul, recreated if its settings changed."""
        conn = self._connection
        results: dict[Query, object] = {}
        denials: dict[Query, str] = {}
        if conn is not None and conn.key != connection_key(settings):
            # An unreachable datacenter must not block the other lookups' changes.
            results = conn.results_for(settings.options)
            denials = conn.denials(results)
            await conn.aclose()
            conn = None
        if conn is None:
            conn = self._connection = Connection(settings, self._changed, self.failed)
            conn.transport.responses = self._handover.responses
            conn.views.inherit(results)
            await conn.wait_open()
            for query, kind in denials.items():  # The list must not count as empty.
                conn.views.get(query).omission = kind
        return conn

    def failed(
        self, query: Query, error: Exception, attempts: int | None = None
    ) -> None:
        """Report a failed query to the render loop, which counts the failures."""
        if self._runner is not None:
            self._runner.failed(query, error, attempts)

    def changed(self, query: Query) -> None:
        """Notify the render loop that a query's result has changed."""
        if self._held is not None:
            self._held.changed(query)
        elif self._runner is not None:
            self._runner.changed(query)

    def has_applied(self, queries: Collection[Query]) -> bool:
        """Return whether the output and the children have these queries' results."""
        runner, held, coordination = self._runner, self._held, self._coordination
        if runner is None or self._is_reloading or self._rolling.has_pending:
            return False
        if coordination is not None and coordination.adapter.children.defers():
            return False
        if held is not None and any(map(held.withholds, queries)):
            return False
        are_notified = all(c.is_settled or not c.pid for c in self._children)
        return are_notified and runner.has_delivered(queries)

    def _changed(self, query: Query) -> None:
        if self._shared_views is not None:
            self._shared_views.changed(query)
        else:
            self.changed(query)

    async def _supervised(self, runner: Runner, client: Client, views: Views) -> int:
        settings = self._settings
        async with self._shared(runner, client, views) as consul:
            self._providers.start_run(settings, consul)
            if settings.once:
                await self._providers.fill_sinks()
            if self._coordination is not None:
                await self._coordination.prepare(runner)
            runner.prepare(self._held or self._providers)
            if self._coordination is not None:
                await self._coordination.attach(runner)
            if settings.explain:
                from pyconsul_template.status.report import explanation, status_of

                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(EXPLAIN_S):
                        await runner.run()
                print(explanation(status_of(runner, self._started_at)), end="")
                return OK if runner.engine.all_rendered() else FAILED
            if settings.record is not None:
                await _record(runner, settings.record)
                return OK
            side = [] if settings.once else [runner.watch_files()]
            if settings.telemetry is not None and settings.telemetry.statsd_address:
                from pyconsul_template.status.statsd import report_metrics

                side.append(report_metrics(settings.telemetry, self.status))
            async with background(*side):
                await runner.run()
        return OK

    @contextlib.asynccontextmanager
    async def _shared(
        self, runner: Runner, client: Client, views: Views
    ) -> AsyncGenerator[ViewsLike]:
        """An async context manager that yields the source of the templates' Consul
        data.

        The source reads from the ``-data`` file if one was given. In deduplication
        mode, it shares results with other instances. Otherwise it queries the agent
        directly.
        """
        plan = self._settings.dedup
        if self._static_data is not None or plan is None:
            yield self._static_data or views
            return
        from pyconsul_template.data.dedup import DedupViews

        shared = DedupViews(client, views, self.changed, plan, self._settings)
        self._shared_views = shared
        async with background(shared.run(self._set_leader)):
            try:
                yield shared
            finally:
                self._shared_views = None

    def _set_leader(self, leads: bool) -> None:
        self._is_leader = leads
