"""Logging handlers for the standard streams, rotating files and syslog.

Log files are rotated by size or age. If another program such as logrotate moves or
deletes the file, it is recreated at the next line or by ``reopen``. Lines that cannot
be written are dropped and counted, so that logging never stops the program.
"""

from __future__ import annotations

import logging
import os
import re
import stat
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from pyconsul_support.platform.files import open_descriptor
from pyconsul_support.platform.permissions import set_mode
from pyconsul_support.system.standard_streams import StreamWriter

from . import syslog

DAY_S = 86400.0


class Naming(NamedTuple):
    """The naming scheme of rotated log files, such as ``<stem>-<stamp><extension>``.

    ``<stem>`` is the log file's name without its extension, and ``<stamp>`` is a
    timestamp.
    """

    stamp: Callable[[float], str]
    """Formats a Unix time as a stamp; later times must sort after earlier ones."""
    pattern: str
    """A regular expression that matches any stamp."""
    extension: str = ""
    """The extension to use if the log file's name has none."""


SEVERITIES = {
    logging.CRITICAL: syslog.CRITICAL,
    logging.ERROR: syslog.ERROR,
    logging.WARNING: syslog.WARNING,
    logging.INFO: syslog.INFO,
}
"""The syslog severity of each log level; other levels map to DEBUG."""


def _nanoseconds(now: float) -> str:
    return str(int(now * 1e9))


NANOSECONDS = Naming(_nanoseconds, r"\d{1,20}", ".log")


class StandardStream(logging.Handler):
    """A handler that writes to a descriptor, such as stderr, without blocking."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._output = StreamWriter(descriptor)

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record as one line."""
        line = self.format(record).encode("utf-8", "backslashreplace") + b"\n"
        self._output.write(line, SEVERITIES.get(record.levelno, syslog.DEBUG))

    def write(self, text: str) -> None:
        """Write raw text that is not a log record."""
        self._output.write(text.encode("utf-8", "backslashreplace"))

    def flush(self) -> None:
        """Wait briefly for the queued lines to be written."""
        self._output.flush()


class FallibleHandler(logging.Handler):
    """A handler that reports its failures instead of raising them."""

    def __init__(self) -> None:
        super().__init__()
        self.on_result: Callable[[str], None] = lambda error: None
        """Receives each error, and ``""`` after a recovery. It must not log."""
        self._is_failing = False

    def _report(self, error: str) -> None:
        if error or self._is_failing:
            self._is_failing = bool(error)
            self.on_result(error)


