"""The command handler of a watch whose next process repeats unfinished calls."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

from pyconsul_client.process import Child
from pyconsul_support.platform import processes
from pyconsul_toolkit.watches.change_filter import Invocation
from pyconsul_toolkit.watches.handlers import CommandHandler, HandlerResult


class SupervisedHandler(CommandHandler):
    """Runs a command that dies with the watch, and that fails if it is signalled."""

    def __init__(
        self, argv: tuple[str, ...], timeout: float, warn: Callable[[str], None]
    ) -> None:
        super().__init__(argv, timeout)
        self._warn = warn
        self._cleanup = ExitStack()
        self._child: Child | None = None
        self._is_interrupted = False

    async def call(self, call: Invocation) -> HandlerResult:
        """Run the command, with a watchdog that lasts only as long as this call."""
        self._is_interrupted = False
        with self._cleanup:
            result = await super().call(call)
            if self._is_interrupted and self._child is not None:
                await self._child.wait_for_subprocesses()
        if self._is_interrupted and not result.reason:
            # A script's trap often exits with status 0 without finishing the work.
            return HandlerResult("interrupted")
        return result

    def send_signal(self, number: int) -> None:
        """Forward a stop signal, which makes the running call unsuccessful."""
        if self._child is not None and self._child.running:
            self._is_interrupted = True
        super().send_signal(number)

    def _on_start(self, child: Child) -> None:
        self._child = child
        if not processes.LEAVES_ORPHANS:
            return
        try:
            # A grace period would overlap the first call of the restarted watch.
            watchdog = processes.start_watchdog(child.pid, 0.0)
            self._cleanup.enter_context(watchdog)
            self._cleanup.callback(watchdog.kill)
            assert watchdog.stdin is not None
            watchdog.stdin.write(b"inf\n")
        except OSError as error:
            self._warn(f"Error starting the handler's watchdog: {error}")
