"""Run any number of watches in one process, and reload them on SIGHUP."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import anyio
import msgspec

from pyconsul_client.advice import CLI_SETTINGS, advice_for, read_permission
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_support.platform import signals
from pyconsul_support.runtime.daemon import STOP_SIGNALS, Daemon
from pyconsul_support.system import journal
from pyconsul_support.system.standard_streams import StreamWriter
from pyconsul_toolkit.watches.handlers import CommandHandler
from pyconsul_toolkit.watches.http_handler import RequestHandler
from pyconsul_toolkit.watches.payload import dumps
from pyconsul_toolkit.watches.runner import Watches
from pyconsul_toolkit.watches.watcher import OnError, Watcher, WatchOptions

from .json_lines import LineHandler, standard_output
from .messages import stopped_status
from .seen_events import SeenFile, handler_hash
from .supervised_handler import SupervisedHandler

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

    from pyconsul_client.options import Options
    from pyconsul_toolkit.watches.handlers import Handler, HandlerResult
    from pyconsul_toolkit.watches.plans import WatchPlan

Say = Callable[[str], None]
"""A callback that prints a message to standard error."""


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that all watches share."""

    options: Options
    """The agent connection options; ``token`` is the default for plans without a
    token.
    """
    how: WatchOptions
    on_event_error: OnError
    """Replaces ``how.on_error`` in a watch for events."""
    timeout: float
    """The timeout of a handler command in seconds."""
    named: bool = False
    """Whether messages include the name of their watch."""
    poll_interval: float = 10.0
    """Seconds between two executions of a prepared query."""
    seen: SeenFile | None = None
    """The state file that records handled events."""

    def options_of(self, plan: WatchPlan) -> WatchOptions:
        """Return the options of one watch."""
        if plan.type != "event":
            return self.how
        return msgspec.structs.replace(self.how, on_error=self.on_event_error)


def format_watch_error(name: str, error: ClientError, delay: float) -> str:
    """Return the log line for a watch's failed request, in Consul's format."""
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3]
    return (
        f"{now}Z [ERROR] watch.watch: Watch errored: {name} "
        f'error="{error}" retry={delay:.3g}s'
    )


class _StderrReporter:
    """Prints a watch's errors to standard error.

    If ``named`` is set, each message includes the watch's type and parameters.
    """

    def __init__(self, plan: WatchPlan, named: bool, say: Say) -> None:
        self._say = say
        self._path, self._advice = plan.path, ""
        self._name = f"type={plan.type}"
        if named:
            words = [
                f"{name}={value if isinstance(value, str) else dumps(value)}"
                for name, value in plan.given.items()
            ]
            self._name = " ".join([self._name, *words])
        self._label = f"{self._name}: " if named else ""

    def handled(self, done: HandlerResult) -> None:
        if done.reason:
            verb = "executing" if done.started else "starting"
            self.wrong(f"Error {verb} handler: {done.reason}")

    def failed(self, error: ClientError, delay: float) -> None:
        self._say(format_watch_error(self._name, error, delay))
        advice = advice_for(error, read_permission(self._path), CLI_SETTINGS)
        if advice and advice != self._advice:
            self._advice = advice
            self.wrong(f"Hint: {advice}")

    def wrong(self, text: str) -> None:
        self._say(f"{self._label}{text}")


