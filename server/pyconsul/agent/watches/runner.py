"""Execution of the watches in the agent configuration.

The watches use the same implementation as ``pyconsul watch``. They call the agent's
HTTP API in process and report to the agent's log.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
from anyio.abc import TaskGroup

from pyconsul.agent.watches.local_transport import LocalTransport
from pyconsul.http.app import HttpApp
from pyconsul.lib.operations import ERROR_CHARS, Operation
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import Response
from pyconsul_client.options import Options
from pyconsul_support.secrecy import program_name
from pyconsul_support.system.command_names import describe_command
from pyconsul_toolkit.watches.handlers import (
    CommandHandler,
    HandlerResult,
)
from pyconsul_toolkit.watches.http_handler import RequestHandler
from pyconsul_toolkit.watches.plans import WatchPlan
from pyconsul_toolkit.watches.runner import Watches
from pyconsul_toolkit.watches.watcher import Watcher, WatchOptions

log = logging.getLogger("agent")
TOKEN_CHECK_S = 5.0
"""Seconds between two choices of the token for a watch that has none of its own."""
_SELECTORS = ("key", "prefix", "service", "state", "name", "datacenter")


def _selection(plan: WatchPlan) -> str:
    given = (
        f"{name}={plan.given[name]}" for name in _SELECTORS if plan.given.get(name)
    )
    return " ".join((f"type={plan.type}", *given))


def _subject(plan: WatchPlan) -> str:
    """Identify a watch without its handler's arguments, which can have secrets."""
    handler = program_name(plan.argv[0]) if plan.argv else "http"
    return f"{_selection(plan)} handler={handler}"


class WatchLogger:
    """Writes the handler results and errors of a watch to the agent's log."""

    def __init__(self, plan: WatchPlan, label: Callable[[WatchPlan], str]) -> None:
        self._plan, self._label = plan, label
        self._type = plan.type
        self._handler = "http" if plan.http is not None else describe_command(plan.argv)
        self._runs = Operation("watch-handler", "", _subject(plan))

    @property
    def _watch(self) -> str:
        return f"{self._label(self._plan)} {_selection(self._plan)}"

    def handled(self, done: HandlerResult) -> None:
        """Log the error and output in ``done``, the result of a watch handler."""
        if done.reason:
            text = 'Failed to run watch handler: watch_handler=%s watch="%s" error=%s'
            log.error(text, self._handler, self._watch, done.reason)
            self._runs.failed(done.reason)
        else:
            self._runs.succeeded()
        if done.output:
            text = 'watch handler output: watch_handler=%s watch="%s" output=%s'
            log.debug(text, self._handler, self._watch, done.output)

    def failed(self, error: ClientError, delay: float) -> None:
        """Log a failed watch query and its retry delay."""
        text = 'Watch errored: type=%s error="%s" retry=%.3gs watch="%s"'
        log.error(text, self._type, error, delay, self._watch)

    def wrong(self, text: str) -> None:
        """Write the error message ``text`` to the agent's log, with the watch's type.

        This method is for errors other than a failed handler or a failed query.
        """
        log.error("watch: type=%s %s", self._type, text)


class _ReportingTransport(LocalTransport):
    """Reports the queries of a watch, which the client library retries."""

    def __init__(
        self,
        app: HttpApp,
        token: str,
        subject: str,
        check_token: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(app, token)
        self._check_token = check_token
        self._queries = Operation("watch-query", "", subject)

    async def request(self, method: str, target: str, **options: Any) -> Response:
        response = await super().request(method, target, **options)
        await self._check_token()
        if response.status in (200, 404):
            self._queries.succeeded()
        else:
            self._queries.failed(response.body[:ERROR_CHARS].decode(errors="replace"))
        return response


def new_watches(
    group: TaskGroup,
    app: HttpApp,
    token_for: Callable[[WatchPlan], Awaitable[str]],
    label: Callable[[WatchPlan], str],
) -> Watches:
    """Return an empty set of watches that run in ``group`` and query ``app``.

    ``label`` returns a watch's place in the configuration, for the log.
    """

    async def watch(plan: WatchPlan, watcher: Watcher) -> None:
        async def check_token() -> None:
            if not plan.token and await token_for(plan) != token:
                watcher.reconnect()
                # A response for the previous token must not reach the handler.
                await anyio.sleep_forever()

        async def follow_token() -> None:
            while not plan.token:
                await anyio.sleep(TOKEN_CHECK_S)
                await check_token()

        try:
            options = Options()
            # The transport sends the token; the watcher only checks that there is one.
            token = options.token = plan.token or await token_for(plan)
            http = _ReportingTransport(app, token, _subject(plan), check_token)
            async with anyio.create_task_group() as following:
                following.start_soon(follow_token)
                await watcher.watch(Client(options=options, transport=http))
                following.cancel_scope.cancel()
        except Exception:  # One failing watch must not stop the others.
            log.exception("watch failed: type=%s", plan.type)

    return Watches(group, lambda plan: _watcher(plan, label), watch)


def _watcher(plan: WatchPlan, label: Callable[[WatchPlan], str]) -> Watcher:
    # As in Consul, a command has no timeout, because a deployment can take long.
    handler = (
        CommandHandler(plan.argv, capture=True)
        if plan.http is None
        else RequestHandler(plan.http)
    )
    return Watcher(plan, handler, WatchOptions(), WatchLogger(plan, label))
