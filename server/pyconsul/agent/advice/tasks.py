"""Connect the recorders of least-privilege advice to an agent's components."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from pyconsul.agent.advice.reporting import UseReporter
from pyconsul.agent.advice.saving import UseFile
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.telemetry import report_limit
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.advice.recording import Recording
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.messages import Caller

if TYPE_CHECKING:
    from pyconsul.endpoints.server import Server

log = logging.getLogger("acl")
RECORD_INTERVAL_S: Final = 0.25
"""The time for which uses are buffered. Larger batches are cheaper to record."""


class AdviceTasks:
    """Runs the tasks that track which ACL permissions tokens use, for policy advice.

    Every agent reports its own records. A server also collects and saves the records of
    all agents. ``server`` is ``None`` on a client agent.
    """

    def __init__(
        self,
        config: AgentConfig,
        caller: Caller,
        server: Server | None,
        members: Callable[[], int],
        collectors: Collectors,
    ) -> None:
        self.reporter = UseReporter(config, caller, members)
        self._store = self.reporter.recorder.store
        self._recording = self._file = None
        if server is not None:
            recording = Recording(
                server, config.acl_advice.max_names, config.acl_advice_shadow
            )
            server.advice = self._recording = recording
            self._file = UseFile(recording.recorder, config.data_dir)
            self._file.load()
            self._store = recording.store
        collectors.collectors.append(self._measure)

    def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Start the tasks that record, report and save the used ACL permissions.

        When the exit stack ``closing`` exits, the tasks stop and their data is reported
        and saved one last time.
        """
        tasks = Tasks()
        tasks.start(self._record_pending())
        tasks.start(self.reporter.run())
        if self._file is not None:
            tasks.start(self._file.run())

        async def stop() -> None:
            await tasks.stop()
            await self.reporter.send_last()
            if self._file is not None:
                await self._file.save()

        closing.push_async_callback(stop)

    async def _record_pending(self) -> None:
        recording = Operation(
            "advice-recording",
            "cannot record uses for advice",
            level=logging.ERROR,
            log=log,
        )
        while True:
            await asyncio.sleep(RECORD_INTERVAL_S)
            # Without this task, the buffers would keep growing.
            with recording.attempt(Exception):
                await await_sliced(self.reporter.record_pending())
                if self._recording is not None:
                    await await_sliced(self._recording.recorder.record_pending())

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply the setting ``acl.advice.shadow`` from a reloaded configuration."""
        if self._recording is not None:
            self._recording.shadow = config.acl_advice_shadow

    def _measure(self, metrics: Metrics) -> None:
        report_limit(metrics, "advice_names", self._store.size, self._store.max_names)
        metrics.gauge("acl.advice.discarded", self._store.discarded)
