"""Logging in consul-template's format to stderr, a file and syslog."""

from __future__ import annotations

import logging
from datetime import datetime

from pyconsul_support.platform.host import HAS_SYSLOG
from pyconsul_support.runtime.log_handlers import (
    Naming,
    RotatingFile,
    StandardStream,
    SyslogHandler,
)
from pyconsul_support.runtime.logger import format_line
from pyconsul_support.runtime.syslog import Syslog
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.plans import Settings
from pyconsul_toolkit.common import NO_SYSLOG

NAME = "pyconsul-template"
"""The default program name in syslog."""
_LEVELS = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR)
"""Python's log levels, indexed by the tool's log level number."""
_LEVEL_NAMES = {
    logging.DEBUG: "DEBUG",
    logging.INFO: "INFO",
    logging.WARNING: "WARN",
    logging.ERROR: "ERR",
}


def _stamp(now: float) -> str:
    return datetime.fromtimestamp(now).astimezone().strftime("%Y%m%d-%H%M%S.%f")


_LOCAL_TIME = Naming(_stamp, r"\d{8}-\d{6}\.\d{6}")


class Formatter(logging.Formatter):
    """Formats log lines as consul-template does.

    An example is ``2026/11/21 10:18:13.012173 [ERR] text``.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as one escaped line of limited length."""
        level = _LEVEL_NAMES.get(record.levelno, record.levelname)
        return format_line(record.created, level, record.getMessage())


def set_up(settings: Settings) -> None:
    """Configure the log handlers from the settings; raises ``ConfigError``."""
    handlers: list[logging.Handler] = [StandardStream(2)]
    if (file := settings.log_file) and file.path:
        try:
            handlers.append(
                RotatingFile(
                    file.path,
                    max_bytes=file.log_rotate_bytes,
                    exact=True,
                    period_s=file.log_rotate_duration,
                    max_files=file.log_rotate_max_files,
                    naming=_LOCAL_TIME,
                    name="consul-template.log",
                )
            )
        except OSError as error:
            raise ConfigError(f"log_file: {file.path}: {error.strerror}") from error
    for handler in handlers:
        handler.setFormatter(Formatter())
    if settings.syslog is not None and settings.syslog.enabled is not False:
        if not HAS_SYSLOG:
            raise ConfigError(NO_SYSLOG)
        try:
            target = Syslog(settings.syslog.name or NAME, settings.syslog.facility)
        except ValueError as error:
            raise ConfigError(f"syslog.facility: {error}") from error
        handler = SyslogHandler(target)
        handler.setFormatter(logging.Formatter())
        handlers.append(handler)
    logging.basicConfig(
        level=_LEVELS[settings.log_level], handlers=handlers, force=True
    )
    # At INFO level, httpx logs every request, including its query string.
    for name in ("httpx", "httpcore"):
        logging.getLogger(name).setLevel(logging.WARNING)


def log_at(level: str, text: str) -> None:
    """Log a message of the toolkit, with a level from ``debug`` to ``error``."""
    levels = {
        "debug": logging.DEBUG,
        "info": logging.INFO,
        "warn": logging.WARNING,
        "error": logging.ERROR,
    }
    logging.getLogger("pyconsul_template").log(levels[level], "%s", text)
