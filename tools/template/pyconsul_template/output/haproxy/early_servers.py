"""Give changed servers to HAProxy before ``check`` has accepted their file.

This implements ``servers_before_check``. Only the check and the write run in the
background. Everything that changes HAProxy is part of a render pass. A template is in
one of these states, and has a pending marker from its first update until it is in sync:

- *In sync*: HAProxy has the file's servers. ``apply`` leads to *ahead*.
- *Ahead* (``is_ahead``): HAProxy has newer servers, which the journal lists. Once the
  check passes and the file is written, ``settle`` returns to *in sync*.
- *Uncertain* (``needs_reload``): an update has failed, the file was edited, or an
  earlier run has left a marker. HAProxy can also be ahead. Once the file is up to date,
  the caller schedules a reload, and ``forget`` returns to *in sync*.
- *Resumed* (``is_resumed``): uncertain, with the journal of an earlier run. Updates
  continue from HAProxy's servers, and a passed check leads to *uncertain*.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable

import anyio

from pyconsul_support.runtime.daemon import cancel
from pyconsul_template.actions import pending_marker
from pyconsul_template.actions.commands import retry_delay
from pyconsul_template.actions.haproxy.client import Haproxy
from pyconsul_template.actions.haproxy.connection import pid_at
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.journal import Journal
from pyconsul_template.errors import CommandError, OutputError
from pyconsul_template.output.state import TemplateState
from pyconsul_template.output.writer import Writer

log = logging.getLogger("pyconsul_template")

NEW_WORKER_S = 30.0
"""Seconds after a write in which a new worker might have read the previous file."""
VERSIONS_MAX = 4
"""A start of HAProxy takes about as long as a check, so it misses only a few files."""


class EarlyServers:
    """What the running HAProxy has of one template, compared with the file."""

    def __init__(
        self, state: TemplateState, writer: Writer, wake: Callable[[], None]
    ) -> None:
        assert state.plan.target is not None
        self.state, self.target = state, state.plan.target
        self._writer, self._wake = writer, wake
        self._running: bytes | None = None
        """The content whose servers the worker ``pid`` has."""
        self._versions: deque[bytes] = deque(maxlen=VERSIONS_MAX)
        """The file's recent contents, any of which a new worker might have read."""
        self.pid = ""
        self._saved_at = -math.inf
        self.needs_reload = False
        """Whether HAProxy's servers are uncertain, so that only a reload is safe."""
        self.has_marker = False
        self.journal = Journal(self.target.path)
        self._has_loaded = False
        self.is_resumed = False
        """Whether an earlier run left HAProxy ahead, and no check has passed since."""
        self.retry_at = 0.0
        self._failures = 0
        self._task: asyncio.Task[None] | None = None

    def inherit(self, last: EarlyServers) -> None:
        """Continue where the configuration before a reload of the tool has stopped."""
        self._running, self._versions = last._running, last._versions
        self.pid, self._saved_at = last.pid, last._saved_at
        self.needs_reload, self.has_marker = last.needs_reload, last.has_marker
        self.state.check_error = last.state.check_error
        self.journal, self._has_loaded = last.journal, last._has_loaded
        self.is_resumed = last.is_resumed

    def resume_marker(self) -> None:
        """Become uncertain, unless the template's marker is from this run."""
        if not self.has_marker:
            log.warning("%s: resuming the pending command", self.state.plan.destination)
            self.needs_reload = self.has_marker = True

    def settle(self) -> bool:
        """Remove the marker if HAProxy is in sync; return whether a reload is due."""
        state = self.state
        state.is_ahead = self.is_ahead or self.needs_reload
        if not state.is_ahead and self.has_marker:
            self.has_marker = False
            self.journal.clear()
            pending_marker.remove(state.plan)
        return self.needs_reload and not (self.is_ahead or state.error)

    def load_journal(self) -> None:
        """Continue where an earlier run has stopped, before the first update."""
        if not self._has_loaded and self.journal.load():
            self.is_resumed = self.needs_reload = self.has_marker = True
        self._has_loaded = True

    @property
    def is_ahead(self) -> bool:
        """Whether HAProxy has servers that the file lacks."""
        if self._running is None:
            return False
        # Even an unchanged file is checked, because a failed reload blocks updates.
        return self.is_resumed or self._running != self._versions[-1]

    @property
    def is_watched(self) -> bool:
        """Whether a new worker might lack the newest servers."""
        return self.is_ahead or anyio.current_time() < self._saved_at + NEW_WORKER_S

    @property
    def is_checking(self) -> bool:
        """Whether the background check is running."""
        return self._task is not None and not self._task.done()

    async def apply(self, haproxy: Haproxy, current: bytes, new: bytes) -> int | None:
        """Update the servers, and return the number of commands if there was a change.

        ``current`` is the file's content. Raises ``ReloadRequiredError``.
        """
        if not (self.is_watched and self._versions and self._versions[-1] == current):
            # After a manual edit, HAProxy might run either file.
            self.needs_reload |= self.is_ahead
            self._restart_from(current)
        await self.catch_up(haproxy)
        old = self._versions[-1] if self._running is None else self._running
        is_resumed = self.is_resumed and self._running is None
        if old == new and not is_resumed:
            return None
        if not self.has_marker:
            self.has_marker = True
            pending_marker.create(self.state.plan)
        was_uncertain, self.needs_reload = self.needs_reload, True
        try:
            count = await haproxy.apply(
                self.target.path, old, new, journal=self.journal, is_resumed=is_resumed
            )
        except ReloadRequiredError as error:
            self.needs_reload = was_uncertain or error.is_failure
            raise
        self.needs_reload, self._running, self.retry_at = was_uncertain, new, 0.0
        if not self.is_ahead:
            await self.cancel_check()
            self._saved()
        return count

    async def catch_up(self, haproxy: Haproxy) -> None:
        """Update a worker that has started on an older file since the last update."""
        pid = await pid_at(self.state.plan.haproxy)
        if not pid or pid == self.pid:
            return
        self.pid, running, count = pid, self._running, 0
        if running is None:
            return
        # Applying a change twice does nothing, so try each file and then verify each.
        path, versions = self.target.path, [*reversed(self._versions)]
        for version in versions:
            with contextlib.suppress(ReloadRequiredError):
                count += await haproxy.apply(path, version, running)
        try:
            for version in versions:
                count += await haproxy.apply(path, version, running)
        except ReloadRequiredError as error:
            await self.cancel_check()
            self._restart_from(self._versions[-1])
            self.needs_reload = True
            self.state.fail(f"the new HAProxy process was not updated ({error.reason})")
            raise
        if count:
            text = "haproxy at %s: updated a new process that had read an older %s"
            log.warning(text, self.state.plan.haproxy, path)

    def _restart_from(self, content: bytes) -> None:
        self._running, self._versions = None, deque([content], VERSIONS_MAX)

    def forget(self) -> None:
        """Drop all state, because the file is up to date and its command will run."""
        self._running, self._versions = None, deque(maxlen=VERSIONS_MAX)
        self.needs_reload = self.has_marker = False
        self.journal.clear()
        self._saved()
        self._saved_at = -math.inf

    def _saved(self) -> None:
        self.state.check_error, self._failures = "", 0
        self.is_resumed = False
        self._saved_at = anyio.current_time()

    def start_check(self) -> None:
        """Check and write the newest content in the background, if that is due."""
        is_due = self.is_ahead and self.retry_at <= anyio.current_time()
        if is_due and not self.is_checking:
            if self._task is not None:
                self._task.result()
            self._task = asyncio.create_task(self._save())
            self._task.add_done_callback(lambda _: self._wake())

    async def finish_check(self) -> None:
        """Wait until the file has the newest content, or that content is rejected."""
        self.start_check()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def cancel_check(self) -> None:
        """Stop the background check, which leaves the file unchanged."""
        task, self._task = self._task, None
        await cancel(task)

    async def _save(self) -> None:
        # A running check is never restarted, or constant changes would starve the file.
        while self.is_ahead and (content := self._running) is not None:
            try:
                await self._writer.replace(self.state, self.target, content)
            except (CommandError, OutputError) as error:
                step = "check " if isinstance(error, CommandError) else ""
                self.state.check_error = f"{step}{error}"
                text = "%s was not updated: %s%s; the running HAProxy is ahead of it"
                log.error(text, self.target.path, step, error)
                if content is self._running:
                    self._failures += 1
                    self.retry_at = anyio.current_time() + retry_delay(self._failures)
                    return
            else:
                self._versions.append(content)
                self._saved()
