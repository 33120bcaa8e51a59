"""Run envconsul: fetch the variables, start the child, and restart it on changes."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from types import FrameType
from typing import TYPE_CHECKING

from pyconsul_client.advice import OmissionWarnings
from pyconsul_client.backoff import Backoff
from pyconsul_client.errors import reason_of
from pyconsul_support.platform.signals import set_handler
from pyconsul_toolkit import exits
from pyconsul_toolkit.environ import inherited_environment
from pyconsul_toolkit.exits import ToolError
from pyconsul_toolkit.lifecycle import Lifecycle
from pyconsul_toolkit.notify import NAMES, Notifier
from pyconsul_toolkit.supervisor import Program, Supervisor

from .environment import collect, drop_oversized, encoded, filtered
from .fetch import fetch_all

if TYPE_CHECKING:
    from pyconsul_toolkit.prometheus import Metric
    from pyconsul_toolkit.rollout.stamps import Candidate
    from pyconsul_toolkit.status_http import StatusServer

    from .config import CommandLine, Config
    from .coordinator import Coordinator
    from .environment import Variables
    from .held_variables import Held, HeldVariables
    from .secret_store import SecretStore
    from .sources import QueryResult, Source, SourceQuery
    from .watch import Watch

WARN_INTERVAL = 10.0
"""Seconds between warnings about missing required variables.

This is also the delay before a crashed watch thread is restarted.
"""
POLL = 1.0
_COUNTERS = {
    "changes": "Changes of the variables.",
    "errors": "Failed requests to Consul.",
    "reloads": "Reloads of the settings.",
    "restarts": "Restarts of the child.",
}
WATCH_DELAY = 0.1
"""Seconds between the child's start and the start of the blocking queries.

