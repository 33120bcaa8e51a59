"""Add the leader's time to KV writes, for TTLs and history."""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.endpoints.context import Context
from pyconsul.state.features import CLOCK_RECORDS
from pyconsul.types.durations import TTL_MAX, TTL_MIN, format_duration
from pyconsul.types.records import ClockReading, DirEntry, Stamp

_STORING_VERBS = frozenset(("set", "cas", "lock", "unlock"))


def ttl_problem(verb: str, ttl: int) -> str:
    """Return the reason why an operation cannot have a TTL, or ``""``."""
    if verb not in _STORING_VERBS:
        return f'Invalid TTL: the verb "{verb}" does not store a value'
    if not TTL_MIN <= ttl <= TTL_MAX:
        return f'Invalid TTL "{format_duration(ttl)}": it must be from 1s to 87600h'
    return ""


def stamp_of(server: Context, token: str | None) -> Stamp | None:
    """Return the stamp of a write, or ``None`` if no prefix has a history.

    ``token`` is ``None`` for the leader's own writes.
    """
    if not server.state.kv_history.prefixes:
        return None
    accessor_id = "" if token is None else server.resolver.accessor_id(token)
    return new_stamp(server, accessor_id)


def new_stamp(server: Context, accessor_id: str = "") -> Stamp:
    """Return a stamp with the time, and the clock's state if all servers can use it."""
    clock, reading = server.clock, None
    time = clock.now_ns()
    is_in_use = server.state.kv_history.dating is not None
    if is_in_use or server.older_servers.without(CLOCK_RECORDS) is None:
        reading = ClockReading(
            id=clock.started_at, shift=clock.shift, is_settled=clock.is_settled
        )
    return Stamp(time=time, accessor_id=accessor_id, clock=reading)


def stamped(server: Context, entry: DirEntry, stamp: Stamp | None) -> DirEntry:
    """Return an entry with the fields that only the leader may set."""
    if not (stamp or entry.ttl or entry.expires_at or entry.stamp):
        return entry
    expires_at = server.clock.now_ns() + entry.ttl if entry.ttl else 0
    return replace(entry, expires_at=expires_at, stamp=stamp)
