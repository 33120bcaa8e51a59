"""The files and streams that receive the audit log. Every call here can block."""

from __future__ import annotations

import errno
import os
from contextlib import suppress

from pyconsul.config.audit import AuditSink
from pyconsul.types.durations import SECOND
from pyconsul_support.platform.files import (
    NON_BLOCKING,
    is_writable_now,
    open_descriptor,
    sync_directory,
    sync_file,
)
from pyconsul_support.runtime.log_handlers import RotatingFile
from pyconsul_support.system.standard_streams import PIPE_BUF

_STANDARD_STREAMS = {"/dev/stdout": 1, "/dev/stderr": 2}


class AuditFile(RotatingFile):
    """A series of rotated files with a timestamp in their names."""

    def __init__(self, settings: AuditSink, continues: bool = False) -> None:
        directory, name = os.path.split(os.path.abspath(settings.path))
        super().__init__(
            os.path.join(directory, ""),
            name=name,
            max_bytes=settings.rotate_bytes,
            period_s=settings.rotate_duration / SECOND,
            max_files=settings.rotate_max_files,
            mode=settings.mode,
            continues=continues,
        )
        self._syncs = settings.is_enforced
        self._synced_path = ""
        self._prune()  # An ordinary start creates a file.

    def append(self, data: bytes, start: int) -> int:
        """Append complete lines from ``data`` to the audit file, up to its size limit.

        Writing begins at the offset ``start`` in ``data``. Return the offset of the
        first unwritten line. If ``OSError`` is raised, the file contains none of the
        lines of this call.
        """
        self._rotate_if_due(data.index(b"\n", start) + 1 - start)
        before = os.fstat(self._fd)
        if not before.st_nlink:
            raise OSError(errno.ENOENT, "the file was deleted and cannot be created")
        space = self._max_bytes - before.st_size if self._max_bytes else len(data)
        end = _end_of_lines(data, start, space)
        try:
            _write_all(self._fd, memoryview(data)[start:end])
            if self._syncs:
                self._sync()
        except OSError:
            with suppress(OSError):
                os.ftruncate(self._fd, before.st_size)
            raise
        return end

    def _sync(self) -> None:
        sync_file(self._fd)
        if self._synced_path != self._path:
            sync_directory(self._directory)
            self._synced_path = self._path


class AuditStream:
    """Standard output, a named pipe or a device, which is never rotated."""

    def __init__(self, path: str) -> None:
        if path in _STANDARD_STREAMS:
            # Under systemd the stream is a socket, which cannot be opened by name.
            self._fd = os.dup(_STANDARD_STREAMS[path])
        else:
            self._fd = open_descriptor(path, os.O_WRONLY | os.O_APPEND | NON_BLOCKING)

    def append(self, data: bytes, start: int) -> int:
        """Write a batch of complete lines from ``data``, beginning at offset ``start``.

        Return the offset of the first unwritten line.
        """
        # A larger write to a pipe could be interleaved with the agent's own log.
        end = _end_of_lines(data, start, PIPE_BUF)
        _write_all(self._fd, memoryview(data)[start:end])
        return end

    def close(self) -> None:
        """Close the stream."""
        os.close(self._fd)


def open_output(
    settings: AuditSink, continues: bool = False
) -> AuditFile | AuditStream:
    """Open a sink's destination; raises ``OSError``.

    With ``continues``, the newest file is appended to.
    """
    path = settings.path
    if path in _STANDARD_STREAMS or (os.path.exists(path) and not os.path.isfile(path)):
        return AuditStream(path)
    return AuditFile(settings, continues)


def _end_of_lines(data: bytes, start: int, space: int) -> int:
    """Return the offset in ``data`` at which a batch of complete lines ends.

    The batch begins at ``start`` and has as many lines as fit in ``space`` bytes. It
    always has at least one line.
    """
    last = data.rfind(b"\n", start, start + max(space, 0))
    return (last if last >= 0 else data.index(b"\n", start)) + 1


def _write_all(descriptor: int, data: memoryview) -> None:
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            is_writable_now(descriptor, wait=True)
