"""A lightweight logger for the tools that writes to stderr and optionally syslog.

The line format matches consul-template and envconsul: ``2026/11/21 10:18:13.012173
[ERR] (cli) message``. For fast startup, this module imports neither ``logging`` nor
``datetime``.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from pyconsul_support.limits import Limit
from pyconsul_support.system.standard_streams import StreamWriter
from pyconsul_support.system.terminal import printable

if TYPE_CHECKING:
    from .syslog import Syslog

LINE_BYTES = Limit(16 << 10, "tool_log_line_bytes")
"""Size of one log line of a tool; the middle of a longer line is replaced by `...`.

Messages quote keys and errors that other users can write, and repeat on each retry.
"""
LEVELS = {"trace": 0, "debug": 1, "info": 2, "warn": 3, "err": 4}
DEFAULT_LEVEL = "warn"
DEFAULT_FACILITY = "LOCAL0"
_SEVERITIES = (7, 7, 6, 4, 3)
"""The syslog severity of each log level."""
_TAGS = {0: "TRACE", 1: "DEBUG", 2: "INFO", 3: "WARN", 4: "ERR"}


def level_of(text: str) -> int:
    """Return the number of a log level name; raise ValueError if it is unknown."""
    name = text.lower().replace("warning", "warn").replace("error", "err")
    if name not in LEVELS:
        known = ", ".join(LEVELS)
        raise ValueError(f'invalid log level "{text}" (one of {known})')
    return LEVELS[name]


def format_line(now: float, level_name: str, text: str) -> str:
    """Return a log line of at most ``LINE_BYTES`` for the Unix time ``now``.

    The text is escaped, so that it cannot forge log lines or control a terminal.
    """
    if len(text) > 2 * LINE_BYTES:  # Escaping megabytes would take seconds.
        text = text[:LINE_BYTES] + text[-LINE_BYTES:]
    stamp = time.strftime("%Y/%m/%d %H:%M:%S", time.localtime(now))
    line = f"{stamp}.{int(now % 1 * 1e6):06d} [{level_name}] {printable(text)}"
    data = line.encode()
    if not LINE_BYTES.is_below(len(data)):
        return line
    half = (LINE_BYTES - len("...")) // 2
    return (data[:half] + b"..." + data[-half:]).decode(errors="ignore")


class ToolLogger:
    """A thread-safe logger that writes the messages at or above a minimum level."""

    def __init__(self, level: int = LEVELS[DEFAULT_LEVEL], topic: str = "cli") -> None:
        self.level = level
        self._topic = topic
        self._output = StreamWriter(2)
        self._syslog: Syslog | None = None

    def to_syslog(self, name: str, facility: str = DEFAULT_FACILITY) -> None:
        """Also send messages to syslog; raise ValueError for an unknown facility."""
        from .syslog import Syslog

        self._syslog = Syslog(name, facility)

    def log_at(self, level: str, text: str) -> None:
        """Log a message at the level with this name."""
        self._write(LEVELS[level], text)

    def trace(self, text: str) -> None:
        """Log a message at TRACE level."""
        self._write(0, text)

    def debug(self, text: str) -> None:
        """Log a message at DEBUG level."""
        self._write(1, text)

    def info(self, text: str) -> None:
        """Log a message at INFO level."""
        self._write(2, text)

    def warn(self, text: str) -> None:
        """Log a message at WARN level."""
        self._write(3, text)

    def error(self, text: str) -> None:
        """Log a message at ERR level."""
        self._write(4, text)

    def _write(self, level: int, text: str) -> None:
        if level < self.level:
            return
        line = format_line(time.time(), _TAGS[level], f"({self._topic}) {text}")
        with suppress(OSError, ValueError):
            sys.stderr.flush()
        self._output.write(f"{line}\n".encode(), _SEVERITIES[level])
        if self._syslog is not None:
            self._syslog.send(_SEVERITIES[level], printable(text[:LINE_BYTES]))
