"""Execution of the watches in the agent configuration.

The watches use the same implementation as ``pyconsul watch``. They call the agent's
HTTP API in process and report to the agent's log.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

import anyio

from pyconsul.agent.watches.local_transport import LocalTransport
from pyconsul.http.app import HttpApp
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.options import Options
from pyconsul_client.watches.handlers import (
    CommandHandler,
    HandlerResult,
    RequestHandler,
)
from pyconsul_client.watches.plans import WatchPlan
from pyconsul_client.watches.runner import Watches
from pyconsul_client.watches.watcher import Watcher, WatchOptions

log = logging.getLogger("agent")


class WatchLogger:
    """Writes the handler results and errors of a watch to the agent's log."""

    def __init__(self, plan: WatchPlan) -> None:
        self._type = plan.type
        self._handler = "http" if plan.http is not None else " ".join(plan.argv)

    def handled(self, done: HandlerResult) -> None:
        """Log the error and output in ``done``, the result of a watch handler."""
        if done.reason:
            text = "Failed to run watch handler: watch_handler=%s error=%s"
            log.error(text, self._handler, done.reason)
        if done.output:
            text = "watch handler output: watch_handler=%s output=%s"
            log.debug(text, self._handler, done.output)

    def failed(self, error: ClientError, delay: float) -> None:
        """Log a failed watch query and its retry delay."""
        text = 'Watch errored: type=%s error="%s" retry=%.3gs'
        log.error(text, self._type, error, delay)

    def wrong(self, text: str) -> None:
        """Write the error message ``text`` to the agent's log, with the watch's type.

        This method is for errors other than a failed handler or a failed query.
        """
        log.error("watch: type=%s %s", self._type, text)


class ConfiguredWatches:
    """Runs the watches in the agent configuration; call ``configure`` on each
    reload.
    """

    def __init__(self, app: HttpApp, default_token: Callable[[], str]) -> None:
        self._app = app
        self._default_token = default_token
        self._plans: Sequence[WatchPlan] = ()
        self._wanted = asyncio.Event()
        self._watches: Watches | None = None

    def configure(self, plans: Sequence[WatchPlan]) -> None:
        """Start new watches and stop removed watches; unchanged watches keep
        running.
        """
        self._plans = plans
        if plans:
            self._wanted.set()
        if self._watches is not None:
            self._watches.configure(plans)

    async def run(self) -> None:
        """Run the watches until cancelled, which also stops their handlers."""
        # Most agents have no watches, and the first task group blocks the loop for 40
        # ms.
        await self._wanted.wait()
        async with anyio.create_task_group() as group:
            self._watches = Watches(group, _watcher, self._watch)
            self._watches.configure(self._plans)
            await anyio.sleep_forever()

    async def _watch(self, plan: WatchPlan, watcher: Watcher) -> None:
        http = LocalTransport(self._app, lambda: plan.token or self._default_token())
        options = Options()
        # The transport sends the token; the watcher only checks that there is one.
        options.token = plan.token or self._default_token()
        try:
            await watcher.watch(Client(options=options, transport=http))
        except Exception:  # One failing watch must not stop the others.
            log.exception("watch failed: type=%s", plan.type)


def _watcher(plan: WatchPlan) -> Watcher:
    handler = (
        CommandHandler(plan.argv, capture=True)
        if plan.http is None
        else RequestHandler(plan.http)
    )
    return Watcher(plan, handler, WatchOptions(), WatchLogger(plan))
