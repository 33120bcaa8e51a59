"""A pytest plugin that fails a test if a log has a token, a key or a traceback.

Agents and tools copy their log entries and their secrets to one journal (see
``log_tap``), whose new part is read after each test. A test declares a traceback with
``@pytest.mark.expected_traceback("REGEX")``. A secret is never expected.
"""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Iterable, Iterator

import log_tap
import pytest

TRACEBACK = "Traceback (most recent call last)"
SECRET_CHARS_MIN = 12
"""Shorter tokens, such as ``root``, are ordinary words. Only ``_SHAPES`` finds them."""
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_SHAPES = {
    "a private key": re.compile(r"PRIVATE KEY-----(?:\s|\\+n)*[A-Za-z0-9+/]{16}"),
    "a JWT": re.compile(r"eyJ[\w-]{8,}\.eyJ[\w-]{8,}\.[\w-]{8}"),
    "a Vault token": re.compile(r"hv[sbr]\.[\w-]{20}"),
    "a token field": re.compile(r"token=b?'(?!<hidden>)[^']"),
    "a secret field": re.compile(r"secret(?:_id)?=b?'(?!<hidden>)[^']"),
}
_SHOWN_MAX = 3


def problems(
    entries: list[str], secrets: set[str], expected: Iterable[str] = ()
) -> Iterator[str]:
    """Describe each entry that has a secret or an unexpected traceback."""
    text = "\n".join(entries)
    found = {
        secret: "a token or key"
        for secret in secrets
        if not _UUID.fullmatch(secret) and secret in text
    }
    if secrets:
        found |= dict.fromkeys(secrets.intersection(_UUID.findall(text)), "a token")
    for name, shape in _SHAPES.items():
        found |= dict.fromkeys(shape.findall(text), name)
    for part, name in found.items():
        entry = next((entry for entry in entries if part in entry), part)
        yield f"A log contains {name} ({part}):\n{entry}"
    for entry in entries if TRACEBACK in text else ():
        if TRACEBACK in entry and not any(re.search(one, entry) for one in expected):
            yield f"A log contains an unexpected traceback:\n{entry}"


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


class LogCheck:
    """Reads the journal of one pytest process."""

    def __init__(self) -> None:
        self._journal = tempfile.NamedTemporaryFile(prefix="log-check-")  # noqa: SIM115
        self._partial = b""
        self._secrets: dict[int, set[str]] = {}
        os.environ[log_tap.JOURNAL] = self._journal.name
        log_tap.install()

    def _new_entries(self) -> list[str]:
        *lines, self._partial = (self._partial + self._journal.read()).split(b"\n")
        entries: list[str] = []
        stderr: dict[int, list[str]] = {}
        for line in lines:
            try:
                kind, pid, text = json.loads(line)
            except ValueError:  # A limit on the file size has cut an entry.
                kind, pid, text = "log", 0, line.decode()
            if kind == "log":
                entries.append(text)
            elif kind == "stderr":
                stderr.setdefault(pid, []).append(text)
            elif len(text) >= SECRET_CHARS_MIN:
                self._secrets.setdefault(pid, set()).add(text)
        for pid, file in list(log_tap.followed):
            is_running = _is_running(pid)
            entries.append(file.read().decode(errors="replace"))
            if not is_running:
                log_tap.followed.remove((pid, file))
                file.close()
        return entries + ["".join(parts) for parts in stderr.values()]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None):
        """Check the logs after the fixtures have stopped their programs."""
        found: list[str] = []
        try:
            yield
        finally:
            if entries := self._new_entries():
                marks = item.iter_markers("expected_traceback")
                expected = [pattern for mark in marks for pattern in mark.args]
                secrets = set().union(*self._secrets.values())
                found = list(problems(entries, secrets, expected))
            # One test's token can be another test's node ID.
            if nextitem is None or nextitem.path != item.path:
                self._secrets.pop(os.getpid(), None)
            for pid in [pid for pid in self._secrets if not _is_running(pid)]:
                del self._secrets[pid]
        if found:
            pytest.fail("\n\n".join(found[:_SHOWN_MAX]), pytrace=False)

    def pytest_unconfigure(self) -> None:
        """Delete the journal."""
        self._journal.close()
        while log_tap.followed:
            log_tap.followed.pop()[1].close()


def pytest_configure(config: pytest.Config) -> None:
    """Start the check, also for the agents of ``pyconsul.testing``."""
    from pyconsul.testing.forks import forks

    forks._program = (log_tap.__file__,)
    config.addinivalue_line(
        "markers", "expected_traceback(regex): a log may have a traceback that matches"
    )
    config.pluginmanager.register(LogCheck())
