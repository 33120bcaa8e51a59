"""Log destinations: stdout, a file, syslog and live streams.

A live stream (``/v1/agent/monitor``) can use a more verbose level than the process log.
If a client reads its stream too slowly, lines are dropped.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from pyconsul.agent.logs.lines import (
    TRACE,
    BareFormatter,
    JsonFormatter,
    LineFormatter,
)
from pyconsul.agent.logs.recent import RecentLog
from pyconsul.config.model import AgentConfig
from pyconsul.http.routing import StreamSink
from pyconsul.lib.operations import Operation
from pyconsul.types.durations import SECOND
from pyconsul_support.runtime import syslog
from pyconsul_support.runtime.log_handlers import (
    DAY_S,
    SEVERITIES,
    FallibleHandler,
    RotatingFile,
    SyslogHandler,
)

LEVELS = {
    "TRACE": TRACE,
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARN": logging.WARNING,
    "ERR": logging.ERROR,
    "ERROR": logging.ERROR,
}
SYSLOG_SEVERITIES = SEVERITIES | {
    logging.INFO: syslog.NOTICE,
    logging.DEBUG: syslog.INFO,
}
"""Maps log levels to syslog severities.

As in Consul, INFO is sent as NOTICE and DEBUG is sent as INFO.
"""
FOREIGN = frozenset(
    {"asyncio", "boto3", "botocore", "hpack", "httpcore", "httpx", "urllib3"}
)
"""Verbose third-party libraries, of which only warnings and errors are logged."""
OWN_LOGGERS = ("acl", "agent", "http", "proxy", "pyconsul", "server")


class _StreamHandler(logging.Handler):
    def __init__(self, sink: StreamSink, level: int, as_json: bool) -> None:
        super().__init__(level)
        self._sink = sink
        self.setFormatter(JsonFormatter() if as_json else LineFormatter())

    def emit(self, record: logging.LogRecord) -> None:
        self._sink.write(self.format(record).encode("utf-8", "replace") + b"\n")


class LogOutput:
    """Manages the process's log handlers and live log streams.

    The constructor gives a default formatter to each handler that has none: JSON if
    ``as_json`` is true, and otherwise text. ``accept`` is an optional filter for log
    records. It selects this agent's records when several agents share a process.
    """

    def __init__(
        self,
        level: str,
        as_json: bool,
        handlers: Sequence[logging.Handler],
        accept: Callable[[logging.LogRecord], bool] | None = None,
    ) -> None:
        self._root = logging.getLogger()
        self._accept = accept
        self._on_level: Callable[[int], None] = lambda level: None
        self._main = handlers
        for handler in self._main:
            if handler.formatter is None:
                handler.setFormatter(JsonFormatter() if as_json else LineFormatter())
            self._add(handler)
        self._streams: list[logging.Handler] = []
        self.set_level(level)

    def _add(self, handler: logging.Handler) -> None:
        handler.addFilter(_is_relevant)
        if self._accept is not None:
            handler.addFilter(self._accept)
        self._root.addHandler(handler)

    def set_level(self, level: str) -> None:
        """Set the level of the stdout, file and syslog logs.

        Streams of ``/v1/agent/monitor`` keep their own levels.
        """
        self._level = LEVELS[level]
        for handler in self._main:
            handler.setLevel(self._level)
        self._update_root_level()

    def watch_level(self, on_level: Callable[[int], None]) -> None:
        """Report the lowest level of all logs and streams, now and when it changes."""
        self._on_level = on_level
        on_level(self.lowest_level)

    def keep_recent(self) -> RecentLog:
        """Start keeping the newest entries of the process log in memory."""
        handler = RecentLog()
        handler.setLevel(self._level)
        self._main = [*self._main, handler]
        self._add(handler)
        return handler

    def report_failures(self) -> None:
        """Report the failures of the log file and syslog to the agent's registry."""
        loop = asyncio.get_running_loop()
        for handler in self._main:
            if isinstance(handler, FallibleHandler):
                output = "file" if isinstance(handler, RotatingFile) else "syslog"
                operation = Operation(
                    "log-write",
                    "Failed to write the log",
                    f"output={output}",
                    reveals="",
                    lifetime="owner",
                )
                handler.on_result = partial(_report_soon, loop, operation)

    def reopen(self) -> None:
        """Reopen the log files, for use after external log rotation."""
        for handler in self._main:
            if isinstance(handler, RotatingFile):
                handler.reopen()

    def _update_root_level(self) -> None:
        handlers = [*self._main, *self._streams]
        self.lowest_level = min(handler.level for handler in handlers)
        self._on_level(self.lowest_level)
        if self._accept is None:
            self._root.setLevel(self.lowest_level)
        else:
            # The root logger's level belongs to the program that embeds the agent.
            _shared.add(self)
            _update_own_levels()

    def monitor(self, level: str, as_json: bool) -> Callable[[StreamSink], None]:
        """Return a function that subscribes a streaming response to the log.

        The response receives the lines at ``level`` and above.
        """

        def attach(sink: StreamSink) -> None:
            handler = _StreamHandler(sink, LEVELS[level], as_json)
            self._streams.append(handler)
            self._add(handler)
            self._update_root_level()

            def detach() -> None:
                self._streams.remove(handler)
                self._root.removeHandler(handler)
                self._update_root_level()

            sink.on_close(detach)

        return attach

    def close(self) -> None:
        """Remove and close all handlers and streams."""
        for handler in [*self._main, *self._streams]:
            self._root.removeHandler(handler)
            handler.close()
        self._streams.clear()
        if self in _shared:
            _shared.remove(self)
            _update_own_levels()


_shared: set[LogOutput] = set()
"""The open outputs of the agents that run inside another program."""


def _update_own_levels() -> None:
    level = min((output.lowest_level for output in list(_shared)), default=0)
    for name in OWN_LOGGERS:
        logging.getLogger(name).setLevel(level)


def _report_soon(
    loop: asyncio.AbstractEventLoop, operation: Operation, error: str
) -> None:
    """Report later, because a report logs, and the handler still holds its lock."""
    report = partial(operation.failed, error) if error else operation.succeeded
    with suppress(RuntimeError):  # The loop has closed.
        loop.call_soon_threadsafe(report)


def _is_relevant(record: logging.LogRecord) -> bool:
    return (
        record.levelno >= logging.WARNING
        or record.name.partition(".")[0] not in FOREIGN
    )


def open_logs(
    config: AgentConfig,
    stdout: logging.Handler,
    accept: Callable[[logging.LogRecord], bool] | None = None,
    *,
    continues: bool = False,
) -> LogOutput:
    """Set up logging to ``stdout`` and to the configured syslog and log file.

    With ``continues``, a log directory gets no new file. Raises ``OSError`` if the file
    cannot be opened, and ``ValueError`` for an unknown syslog facility.
    """
    handlers = [stdout]
    if config.enable_syslog:
        target = syslog.Syslog("consul", config.syslog_facility)
        handler = SyslogHandler(target, SYSLOG_SEVERITIES)
        handler.setFormatter(JsonFormatter() if config.log_json else BareFormatter())
        handlers.append(handler)
    if config.log_file:
        handlers.append(
            RotatingFile(
                config.log_file,
                max_bytes=config.log_rotate_bytes,
                period_s=config.log_rotate_duration / SECOND or DAY_S,
                max_files=config.log_rotate_max_files,
                name="consul.log",
                continues=continues,
            )
        )
    return LogOutput(config.log_level, config.log_json, handlers, accept)
