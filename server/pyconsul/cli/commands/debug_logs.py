"""Read and redact an agent's log lines for ``pyconsul debug``."""

from __future__ import annotations

import glob
import os
import re
import time
from collections.abc import Iterable, Iterator

from pyconsul_support.secrecy import redact_urls_in

_TIMESTAMP = re.compile(rb'(?:\{.*?"@timestamp":")?(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)')


def log_files(log_file: str) -> list[str]:
    """Return the current and rotated files of a ``log_file`` setting, oldest first."""
    if not log_file:
        return []
    if os.path.isdir(log_file):
        log_file = os.path.join(log_file, "consul.log")
    stem, extension = os.path.splitext(log_file)
    rotated = glob.glob(f"{glob.escape(stem)}-[0-9]*{glob.escape(extension or '.log')}")
    return [path for path in (*sorted(rotated), log_file) if os.path.isfile(path)]


def lines_since(paths: list[str], start: float) -> Iterator[bytes]:
    """Yield the lines that were logged at or after the Unix time ``start``."""
    first = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(max(start, 0))).encode()
    for path in paths:
        if os.path.getmtime(path) < start:
            continue
        is_recent = False
        with open(path, "rb") as file:
            for line in file:
                # A line without a timestamp continues the previous line.
                if match := _TIMESTAMP.match(line):
                    is_recent = match[1] >= first
                if is_recent:
                    yield line


def redacted(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the log text in ``chunks`` without the secrets in its URLs."""
    rest = b""
    for chunk in chunks:
        lines, newline, rest = (rest + chunk).rpartition(b"\n")
        yield _hide(lines + newline)
    yield _hide(rest)


def _hide(data: bytes) -> bytes:
    text = redact_urls_in(data.decode(errors="surrogateescape"))
    return text.encode(errors="surrogateescape")