class RotatingFile(FallibleHandler):
    """A logging handler that writes to a file and rotates it by size or age.

    The constructor raises OSError if the file cannot be opened. Its arguments are:

    - ``path``: the log file or a directory. In a directory, each log file's name
      consists of the argument ``name`` and a timestamp.
    - ``max_bytes``: the size limit, or 0 for none.
    - ``exact``: whether to rotate before a line would exceed the size limit. Otherwise,
      a file's last line can exceed the limit.
    - ``period_s``: the age limit in seconds, or 0 for none.
    - ``max_files``: the number of old files to keep; 0 keeps all, and -1 keeps none.
    - ``mode``: the permissions of new files; by default, 0640 less the umask.
    - ``continues``: whether to append to a directory's newest file, whose stamp must
      be in nanoseconds, instead of starting one.
    - ``clock``: a function that returns the Unix time in seconds.
    """

    def __init__(
        self,
        path: str,
        *,
        max_bytes: int = 0,
        exact: bool = False,
        period_s: float = 0.0,
        max_files: int = 0,
        naming: Naming = NANOSECONDS,
        name: str = "",
        mode: int | None = None,
        continues: bool = False,
        clock: Callable[[], float] = time.time,
    ) -> None:
        super().__init__()
        self._stamped = bool(name) and (path.endswith("/") or os.path.isdir(path))
        self._path: str = os.path.join(path, name) if self._stamped else path
        self._directory, last = os.path.split(self._path)
        self._stem, extension = os.path.splitext(last)
        self._extension = extension or naming.extension
        self._naming = naming
        self._max_bytes = max_bytes
        self._exact = exact
        self._period_s = period_s
        self._max_files = max_files
        self._mode = mode
        self._clock = clock
        self._created: list[str] = []
        """This handler's newest files, whose names a clock step can misorder."""
        self._prune_problem = ""
        self.lost = 0
        """The number of lines that could not be written."""
        self._fd = -1
        if continues and self._stamped:
            with suppress(OSError):
                for stamp, newest in self._stamped_files()[:1]:
                    self._open(newest)
                    self._since = int(stamp) / 1e9
        if self._fd < 0:
            self._open()

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record as one line, first rotating a file that is too big or old."""
        data = self.format(record).encode("utf-8", "backslashreplace") + b"\n"
        problem = self._rotate_if_due(len(data) if self._exact else 1)
        try:
            os.write(self._fd, data)
        except OSError as error:
            self.lost += 1
            problem = f"cannot write: {error}"
        self._report(problem or self._prune_problem)

    def reopen(self) -> None:
        """Reopen the log file now if it has been moved or deleted."""
        self.acquire()
        try:
            self._rotate_if_due(0)
        finally:
            self.release()

    def close(self) -> None:
        """Close the file."""
        self.acquire()
        try:
            if self._fd >= 0:
                os.close(self._fd)
                self._fd = -1
        finally:
            self.release()
        super().close()

    def _rotate_if_due(self, more: int) -> str:
        """Reopen or rotate the file before writing ``more`` bytes; return any error."""
        if self._fd < 0 or not stat.S_ISREG(self._opened.st_mode):
            return ""  # Devices and pipes are never rotated.
        try:
            try:
                current = os.stat(self._path)
            except FileNotFoundError:
                current = None
            if current is None or not os.path.samestat(current, self._opened):
                self._open()
            elif self._is_due(current.st_size, more):
                if not self._stamped:
                    os.rename(self._path, self._free_path())
                self._open()
                self._prune_problem = ""
                try:
                    self._prune()
                except OSError as error:
                    self._prune_problem = f"cannot delete old files: {error}"
        except OSError as error:
            return f"cannot rotate or reopen the file: {error}"
        return ""

    def _is_due(self, size: int, more: int) -> bool:
        if self._max_bytes > 0 and size + more > self._max_bytes:
            return size > 0
        return 0 < self._period_s <= abs(self._clock() - self._since)

    def _free_path(self) -> str:
        now = self._clock()
        while True:
            name = f"{self._stem}-{self._naming.stamp(now)}{self._extension}"
            path = os.path.join(self._directory, name)
            if not os.path.exists(path):
                self._created = [*self._created[-abs(self._max_files) - 1 :], path]
                return path
            now += 1e-6

    def _open(self, path: str = "") -> None:
        path = path or (self._free_path() if self._stamped else self._path)
        if self._directory:
            os.makedirs(self._directory, mode=0o755, exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        fd = open_descriptor(path, flags, 0o640 if self._mode is None else self._mode)
        if self._mode is not None:
            with suppress(OSError):  # Some file systems have no permissions.
                set_mode(fd, self._mode)
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._path = fd, path
        self._opened, self._since = os.fstat(fd), self._clock()

    def _stamped_files(self) -> list[tuple[str, str]]:
        """Return the stamp and the path of each file of the series, newest first."""
        stamps = f"-({self._naming.pattern})"
        pattern = re.compile(
            re.escape(self._stem) + stamps + re.escape(self._extension)
        )
        matches = map(pattern.fullmatch, os.listdir(self._directory or "."))
        old = sorted((len(match[1]), match[1], match[0]) for match in matches if match)
        return [
            (stamp, os.path.join(self._directory, name))
            for _, stamp, name in reversed(old)
        ]

    def _prune(self) -> None:
        if self._max_files == 0:
            return
        paths = [path for _, path in self._stamped_files() if path != self._path]
        own = {path: place for place, path in enumerate(self._created, 1)}
        paths.sort(key=lambda path: -own.get(path, 0))
        for path in paths[max(self._max_files, 0) :]:
            os.unlink(path)


class SyslogHandler(FallibleHandler):
    """A handler that sends each record to syslog with the severity of its level."""

    def __init__(
        self, target: syslog.Syslog, severities: Mapping[int, int] = SEVERITIES
    ) -> None:
        super().__init__()
        self._target = target
        self._severities = severities

    def emit(self, record: logging.LogRecord) -> None:
        """Send a record to syslog."""
        severity = self._severities.get(record.levelno, syslog.DEBUG)
        lost = self._target.lost
        self._target.send(severity, self.format(record))
        self._report("cannot send to syslog" if self._target.lost > lost else "")

    def close(self) -> None:
        """Close the syslog socket."""
        self.acquire()
        try:
            self._target.close()
        finally:
            self.release()
        super().close()
