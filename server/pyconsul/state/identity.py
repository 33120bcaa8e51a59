"""The system metadata that identifies a datacenter, its restores and its rules.

Consul 1.8 and earlier cannot restore system metadata records. A snapshot therefore has
each of these entries as an index record named ``KEY=VALUE``, which Consul and earlier
pyconsul releases keep in their own snapshots. Of several values, the newest applies.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from pyconsul.state import commands
from pyconsul.state.rules import session_checks
from pyconsul.types.gomsgpack import Plain

DATACENTER_ID = "pyconsul-datacenter-id"
RESTORE_ID = "pyconsul-restore-id"
STARTED_EMPTY = "pyconsul-started-empty"
"""Set in a primary datacenter that had no data when it got its ID."""
PRIMARY = "pyconsul-primary"
"""``NAME/ID`` of the primary datacenter from which this datacenter last replicated."""
KEYS = (DATACENTER_ID, RESTORE_ID, STARTED_EMPTY, PRIMARY, session_checks.KEY)
_UNDONE = "pyconsul-undone"
_UNDONE_NAME = re.compile(_UNDONE + "=" + "/".join(["([0-9]{1,20})"] * 3))


class UndonePeriod(NamedTuple):
    """The time between a snapshot and its restore, whose writes are lost.

    Times are in Unix nanoseconds. Each restore adds an index record, which every
    release keeps as an ordinary index.
    """

    snapshot_index: int
    snapshot_time: int
    """0 if the archive does not have it."""
    restore_time: int
    restore_index: int

    def to_index_record(self) -> Plain:
        """Return the record that a restore appends to the snapshot."""
        value = f"{self.snapshot_index}/{self.snapshot_time}/{self.restore_time}"
        return to_index_record(_UNDONE, value, self.restore_index)

    @classmethod
    def from_index_record(cls, name: str, index: int) -> UndonePeriod | None:
        """Return the period in an index record, or ``None`` for another index."""
        if match := _UNDONE_NAME.fullmatch(name):
            return cls(int(match[1]), int(match[2]), int(match[3]), index)
        return None


def set_command(key: str, value: str) -> bytes:
    """Return the Raft command that sets an entry. Consul 1.8 and earlier skip it."""
    body = {"Op": "upsert", "Entry": {"Key": key, "Value": value}}
    number = commands.SYSTEM_METADATA | commands.IGNORE_UNKNOWN
    return commands.encode_plain(number, body)


def to_index_record(key: str, value: str, index: int) -> Plain:
    """Return the index record for an entry that was written at a Raft index."""
    return {"Key": f"{key}={value}", "Value": index}


def from_index_record(name: str, index: int) -> Plain | None:
    """Return the entry in an index record, or ``None`` for an ordinary index."""
    key, _, value = name.partition("=")
    if key not in KEYS:
        return None
    return {"Key": key, "Value": value, "CreateIndex": index, "ModifyIndex": index}
