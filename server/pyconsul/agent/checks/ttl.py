"""TTL checks, which become critical unless the application updates them in time."""

from __future__ import annotations

from pyconsul.agent.checks.status import Notify
from pyconsul.lib.tasks import Timer

EXPIRED = "TTL expired"


class TtlRunner:
    """Marks a check critical if it gets no update within ``ttl`` seconds."""

    def __init__(self, ttl: float, notify: Notify, output_max: int) -> None:
        self.ttl = ttl
        self._notify = notify
        self._output_max = output_max
        self._last_output = ""
        self._timer = Timer()

    def start(self, remaining: float | None = None) -> None:
        """Restart the TTL timer so that the check expires in ``remaining`` seconds.

        If ``remaining`` is ``None``, the full TTL is used.
        """
        delay = self.ttl if remaining is None else remaining
        self._timer.start(delay, self._expire)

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
