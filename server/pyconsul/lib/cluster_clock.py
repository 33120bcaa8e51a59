"""The time that a server gives to writes and compares with deadlines."""

from __future__ import annotations

from pyconsul.lib.system_clock import SystemClock


class ClusterClock:
    """A server's only source of wall time."""

    def __init__(self, system: SystemClock) -> None:
        self.system = system

    def now_ns(self) -> int:
        """Return the Unix time in nanoseconds."""
        return self.system.wall_ns()
