"""The system metadata that identifies a datacenter, its restores and its rules.

Consul 1.8 and earlier cannot restore system metadata records. A snapshot therefore has
each of these entries as an index record named ``KEY=VALUE``, which Consul and earlier
pyconsul releases keep in their own snapshots. Of several values, the newest applies.
"""

from __future__ import annotations

import re

from pyconsul.state import commands
from pyconsul.state.rules import session_checks
from pyconsul.types.gomsgpack import Plain
from pyconsul.types.kv.history import UndonePeriod

DATACENTER_ID = "pyconsul-datacenter-id"
RESTORE_ID = "pyconsul-restore-id"
STARTED_EMPTY = "pyconsul-started-empty"
"""Set in a primary datacenter that had no data when it got its ID."""
PRIMARY = "pyconsul-primary"
"""``NAME/ID`` of the primary datacenter from which this datacenter last replicated."""
KEYS = (DATACENTER_ID, RESTORE_ID, STARTED_EMPTY, PRIMARY, session_checks.KEY)
_UNDONE = "pyconsul-undone"
_UNDONE_NAME = re.compile(_UNDONE + "=" + "/".join(["([0-9]{1,20})"] * 3))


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


def to_undone_record(period: UndonePeriod) -> Plain:
    """Return the record for a period. Every release keeps it as an ordinary index."""
    value = f"{period.snapshot_index}/{period.snapshot_time}/{period.restore_time}"
    return to_index_record(_UNDONE, value, period.restore_index)


def from_undone_record(name: str, index: int) -> UndonePeriod | None:
    """Return the period in an index record, or ``None`` for another index."""
    if match := _UNDONE_NAME.fullmatch(name):
        return UndonePeriod(int(match[1]), int(match[2]), int(match[3]), index)
    return None
