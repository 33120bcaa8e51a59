"""Why a change cannot be applied at runtime."""

from typing import Literal

Reason = Literal[
    "configuration", "server", "order", "size", "pending", "rejected", "state",
    "socket", "content", "group", "command", "connections", "certificate", "backend",
]  # fmt: skip


class ReloadRequiredError(Exception):
    """HAProxy must be reloaded. ``reason`` is the label of the metric."""

    def __init__(self, reason: Reason, text: str, redacted: str = "") -> None:
        super().__init__(text)
        self.reason: Reason = reason
        self.redacted = redacted or reason
        """A description that quotes nothing from the file."""

    @property
    def is_failure(self) -> bool:
        """Whether a runtime update was attempted."""
        return self.reason in ("rejected", "state", "socket", "connections")
