"""What each template has written, why it has failed, and when it is tried again."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from pathlib import Path

import anyio
from msgspec import Struct, field

from pyconsul_template.actions.commands import retry_delay
from pyconsul_template.data.source import Entry
from pyconsul_template.errors import WriteError
from pyconsul_template.settings.plans import TemplatePlan

HIDDEN_OUTPUT = b"(the output is hidden because the template reads secrets)\n"
HELD_NAMES_MAX = 8


class TemplateState(Struct):
    """The counters and errors of one template, which the status report shows.

    Times are Unix timestamps.
    """

    plan: TemplatePlan
    renders: int = 0
    causes: tuple[Entry, ...] = ()
    """The queries whose changes triggered the last render, for the log."""
    rendered_at: float = 0.0
    """The time of the last complete render."""
    written: int = 0
    written_at: float = 0.0
    error: str = ""
    """Why the last render, check or write failed."""
    failures: int = 0
    retry_at: float = math.inf
    """The monotonic time of the next render after a failure."""
    has_failed: bool = False
    """Whether ``error`` is from the current render, whose check might still run."""
    is_rejected: bool = False
    """Whether ``check`` has rejected the output that ``keep_last_good`` delivered."""
    held: list[str] = []
    """The inputs that keep their last good value."""
    held_error: str = ""
    is_first: bool = True
    """Whether no complete render has been delivered since the start or reload."""
    has_output: bool = False
    """Whether a service might be using output from this process."""
    runtime_updates: int = 0
    """The number of HAProxy runtime updates that replaced a reload."""
    haproxy_reloads: dict[str, int] = {}
    """The number of changes that the runtime API could not apply, by reason."""
    haproxy_reload_reason: str = ""
    unrenewed: dict[Path, tuple[str, str]] = {}
    """The worker's PID and the reason for each certificate that waits for a reload."""
    is_ahead: bool = False
    """Whether the running HAProxy has, or might have, servers that the file lacks."""
    check_error: str = ""
    """Why the last background check or write of ``servers_before_check`` failed."""
    skipped: frozenset[str] = frozenset()
    """A warning for each unusable instance that the last render left out."""
    shortfalls: Mapping[Entry, str] = {}
    """How many required instances each service has that blocked the last render."""
    source_error: str = ""
    """The error that prevented reloading the template's source."""
    texts: dict[Path, bytes] = field(default_factory=dict[Path, bytes])
    """The latest complete output of each file, stored only if ``/render`` is
    enabled.
    """
    has_secrets: bool = False
    """Whether the template reads secrets."""

    @property
    def problem(self) -> str:
        """Why the destination is not up to date, or ``""``."""
        error = self.error or self.check_error
        if error and self.is_ahead:
            return f"{error}; the running HAProxy is ahead of its file"
        texts = (f"{why}; reload HAProxy" for _, why in self.unrenewed.values())
        return error or self.source_error or self.held_problem or next(texts, "")

    @property
    def held_problem(self) -> str:
        """Which inputs keep their last good value and why, or ``""``."""
        if not self.held:
            return ""
        text = f"keeping the last good value of {', '.join(self.held[:HELD_NAMES_MAX])}"
        if (more := len(self.held) - HELD_NAMES_MAX) > 0:
            text += f" and {more} more"
        return f"{text}: {self.held_error}" if self.held_error else text

    def visible_texts(self) -> dict[Path, bytes]:
        """Return the latest output of each file, for the ``/render`` endpoint.

        If the template reads secrets, each file's content is replaced by a notice.
        """
        return (
            dict.fromkeys(self.texts, HIDDEN_OUTPUT) if self.has_secrets else self.texts
        )

    def wrote(self) -> None:
        """Record that the template's output changed."""
        self.written += 1
        self.written_at = time.time()

    def is_fatal(self, error: Exception) -> bool:
        """Return whether a failed render or write ends the tool."""
        if self.has_output:
            return bool(self.plan.error_fatal) and not isinstance(error, WriteError)
        return self.plan.error_fatal is not False

    def fail(self, error: str, *, retries: bool = True) -> None:
        """Record a failure, and schedule a render, because its cause might pass."""
        self.error, self.has_failed = error, True
        if retries and self.retry_at == math.inf:
            self.failures += 1
            self.retry_at = anyio.current_time() + retry_delay(self.failures)

    def recover(self) -> None:
        """Forget the last failure."""
        self.error, self.failures, self.retry_at = "", 0, math.inf