The delay lets the child start, or a short command finish, undisturbed.
"""


class EarlySignal(BaseException):
    """Raised when a stop or reload signal arrives before the child has started.

    ``status`` is the exit status for a stop signal, or 0 for the reload signal.
    """

    def __init__(self, status: int) -> None:
        self.status = status


class Runner:
    """Runs the child and keeps its environment in sync with Consul and Vault."""

    def __init__(self, line: CommandLine, config: Config) -> None:
        self.config = config
        self._line = line
        self._parent: Variables = inherited_environment()
        self._environ: dict[str, str] = dict(os.environ)
        self._variables: Variables = {}
        self._from_consul: Variables | None = {}
        """The variables from Consul; ``None`` from a reload until its results."""
        self.secrets: SecretStore | None = None
        self._from_vault: Mapping[SourceQuery, QueryResult] = {}
        self._applied: Variables = {}
        """The variables that the child was started with or last notified of."""
        self._watch: Watch | None = None
        self._results: Mapping[SourceQuery, QueryResult] = {}
        """The results from which ``_from_consul`` was built; empty for the cache."""
        self._held: HeldVariables | None = None
        self._coordinator: Coordinator | None = None
        self._coordinated = config.coordination
        self._supervisor: Supervisor | None = None
        self._first_change: float | None = None
        self._forced = False
        self._given: tuple[list[str], Mapping[bytes, bytes]] = ([], {})
        """The command and environment that were last given to the supervisor."""
        self._counts = {"changes": 0, "errors": 0, "reloads": 0}
        self._status: StatusServer | None = None
        self._warned: set[str] = set()
        self._omissions = OmissionWarnings(self._warn_once)
        self._notifier = Notifier(self._environ if config.notify else {})
        if config.notify and not line.replace:
            for name in NAMES:
                self._parent.pop(name, None)

    def environment(self) -> Mapping[bytes, bytes]:
        """Return the full environment for a child process that is about to start.

        This method also records which variables the child gets, so that the child is
        restarted only if they change afterwards.
        """
        self._mark_applied()
        self._given = self._next()
        return self._given[1]

    @property
    def _allowed(self) -> Variables:
        """The newest variables, except those that a rollout holds back."""
        return self._variables if self._held is None else self._held.variables

    def _mark_applied(self) -> None:
        self._applied = self._allowed

    @property
    def is_child_outdated(self) -> bool:
        """Whether the child would now get another environment than it has."""
        allowed, applied = self._allowed, self._applied
        return allowed != applied and self._received(allowed) != self._received(applied)

    def _received(self, variables: Variables) -> Variables:
        return drop_oversized(self._full_environment(variables), self._warn_once)

    def _next(self) -> tuple[list[str], Variables]:
        """Return the argv and the environment with which the child would start now."""
        return self.config.program.argv, self._received(self._allowed)

    def _full_environment(self, variables: Variables) -> Variables:
        exported = self.config.vault.exported.items()
        vault = {encoded(name): encoded(value) for name, value in exported}
        base = {} if self.config.pristine else self._parent | vault
        return filtered(base | variables, self.config.filter)

    def fetch_variables(self) -> Variables:
        """Fetch once and return the filtered variables, for ``-format``."""
        self._fetch_once()
        return filtered(self._variables, self.config.filter)

    def before_and_after(self) -> tuple[Variables, Variables]:
        """Return the child's previous and next environment, which ``-diff`` compares.

        The previous environment is built from the cached variables. Without a cache, it
        is envconsul's own environment. The cache is not updated. Raises ToolError if
        the variables cannot be fetched.
        """
        kept = self._cached()
        before = self._parent if kept is None else self._full_environment(kept)
        self._fetch_once()
        return before, self._full_environment(self._variables)

    def exec_command(self) -> None:
        """Fetch the variables and replace this process with the command.

        Never returns. Raises ToolError.
        """
        self._fetch_once()
        self._line.logins.close()
        from .exec_replace import exec_command

        argv = self.config.program.argv
        exec_command(argv, self.environment(), self._notifier.ready)

    def run(self) -> int:
        """Run until the child exits or a stop signal; return the exit status."""
        with Lifecycle(self.config.pid_file, self._notifier), ExitStack() as cleanup:
            cleanup.callback(self._stop_secrets)
            while True:
                try:
                    self._install_early_handlers()
                    self._fetch_required()
                    return self._supervise()
                except EarlySignal as error:
                    if error.status:
                        return error.status
                    self._reload_settings()
                finally:
                    tasks = (self._watch, self._coordinator, self._status)
                    for task in filter(None, tasks):
                        task.stop()
                    self._status = self._coordinator = None

    def status(self) -> dict[str, object]:
        """Return the document that the ``/status`` endpoint serves.

        It lists the names of the variables, but never their values.
        """
        supervisor = self._supervisor
        status: dict[str, object] = {
            "child": {
                "pid": supervisor.pid if supervisor else 0,
                "restarts": self._restarts,
                "running": self._is_child_up,
            },
            "counts": dict(self._counts),
            "missing": self._missing(),
            "sources": [source.query[0] for source in self.config.sources]
            + [f"vault:{source.request}" for source in self.config.secrets],
            "variables": sorted(os.fsdecode(name) for name in self._variables),
        }
        if self.secrets is not None:
            import msgspec

            status["vault"] = msgspec.to_builtins(self.secrets.manager.status())
        if rollout := self._coordinator and self._coordinator.status():
            import msgspec

            status["rollout"] = msgspec.to_builtins(rollout)
        return status

    def metrics(self) -> Iterator[Metric]:
        """Yield the samples for ``/metrics``."""
        from pyconsul_toolkit.prometheus import Metric

        counts = self._counts | {"restarts": self._restarts}
        for name, text in _COUNTERS.items():
            yield Metric(f"{name}_total", "counter", text, counts[name])
        yield Metric("child_up", "gauge", "Whether the child runs.", self._is_child_up)
        text = "Variables from Consul and Vault."
        yield Metric("variables", "gauge", text, len(self._variables))
        if self.secrets is not None:
            from pyconsul_toolkit.vault.status import vault_metrics

            yield from vault_metrics(self.secrets.manager.status())
        if rollout := self._coordinator and self._coordinator.status():
            from pyconsul_toolkit.rollout.status import rollout_metrics

            yield from rollout_metrics(rollout)

    def _install_early_handlers(self) -> None:
        """Install the signal handlers that are in effect until the child starts.

        They raise ``EarlySignal`` on a stop signal or the reload signal.
        """

        def stop(number: int, frame: FrameType | None) -> None:
            ours = number == self.config.kill_signal
            raise EarlySignal(exits.STOPPED if ours else 128 + number)

        def reload(number: int, frame: FrameType | None) -> None:
            raise EarlySignal(0)

        stops = {int(signal.SIGINT), int(signal.SIGTERM), self.config.kill_signal}
        for number in stops - {0}:
            set_handler(number, stop)
        if self.config.reload_signal:
            set_handler(self.config.reload_signal, reload)

    def _fetch_once(self) -> None:
        try:
            self._fetch_required()
        finally:
            if self._coordinator is not None:
                self._coordinator.stop()
            self._stop_secrets()

    def _fetch_required(self) -> None:
        config = self.config
        started = warned_at = time.monotonic()
        while True:
            self._fetch()
            now = time.monotonic()
            if names := ", ".join(self._missing()):
                limit = config.missing_timeout
                if limit is None and self._is_brief:
                    limit = 0.0
                if limit is not None and now - started >= limit:
                    raise ToolError(exits.FAILED, f"required and missing: {names}")
                if now - warned_at >= WARN_INTERVAL:
                    warned_at = now
                    config.logger.warn(f"waiting for: {names}")
                self._begin_status()
                time.sleep(POLL)
            elif self._admit():
                return
            else:
                self._begin_status()

    def _admit(self) -> bool:
        """Return whether the child can start, after a short wait for any rollout."""
        config, coordinator = self.config, self._coordinator
        is_offline = bool(config.sources) and not self._results
        if not (is_offline and coordinator):
            self._choose_holding()
        if (held := self._held) is None:
            return True
        if coordinator is None and (config.rollout is None or is_offline):
            held.accept(held.newest)
            return True
        cached, cache = self._cached(), config.variable_cache
        fallback = None
        if cache is not None and cached is not None:
            fallback = held.fallback(cached, cache.read_secrets())
        if coordinator is None:
            coordinator = self._make_coordinator(fallback)
            assert coordinator is not None
            coordinator.start()
        elif not is_offline:
            coordinator.announce(fallback)
        return coordinator.wait_for_start(POLL)

    def _choose_holding(self) -> None:
        """Start or stop holding variables back, as the settings require."""
        config, cache = self.config, self.config.variable_cache
        is_locked = config.restart_lock and config.restarts and not self._is_brief
        if self._line.prints or not (config.rollout or is_locked):
            self._held = None
        elif self._held is None:
            from .held_variables import HeldVariables

            self._held = HeldVariables(config, cache.read_memory() if cache else b"")
        if self._held is not None:
            results = {**self._results, **self._from_vault}
            self._held.update(self.config, self._from_consul or {}, results)

    def _fetch(self) -> None:
        # Consul comes first, so that no credential is created for a run that fails.
        variables, is_fresh = self._fetch_consul()
        self._variables = self._from_consul = variables
        if (store := self._start_secrets()) is not None:
            results = self._from_vault = store.wait(self._begin_status)
            self._variables = variables | self._collect(self.config.secrets, results)
        if is_fresh and not self.config.rollout:
            self.write_cache()

    def _start_secrets(self) -> SecretStore | None:
        """Return the running Vault client, or ``None`` if Vault is not used."""
        config, line = self.config, self._line
        renews = config.vault.renew_token and not line.is_brief
        if self.secrets is None and (config.secrets or renews):
            from .secret_store import SecretStore

            self.secrets = SecretStore(
                config,
                config.variable_cache.read_secrets() if config.variable_cache else {},
                once=self._is_brief,
                is_dry=line.diff,
            )
        return self.secrets

    def _stop_secrets(self) -> None:
        store, self.secrets = self.secrets, None
        if store is not None:
            store.on_change = lambda: None
            store.stop()

    def _fetch_consul(self) -> tuple[Variables, bool]:
        """Fetch the variables from Consul; return them and whether the fetch succeeded.

        If the fetch fails, the cached variables are returned. If there is no cache
        either, ToolError is raised. The ``start_without_consul`` setting replaces that
        error with an empty set of variables.
        """
        config = self.config
        cached = self._cached()
        if cached is None and config.start_without_consul:
            cached = {}
        backoff = config.consul.retry.delays(once=True)
        if cached is not None and not config.consul.retry.attempts:
            # With a fallback available, try only once; the views retry later.
            backoff = Backoff(0.0, 0.0, retries=0)
        try:
            results = fetch_all(
                config,
                backoff,
                self._wait_for_consul,
                self._omissions,
                once=self._is_brief,
            )
        except ToolError as error:
            if cached is None or error.status == exits.BAD_CONFIG:
                raise
            what = f"{len(cached)} cached variables" if cached else "no variables"
            self._warn_once(f"{error}; continuing with {what}")
            self._results = {}
            return cached, False
        self._results = results
        return self._collect(config.sources, results), True

    def _collect(
        self, sources: Sequence[Source], results: Mapping[SourceQuery, QueryResult]
    ) -> Variables:
        config = self.config
        return collect(
            sources,
            results,
            sanitize=config.sanitize,
            upcase=config.upcase,
            dropped=self._warn_once,
        )

    def _missing(self) -> list[str]:
        return [
            name
            for name in self.config.required
            if encoded(name) not in self._variables
        ]

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self.config.logger.warn(text)

    def write_cache(self) -> None:
        """Save the variables from Consul, or with a rollout those that have passed."""
        cache, held = self.config.variable_cache, self._held
        if cache is None or self._line.diff:
            return
        variables, memory = self._from_consul or {}, b""
        secrets = self.secrets.cacheable() if self.secrets else {}
        if self.config.rollout:
            if held is None:
                return
            if content := held.cache_content():
                variables, secrets = content[0], {**secrets, **content[1]}
            elif (cached := self._cached()) is not None:
                variables, secrets = cached, cache.read_secrets()
            else:
                return
            memory = held.dumped_memory()
        try:
            cache.write(variables, secrets, memory)
        except OSError as error:
            self.config.logger.warn(f"{cache.path}: {reason_of(error)}")

    def _cached(self) -> Variables | None:
        cache = self.config.variable_cache
        try:
            return cache.read() if cache else None
        except ValueError as error:
            self._warn_once(f"{cache.path if cache else ''}: not used: {error}")
            return None

    def _supervise(self) -> int:
        config = self.config
        handlers = {config.reload_signal: self._reload} if config.reload_signal else {}
        supervisor = Supervisor(
            config.program,
            config.rules,
            self.environment,
            config.logger,
            handlers=handlers,
            stops=frozenset({config.kill_signal} - {0}),
        )
        self._supervisor = supervisor
        if self._notifier.active:
            # Timers run after the start of the child.
            supervisor.later("ready", time.monotonic(), self._notifier.ready)
            supervisor.later("alive", time.monotonic(), self._heartbeat)
        begin = time.monotonic() + WATCH_DELAY
        if self._coordinator is None and (coordinator := self._make_coordinator()):
            supervisor.later("coordinate", begin, coordinator.start)
        if self._coordinator is not None:
            self._coordinator.attach(supervisor)
        if not config.once:
            supervisor.later("watch", begin, self._begin_watch)
            if config.http_addr and self._status is None:
                supervisor.later("status", begin, self._begin_status)
        return supervisor.run()

    def _make_coordinator(
        self, fallback: Candidate[Held] | None = None
    ) -> Coordinator | None:
        """Prepare the rollout and the registration, if either is configured."""
        config, self._coordinator = self.config, None
        self._coordinated = config.coordination
        if self._held is not None or config.register is not None:
            from .coordinator import Coordinator

            self._coordinator = Coordinator(
                config,
                self,
                self._held,
                fallback,
                is_brief=self._is_brief,
                registers=not self._line.is_brief,
            )
        return self._coordinator

    @property
    def _running(self) -> Supervisor:
        assert self._supervisor is not None
        return self._supervisor

    @property
    def _is_brief(self) -> bool:
        """Whether the variables are fetched only once."""
        return self.config.once or self._line.is_brief

    @property
    def _is_child_up(self) -> bool:
        return self._supervisor is not None and self._supervisor.core.running

    @property
    def _restarts(self) -> int:
        return self._supervisor.core.restarts if self._supervisor else 0

    def _heartbeat(self) -> None:
        """Send systemd a watchdog heartbeat and schedule the next one."""
        supervisor, notifier = self._running, self._notifier
        pid, count = supervisor.pid, len(self._variables)
        child = f"child {pid}" if pid else "no child"
        notifier.alive(
            f"{child}, {count} variables, {supervisor.core.restarts} restarts"
        )
        when = time.monotonic() + notifier.interval_s
        supervisor.later("alive", when, self._heartbeat)

    def _wait_for_consul(self) -> None:
        self._counts["errors"] += 1
        self._begin_status()

    def _problem(self) -> str:
        return "" if self._is_child_up and not self._missing() else "not ready"

    def _begin_status(self) -> None:
        """Start the HTTP status server, if an address is configured for it.

        No server is started if envconsul runs only once, only prints the variables, or
        replaces itself with the command.
        """
        address = self.config.http_addr
        if self._status is not None or self._is_brief or not address:
            return
        from pyconsul_toolkit.status import StatusPage
        from pyconsul_toolkit.status_http import StatusServer

        page = StatusPage(self.metrics, self.status, self._problem, "envconsul_")
        self._status = StatusServer(address, page)
        try:
            self._status.start()
        except ToolError as error:
            # A failed status server must not stop the child.
            self.config.logger.error(str(error))

    def _begin_watch(self) -> None:
        supervisor = self._running
        if (store := self._start_secrets()) is not None:
            store.on_change = lambda: supervisor.call(self._update)
        if not self.config.sources:
            self._watch, self._from_consul, self._results = None, {}, {}
        if store is not None:
            self._update()
        if not self.config.sources:
            return
        from .watch import Watch

        def on_results(results: dict[SourceQuery, QueryResult]) -> None:
            supervisor.call(lambda: self._on_results(watch, results))

        def on_crash(reason: str) -> None:
            supervisor.call(lambda: self._crashed(reason))

        def on_error() -> None:
            self._counts["errors"] += 1

        watch = Watch(self.config, on_results, on_error, on_crash, self._omissions)
        self._watch = watch
        watch.start()

    def _crashed(self, reason: str) -> None:
        self.config.logger.error(f"watching: {reason}; starting again")
        self._running.later(
            "watch", time.monotonic() + WARN_INTERVAL, self._begin_watch
        )

    def _on_results(
        self, watch: Watch, results: dict[SourceQuery, QueryResult]
    ) -> None:
        if watch is not self._watch:
            return
        self._results = results
        self._from_consul = self._collect(self.config.sources, results)
        self._update()

    def _update(self) -> None:
        """Merge the latest Consul and Vault variables, and act on any change.

        A change schedules the ``on_change`` action, which restarts the child by
        default. Nothing happens until both Consul and Vault have returned their
        results.
        """
        if self.secrets is not None and self.secrets.fatal_error:
            self.config.logger.error(self.secrets.fatal_error)
            self._running.stop(exits.FAILED)
            return
        secrets = self.secrets.results() if self.secrets else {}
        if self._from_consul is None or secrets is None:
            return
        if self.config.once and not self._forced:
            return
        before = self._variables
        self._variables = self._from_consul | self._collect(
            self.config.secrets, secrets
        )
        if missing := self._missing():
            # Keep the child running rather than restart it without required variables.
            names = ", ".join(missing)
            self.config.logger.warn(f"required and missing: {names}")
            self._variables = before
            return
        self._from_vault = secrets
        if self._held is not None and not self._forced:
            self._choose_holding()
        if self._variables != before:
            self._counts["changes"] += 1
            self.write_cache()
        if self._forced:
            self._forced = False
            self._reloaded()
            if self.config.once and self._watch is not None:
                self._watch.stop()
        elif self._held is not None and self._coordinator is not None:
            self._coordinator.announce(is_quiet=False)
            self._settle()
        elif self.is_child_outdated:
            self._settle()

    def _settle(self) -> None:
        """Schedule the reaction to changed variables, which is a restart by default.

        The reaction is debounced by the ``wait`` setting. It runs when the variables
        have been unchanged for the minimum wait time, or at the latest when the maximum
        wait time has passed since they first changed.
        """
        least, most = self.config.wait
        now = time.monotonic()
        if self._first_change is None:
            self._first_change = now
        when = min(now + least, self._first_change + most)
        self._running.later("settle", when, self._settled)

    def _settled(self) -> None:
        self._first_change = None
        if self._held is not None and self._coordinator is not None:
            self._coordinator.announce()
        elif self.is_child_outdated:  # Otherwise the child has the change.
            self._apply()

    def _apply(self, *, force: bool = False) -> None:
        supervisor, config = self._running, self.config
        if config.on_change == "command" and supervisor.helping and not force:
            # Run one command at a time; the latest variables are applied after it
            # exits.
            self._settle()
            return
        self._mark_applied()
        if force or config.restarts:
            config.logger.info("the environment changed")
            supervisor.restart(force=force)
        elif config.on_change == "command":
            supervisor.helper(Program.of(config.on_change_value))
        elif config.on_change == "exit":
            supervisor.stop(exits.OK)

    def restart_if_changed(self) -> bool:
        """Restart or signal the child unless it has its variables; return which."""
        if not self.is_child_outdated:
            return False
        self._apply()
        return True

    def _reloaded(self) -> None:
        """Choose the variables after a configuration reload, which takes no slot."""
        supervisor, config = self._running, self.config
        is_replaced = config.coordination != self._coordinated
        if is_replaced and self._coordinator is not None:
            self._coordinator.stop()
            supervisor.drained()
            supervisor.end_trial()
        self._choose_holding()
        if (held := self._held) is not None and is_replaced:
            held.reset(self._applied)
        supervisor.core.rules = config.rules
        if is_replaced and (coordinator := self._make_coordinator()):
            coordinator.attach(supervisor)
            coordinator.start()
        elif self._coordinator is not None:
            self._coordinator.reconnect(config)
        if config.rollout and self._coordinator is not None:
            self._coordinator.reload(self._finish_reload)
        else:
            self._finish_reload()

    def _finish_reload(self) -> None:
        """Restart the child with the reloaded settings.

        With ``on_reload = "changed"``, it keeps running if its command and environment
        are unchanged.
        """
        if self.config.on_reload == "changed" and self._next() == self._given:
            self._mark_applied()
            self.config.logger.info("the child's command and environment are unchanged")
        else:
            self._apply(force=True)
        if self._held is not None:
            self._settle()
        self._notifier.ready()

    def _reload_settings(self) -> bool:
        try:
            self.config = self._line.config(self._environ)
        except ToolError as error:
            self.config.logger.error(f"keeping the previous settings: {error}")
            return False
        if self.secrets is not None:
            self.secrets.reload(self.config)
        return True

    def _reload(self) -> None:
        """Reload the settings and restart the blocking queries that watch Consul.

        The child process gets the new settings only after the restarted queries have
        returned their first results.
        """
        supervisor = self._running
        self._notifier.reloading()
        if not self._reload_settings():
            self._notifier.ready()
            return
        supervisor.program = self.config.program
        if self._watch is not None:
            self._watch.stop()
        self._counts["reloads"] += 1
        self._forced, self._from_consul = True, None
        self._begin_watch()
