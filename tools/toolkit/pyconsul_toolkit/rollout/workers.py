"""Find out whether a proxy has rejected a reload, and kept its old workers.

Those would pass every probe. Other programs can reload without starting a process, so
the absence of a new one proves something only for the proxies that are listed here.
"""

from __future__ import annotations

from pyconsul_support.platform import process_tree, signals

_PROXIES = {"SIGUSR2": "haproxy", "SIGHUP": "nginx"}


class Workers:
    """The proxy's processes under a child that is about to get its reload signal."""

    def __init__(self, pid: int, signal: int) -> None:
        self._pid = pid
        self._name = _PROXIES.get(signals.name_of(signal))
        self._old = self._find()

    def problem(self) -> str:
        """Return an error unless a new worker is running. The call can block."""
        is_kept = len(self._old) > 1 and (found := self._find()) and found <= self._old
        return f"{self._name} has rejected the reload" if is_kept else ""

    def _find(self) -> set[int]:
        return process_tree.named(self._pid, self._name) if self._name else set()
