"""The registry of a program that runs beside an agent, such as the snapshot agent.

``pyconsul doctor`` cannot reach such a program, so its own log and metrics report it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from pyconsul.lib.operations import Operation, OperationGroup, Registry
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.runtime.prometheus import Metric


class _ToolHandler(logging.Handler):
    def __init__(self, logger: ToolLogger) -> None:
        super().__init__()
        self._logger = logger

    def emit(self, record: logging.LogRecord) -> None:
        level = {logging.INFO: "info", logging.WARNING: "warn"}.get(record.levelno)
        self._logger.log_at(level or "err", record.getMessage())


class ToolOperations:
    """Creates a tool's operations, whose failures last until a success."""

    def __init__(self, log: ToolLogger | logging.Logger) -> None:
        self._registry = Registry()
        if isinstance(log, ToolLogger):
            handler, log = _ToolHandler(log), logging.Logger("tool")
            log.addHandler(handler)
        self._log = log

    def single(self, name: str, message: str, level: int = logging.ERROR) -> Operation:
        """Return a new operation; see ``Operation`` for the arguments."""
        return Operation(
            name,
            message,
            lifetime="owner",
            log=self._log,
            level=level,
            registry=self._registry,
        )

    def group(self, name: str, message: str, label: str) -> OperationGroup:
        """Return a new operation with several subjects."""
        return OperationGroup(
            name,
            message,
            label,
            lifetime="owner",
            log=self._log,
            level=logging.ERROR,
            registry=self._registry,
        )

    def metrics(self, prefix: str = "") -> Iterator[Metric]:
        """Yield the same gauges that an agent has."""
        count, failures = self._registry.gauges()
        text = "Recurring operations that keep failing."
        yield Metric(f"{prefix}operations_failing", "gauge", text, count)
        text = "Consecutive failures of an operation that keeps failing."
        for name, most in failures.items():
            labels = [("operation", name)]
            yield Metric(f"{prefix}operations_failures", "gauge", text, most, labels)
