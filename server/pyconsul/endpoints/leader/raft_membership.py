"""A queue that applies Raft configuration changes one at a time.

Raft allows only one change in flight. A queued change is evaluated when it reaches the
front, because the configuration may have changed by then.
"""

from __future__ import annotations

import logging
from asyncio import Future
from collections.abc import Callable

from pyconsul.endpoints.context import Context
from pyconsul.lib.operations import OperationGroup
from pyconsul.raft.messages import Configuration

_log = logging.getLogger("server.raft")
Change = Callable[[Configuration], Configuration]


class RaftChanges:
    """The leader's queue of Raft membership changes, cleared when leadership ends."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._waiting: dict[str, Change] = {}
        self._running = ""
        self._changes = OperationGroup(
            "raft-membership",
            "failed to change the Raft configuration",
            "change",
            lifetime="idle",
            log=_log,
            reveals="node",
        )

    @property
    def is_idle(self) -> bool:
        """Whether no change is queued or in progress."""
        return not (self._waiting or self._running)

    def add(self, what: str, change: Change) -> None:
        """Queue a Raft configuration change.

        ``what`` describes the change in log messages, and changes with the same
        description are queued only once. A change that has no effect is skipped. A
        failed change is logged, and the caller must request it again.
        """
        if what != self._running:
            self._waiting[what] = change
            self._next()

    def stop(self) -> None:
        """Discard the queued changes."""
        self._waiting.clear()
        self._changes.forget()
        self._running = ""

    def _next(self) -> None:
        log = self._server.log
        while self._waiting and not self._running and log.is_leader:
            what = next(iter(self._waiting))
            change = self._waiting.pop(what)
            if change(log.configuration) == log.configuration:
                continue
            self._running = what
            log.change_membership(change).add_done_callback(
                lambda done, what=what: self._done(what, done)
            )

    def _done(self, what: str, done: Future[object]) -> None:
        error = None if done.cancelled() else done.exception()
        if error is not None:
            self._changes.failed(f'"{what}"', error)
        elif not done.cancelled():
            self._changes.succeeded(f'"{what}"')
            _log.info("changed the Raft configuration: change=%r", what)
        if what == self._running:
            self._running = ""
            self._next()
