"""TTL checks, which become critical unless the application updates them in time."""

from __future__ import annotations

import asyncio

from pyconsul.agent.checks.status import CheckState, Notify
from pyconsul.lib.tasks import Timer

EXPIRED = "TTL expired"
AFTER_PAUSE_S = 2.0
"""The least time that remains after a pause, to read the update that has waited."""


class TtlRunner:
    """Marks a check critical if it gets no update within ``ttl`` seconds."""

    def __init__(self, ttl: float, notify: Notify, output_max: int) -> None:
        self.ttl = ttl
        self._notify = notify
        self._output_max = output_max
        self._last_output = ""
        self._timer = Timer()
        self._due = 0.0
        self._paused_with_s: float | None = None

    def start(self, remaining: float | None = None) -> None:
        """Restart the TTL timer so that the check expires in ``remaining`` seconds.

        If ``remaining`` is ``None``, the full TTL is used.
        """
        delay = self.ttl if remaining is None else remaining
        self._due = asyncio.get_running_loop().time() + delay
        self._paused_with_s = None
        self._timer.start(delay, self._expire)

    def _left_s(self) -> float | None:
        if not self._timer.is_pending:
            return self._paused_with_s
        return self._due - asyncio.get_running_loop().time()

    def pause(self) -> None:
        """Stop the TTL from running out, because the agent reads no updates."""
        self._paused_with_s = self._left_s()
        self._timer.cancel()

    def resume(self) -> None:
        """Undo ``pause``."""
        if (left_s := self._paused_with_s) is not None:
            self.start(min(max(left_s, AFTER_PAUSE_S), self.ttl))

    def save(self, state: CheckState) -> None:
        """Add the rest of the TTL to ``state``."""
        state.due_s = self._left_s()

    def load(self, state: CheckState) -> None:
        """Continue where the check's runner in another process has stopped."""
        self._timer.cancel()
        self._last_output, self._paused_with_s = state.output, state.due_s
        self.resume()

    def restore(self, status: str, output: str, remaining: float) -> None:
        """Report a result from before the agent's restart, for the rest of its TTL."""
        self._notify(status, output)
        self.start(min(remaining, self.ttl))

    def stop(self) -> None:
        """Cancel the timer."""
        self._timer.cancel()

    def update(self, status: str, output: str) -> str:
        """Report the check's new status and output, and restart the TTL timer.

        Return the output, truncated to the size limit.
        """
        output = self.truncate(output)
        self._last_output = output
        self._notify(status, output)
        self.start()
        return output

    def truncate(self, output: str) -> str:
        """Truncate output to the size limit and append a notice if it was truncated."""
        data = output.encode()
        if len(data) <= self._output_max:
            return output
        head = data[: self._output_max].decode("utf-8", "ignore")
        return f"{head} ... (captured {self._output_max} of {len(data)} bytes)"

    def _expire(self) -> None:
        self._notify("critical", expired_text(self._last_output))


def expired_text(last_output: str) -> str:
    """Return the output of an expired TTL check."""
    if not last_output:
        return EXPIRED
    return f"{EXPIRED} (last output before timeout follows): {last_output}"
