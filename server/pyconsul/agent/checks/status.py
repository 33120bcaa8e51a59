"""Thresholds that delay status changes of a check, and truncation of check output.

Passing and warning results count as successes. They are reported after
``success_before_passing`` consecutive successes. A failing check is reported as warning
after ``failures_before_warning`` consecutive failures, and as critical after
``failures_before_critical``. The first result is always reported immediately.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec


class CheckState(msgspec.Struct, kw_only=True):
    """What a restart in place keeps of a check, in addition to ``data_dir``."""

    status: str
    output: str
    critical_s: float = 0.0
    """The seconds for which the check has been critical."""
    due_s: float | None = None
    """The seconds until the next probe or the end of the TTL, if either is pending."""
    counts: tuple[int, int] | None = None
    """The consecutive successes and failures."""
    settings: str = ""
    """The tags and weights in the latest result, whose output might be discarded."""
    exposed_at: tuple[str, int] | None = None
    """The address at which a sidecar exposes the check."""


class Thresholds:
    """Counts consecutive check results to decide when the status changes."""

    __slots__ = ("_failures", "_passing", "_successes", "_warning", "critical")

    def __init__(
        self,
        success_before_passing: int = 0,
        failures_before_warning: int = 0,
        failures_before_critical: int = 0,
    ) -> None:
        self._passing = success_before_passing
        self.critical = failures_before_critical
        self._warning = failures_before_warning or failures_before_critical
        self._successes = self._passing
        self._failures = self.critical

    @property
    def counts(self) -> tuple[int, int]:
        """The consecutive successes and failures."""
        return self._successes, self._failures

    @counts.setter
    def counts(self, counts: tuple[int, int]) -> None:
        self._successes, self._failures = counts

    def record(self, status: str) -> str | None:
        """Record a probe result and return the check status to report.

        Return ``None`` if there are not yet enough consecutive results to report it.
        """
        if status != "critical":
            self._successes += 1
            self._failures = 0
            return status if self._successes >= self._passing else None
        self._failures += 1
        self._successes = 0
        if self._failures >= self.critical:
            return status
        return "warning" if self._failures >= self._warning else None


Notify = Callable[[str, str], None]
"""The callback ``notify(status, output)`` through which a runner reports results."""


def tail(data: bytes, limit: int) -> str:
    """Return the last ``limit`` bytes as text."""
    return data[-limit:].decode("utf-8", "replace")


def truncated_output(kept: bytes, total: int, limit: int) -> str:
    """Return the text to report as the output of a health check's command.

    ``kept`` is the end of the command's output, and ``total`` is the size of the whole
    output in bytes. If ``total`` exceeds ``limit``, the result is a truncation notice
    followed by the last ``limit`` bytes.
    """
    output = tail(kept, limit)
    if total > limit:
        return f"Captured {limit} of {total} bytes\n...\n{output}"
    return output
