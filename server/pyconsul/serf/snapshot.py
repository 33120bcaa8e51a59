"""The format and state of the Serf snapshot file, used to rejoin after a restart.

Each line is one record: ``alive: NAME IP:PORT``, ``not-alive: NAME``, ``clock: N``,
``event-clock: N``, ``query-clock: N`` or ``leave``. Lines starting with ``coordinate:``
or ``#`` are skipped, and so is a partial last line. The I/O layer appends lines,
flushes every 500 ms, and replaces the file when ``SnapshotLog.should_compact`` says so.
"""

from __future__ import annotations

from typing import Final

import msgspec

from pyconsul_support.formats.host_port import join_host_port, split_host_port

COMPACT_BYTES_MIN: Final = 128 * 1024
COMPACT_BYTES_PER_NODE: Final = 128 * 2
FLUSH_INTERVAL_S: Final = 0.5
DEPARTED_KEPT: Final = 64
"""How many of the latest failed or left members keep their address in a compaction.

A network area reconnects only to addresses that are in its file.
"""
_NAME_CHARS_MAX: Final = 512
_CLOCK_MAX: Final = (1 << 64) - 1


class SnapshotState(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a Serf snapshot: the live members' addresses and the clocks."""

    alive: dict[str, tuple[str, int]] = msgspec.field(
        default_factory=dict[str, tuple[str, int]]
    )
    addresses: dict[str, tuple[str, int]] = msgspec.field(
        default_factory=dict[str, tuple[str, int]]
    )
    """The last address of each name in the file, even if that member has failed."""
    clock: int = 0
    event_clock: int = 0
    query_clock: int = 0
    left_event_clock: int = 0
    """The event clock at the last graceful leave, which resets the other fields."""


class SnapshotLog:
    """Tracks the state that a snapshot file's lines describe, and the file's size."""

    def __init__(self, *, rejoin_after_leave: bool = False) -> None:
        """Create an empty model of the contents of a Serf snapshot file.

        If ``rejoin_after_leave`` is true, the lines that record a graceful leave are
        ignored, so the node rejoins its pool after a restart even if it had left.
        """
        self.size_bytes = 0
        self._rejoin_after_leave = rejoin_after_leave
        self._alive: dict[str, tuple[str, int]] = {}
        self._addresses: dict[str, tuple[str, int]] = {}
        self._clock = 0
        self._event_clock = self._left_event_clock = 0
        self._query_clock = 0
        self._left = False

    def add(self, line: str) -> bytes:
        """Update the state with one snapshot line.

        Return the bytes to append to the file.
        """
        data = line.encode("utf-8", "surrogateescape") + b"\n"
        self.size_bytes += len(data)
        self._apply(line)
        return data

    def load(self, data: bytes) -> None:
        """Apply all lines of a snapshot file, skipping invalid lines."""
        self.size_bytes = len(data)
        lines = data.decode("utf-8", "surrogateescape").split("\n")
        for line in lines[:-1]:  # The part after the last newline is incomplete.
            self._apply(line)

    def state(self) -> SnapshotState:
        """Return the state described by the lines applied so far."""
        return SnapshotState(
            alive=dict(self._alive),
            addresses=dict(self._addresses),
            clock=self._clock,
            event_clock=self._event_clock,
            query_clock=self._query_clock,
            left_event_clock=self._left_event_clock,
        )

    def should_compact(self) -> bool:
        """Return whether the file should be compacted because it has become too large.

        The size limit grows with the number of live members.
        """
        limit = max(COMPACT_BYTES_MIN, len(self._alive) * COMPACT_BYTES_PER_NODE)
        return self.size_bytes > limit

    def compacted(self) -> bytes:
        """Return a short Serf snapshot file that describes the current state.

        The caller must replace the file with the result, because this object now tracks
        the result's length as the file's size.
        """
        departed = [name for name in self._addresses if name not in self._alive]
        kept = {name: self._addresses[name] for name in departed[-DEPARTED_KEPT:]}
        self._addresses = kept | self._alive
        lines = [alive_line(*member) for member in self._addresses.items()]
        lines += [f"not-alive: {name}" for name in kept]
        lines.append(f"clock: {self._clock}")
        event_clock = self._left_event_clock if self._left else self._event_clock
        lines.append(f"event-clock: {event_clock}")
        lines.append(f"query-clock: {self._query_clock}")
        if self._left:
            lines.append("leave")
        data = "".join(line + "\n" for line in lines)
        encoded = data.encode("utf-8", "surrogateescape")
        self.size_bytes = len(encoded)
        return encoded

    def _apply(self, line: str) -> None:
        kind, _, rest = line.partition(": ")
        if kind == "alive":
            # A name may hold spaces; an address does not.
            name, _, address = rest.rpartition(" ")
            parsed = _parse_address(address)
            if name and parsed is not None and len(name) <= _NAME_CHARS_MAX:
                self._alive[name] = self._addresses[name] = parsed
        elif kind == "not-alive":
            if self._alive.pop(rest, None):
                self._addresses[rest] = self._addresses.pop(rest)  # Now the latest.
        elif kind == "clock":
            self._clock = _parse_clock(rest, self._clock)
        elif kind == "event-clock":
            self._event_clock = _parse_clock(rest, self._event_clock)
        elif kind == "query-clock":
            self._query_clock = _parse_clock(rest, self._query_clock)
        elif line == "leave" and not self._rejoin_after_leave:
            self._alive.clear()
            self._addresses.clear()
            self._left_event_clock = self._event_clock or self._left_event_clock
            self._clock = self._event_clock = self._query_clock = 0
            self._left = True
            return
        else:
            return
        self._left = False


def alive_line(name: str, address: tuple[str, int]) -> str:
    """Return the snapshot line that records a live member."""
    return f"alive: {name} {join_host_port(*address)}"


def _parse_address(text: str) -> tuple[str, int] | None:
    try:
        host, port = split_host_port(text)
    except ValueError:
        return None
    return (host, port) if host and port else None


def _parse_clock(text: str, default: int) -> int:
    if not text.isascii() or not text.isdigit() or len(text) > 20:
        return default
    value = int(text)
    return value if value <= _CLOCK_MAX else default
