"""The listings that the UI requests in place of all entries or all key names."""

from __future__ import annotations

from bisect import bisect_left
from itertools import chain

from pyconsul.acl.authorizer import Authorizer
from pyconsul.lib.timeslice import SlicedWork, for_each, value_or_lazy
from pyconsul.state.key_outline import outline, span
from pyconsul.state.memdb.key_encoding import from_byte_key, to_byte_key
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.kv.outline import KeyOutline, OutlineQuery
from pyconsul.types.kv.pages import check_limit
from pyconsul.types.messages import ANY_SESSION, Row

_STEPS_PER_SLICE = 256


def read_locked(
    state: StateStore, authz: Authorizer, prefix: str, session: str
) -> Read:
    """Return the readable rows under a prefix that a session has locked, by key."""
    locks = state.kv_locks
    held = locks.values() if session == ANY_SESSION else [locks.get(session, {})]
    keys = [*chain.from_iterable(held)]
    rows: list[Row] = []

    def add(key: str) -> None:
        row = state.kv_rows.get(to_byte_key(key))
        is_listed = key.startswith(prefix) and not key.startswith(HIDDEN_PREFIX)
        if row and is_listed and authz.key_read(key):
            rows.append(row)

    def work() -> SlicedWork[list[Row]]:
        yield from for_each(sorted(keys, key=to_byte_key), add)
        return rows

    return state.kv_prefix_read(value_or_lazy(work()), prefix)


def read_outline(
    state: StateStore, authz: Authorizer, prefix: str, query: OutlineQuery
) -> Read:
    """Summarize the readable keys under a prefix, without the internal keys."""
    if query.page_size:
        check_limit(query.page_size)
    keys = state.kv_rows.keys(to_byte_key(prefix))
    del keys[slice(*span(keys, HIDDEN_PREFIX))]

    def work() -> SlicedWork[KeyOutline]:
        readable = keys if authz.allows_all else (yield from _readable(keys, authz))
        return (yield from outline(readable, query))

    return state.kv_prefix_read(value_or_lazy(work()), prefix)


def _readable(keys: list[str], authz: Authorizer) -> SlicedWork[list[str]]:
    """Filter sorted keys with one decision for each range that has the same rule."""
    readable: list[str] = []
    at = steps = 0
    while at < len(keys):
        key = from_byte_key(keys[at])
        end = bisect_left(keys, to_byte_key(authz.end_of_key_rule(key)), at + 1)
        if authz.key_read(key):
            readable += keys[at:end]
        at, steps = end, steps + 1
        if not steps % _STEPS_PER_SLICE:
            yield
    return readable
