"""The clock jumps that the ``expires_at`` of keys do not include.

A running server measures TTLs without the wall time, but a restart reads ``expires_at``
again. The leader therefore stores its clock's jumps in an internal key.
"""

from __future__ import annotations

import msgspec

from pyconsul.endpoints.context import Context
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.records import CLOCK_TOLERANCE, DirEntry

KEY = HIDDEN_PREFIX + "clock-jumps"
_JUMPS_MAX = 64


class _Jump(msgspec.Struct, rename="pascal", frozen=True):
    """After a Raft index, the clock moved by ``size`` from the time ``before``."""

    index: int
    before: int
    size: int


class Corrections:
    """Reads the stored jumps, and keeps the leader's new ones until they are stored."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._unsaved: list[_Jump] = []
        self._decoded: tuple[bytes, list[_Jump]] = b"", []

    def add(self, before: int, size: int) -> None:
        """Note a jump from the time ``before``."""
        jump = _Jump(self._server.log.applied_index, before, size)
        self._unsaved = [*self._unsaved, jump][-_JUMPS_MAX:]

    def unsaved_entry(self) -> DirEntry | None:
        """Return the entry that stores the new jumps, or ``None`` if there are none."""
        stored = self._stored()
        self._unsaved = [jump for jump in self._unsaved if jump not in stored]
        if not self._unsaved:
            return None
        jumps = [*stored, *self._unsaved][-_JUMPS_MAX:]
        return DirEntry(key=KEY, value=msgspec.json.encode(jumps))

    def expires_at(self, entry: DirEntry) -> int:
        """Return the end of a TTL on the present clock, but never an earlier time."""
        written = time = entry.expires_at - entry.ttl
        for jump in self._stored():
            if jump.index >= entry.modify_index:
                time += jump.size
            elif jump.size < 0:
                time = written  # Times repeat, so only the index orders the write.
            elif time <= jump.before + CLOCK_TOLERANCE:
                time += jump.size  # The release of a lock has raised the index.
        return max(time, written) + entry.ttl

    def _stored(self) -> list[_Jump]:
        row = self._server.state.get_key(KEY)
        value = b"" if row is None else row.record.value
        if value != self._decoded[0]:
            try:
                self._decoded = value, msgspec.json.decode(value, type=list[_Jump])
            except msgspec.DecodeError:
                self._decoded = value, []
        return self._decoded[1]