class _Command:
    """Runs all watches of one ``pyconsul watch`` process.

    It holds one Consul client for each ACL token, and records the process's exit
    status.
    """

    def __init__(self, setup: Setup, group: TaskGroup, say: Say) -> None:
        self._say = say
        self._setup = setup
        self._group = group
        self._clients: dict[str, Client] = {}
        self._lines = standard_output()
        self.watches = Watches(group, self._watcher, self._watch, self._end)
        self.status = 0
        """The exit status, which is 1 if a failure ended a watch."""

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Set or replace the watches."""
        if seen := self._setup.seen:
            seen.configure(plans)
        self.watches.configure(plans)
        if seen:
            with suppress(OSError):  # The next event's write reports the error.
                seen.write()

    async def aclose(self) -> None:
        """Close the connections to the agent."""
        for client in self._clients.values():
            await client.aclose()

    def _watcher(self, plan: WatchPlan) -> Watcher:
        setup = self._setup
        handler: Handler
        if plan.http is not None:
            handler = RequestHandler(plan.http)
        elif plan.argv and setup.seen is not None:
            handler = SupervisedHandler(plan.argv, setup.timeout, self._say)
        elif plan.argv:
            handler = CommandHandler(plan.argv, setup.timeout)
        else:
            handler = LineHandler(plan, self._lines)
        slot = None
        if setup.seen is not None and plan.type == "event":
            slot = setup.seen.slot(plan.given, handler_hash(plan))
        return Watcher(
            plan,
            handler,
            setup.options_of(plan),
            _StderrReporter(plan, setup.named, self._say),
            slot=slot,
            poll_interval=setup.poll_interval,
        )

    def _client(self, token: str) -> Client:
        client = self._clients.get(token)
        if client is None:
            options = copy.copy(self._setup.options)
            options.renew_token()
            if token != options.token:
                options.token, options.token_file = token, ""
            client = self._clients[token] = Client(options=options)
        return client

    async def _watch(self, plan: WatchPlan, watcher: Watcher) -> None:
        ok = False
        try:
            client = self._client(plan.token)
            ok = await watcher.watch(client, stale=self._setup.options.stale)
        except BrokenPipeError:
            # The reader of standard output has closed it.
            self._end()
        except (OSError, ClientError) as error:
            self._say(f"Error: {error}")
            self._end()
        if not ok:
            self.status = 1
            if self._setup.options_of(plan).on_error == "exit":
                self._end()

    def _end(self) -> None:
        self._group.cancel_scope.cancel()


async def run_watches(
    plans: Sequence[WatchPlan],
    setup: Setup,
    reload: Callable[[], Sequence[WatchPlan]] | None = None,
) -> int:
    """Run the watches until they end or a stop signal arrives; return the exit status.

    SIGINT and SIGTERM stop the watches and are forwarded to the handlers. If ``reload``
    is given, SIGHUP calls it to get new watch definitions. If ``reload`` raises an
    error, the error is printed and the current watches keep running.
    """
    group = anyio.create_task_group()
    stderr = StreamWriter(2)

    def say(text: str, priority: int = journal.ERROR) -> None:
        stderr.write(f"{text}\n".encode("utf-8", "backslashreplace"), priority)

    command = _Command(setup, group, say)
    with Daemon() as daemon:
        daemon.handle_signals(reload=0 if reload is None else signals.SIGHUP)
        # SIGHUP might still be blocked, and children would inherit the signal mask.
        blocked = () if reload is None else (signals.SIGHUP,)
        signals.unblock((*STOP_SIGNALS, *blocked))

        async def stop_on_signal() -> None:
            # A cancelled waiter must not cancel the daemon's future.
            await command.watches.stop(await asyncio.shield(daemon.stopped))
            group.cancel_scope.cancel()

        async def reload_on_signal(load: Callable[[], Sequence[WatchPlan]]) -> None:
            while await daemon.reload_requested.wait() and not daemon.stopped.done():
                with daemon.reloading():
                    say(*_reload(command, load))

        async with group:
            command.configure(plans)
            group.start_soon(stop_on_signal)
            if reload is not None:
                group.start_soon(reload_on_signal, reload)
            daemon.systemd.ready()
        daemon.systemd.stopping()
        await command.aclose()
    if daemon.stopped.done():
        return stopped_status(once=setup.how.once) or command.status
    return command.status


def _reload(
    command: _Command, reload: Callable[[], Sequence[WatchPlan]]
) -> tuple[str, int]:
    """Reload the watches and return the outcome as a message and its priority."""
    try:
        plans = reload()
    except ClientError as error:
        return f"Error reloading, keeping the previous watches: {error}", journal.ERROR
    command.configure(plans)
    return f"Reloaded: {len(plans)} watches", journal.INFO
