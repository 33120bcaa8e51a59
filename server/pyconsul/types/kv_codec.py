"""Convert KV entries to and from msgpack maps for RPC, the Raft log and snapshots.

The conversion avoids the generic codec for speed, because a prefix can hold 100,000
entries.
"""

from __future__ import annotations

from typing import Any, cast

from pyconsul.types.gomsgpack import Plain, from_plain, raw_bytes
from pyconsul.types.records import DirEntry


def entry_to_plain(entry: DirEntry) -> Plain:
    """Convert a KV entry to its wire map; an empty value becomes nil."""
    return {
        "CreateIndex": entry.create_index,
        "Flags": entry.flags,
        "Key": entry.key,
        "LockIndex": entry.lock_index,
        "ModifyIndex": entry.modify_index,
        "Session": entry.session,
        "Value": entry.value or None,
    }


def entry_from_plain(plain: Any) -> DirEntry:
    """Decode a KV entry from its wire map; raises ``MsgpackError``."""
    if plain.__class__ is dict:
        get = cast(Plain, plain).get
        lock, key, flags = get("LockIndex", 0), get("Key", ""), get("Flags", 0)
        value, session = get("Value"), get("Session", "")
        created, modified = get("CreateIndex", 0), get("ModifyIndex", 0)
        if (
            lock.__class__ is flags.__class__ is created.__class__ is int
            and modified.__class__ is int
            and key.__class__ is session.__class__ is str
            and (value is None or value.__class__ is str)
            and lock >= 0 <= flags
            and created >= 0 <= modified
        ):
            return DirEntry(
                lock_index=lock,
                key=key,
                flags=flags,
                value=raw_bytes(value),
                session=session,
                create_index=created,
                modify_index=modified,
            )
    # The generic decoder handles nil fields and reports errors.
    return from_plain(plain, DirEntry)
