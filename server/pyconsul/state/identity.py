"""The system metadata that identifies a datacenter, its restores and its rules.

Consul 1.8 and earlier cannot restore system metadata records. A snapshot therefore has
each of these entries as an index record named ``KEY=VALUE``, which Consul and earlier
pyconsul releases keep in their own snapshots. Of several values, the newest applies.
"""

from __future__ import annotations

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
