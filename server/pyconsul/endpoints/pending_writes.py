"""Track the writes in flight on the leader, so that ACL checks account for them.

The *owner* of a record is the name that ACL rules protect it under, such as the service
name of an instance.

A write is authorized when it is proposed and takes effect when it commits. Earlier
proposals can change the record's owner in between, and applying a command cannot check
ACLs. So a write must be permitted for the stored record and for every version of that
record that is still in flight. No write has to wait for another.
"""

from __future__ import annotations

from asyncio import Future
from collections import Counter
from collections.abc import Collection

from pyconsul.acl.record_writes import (
    ABSENT,
    Claims,
    RecordKey,
    RecordKind,
    query_owners,
)
from pyconsul.lib.futures import when_done
from pyconsul.state.store import StateStore
from pyconsul.state.tables.prepared_queries import SCHEMA as QUERIES


class PendingWrites:
    """Finds the names that ACL checks must cover for a write to a record.

    It implements ``Owners`` from the state store and the uncommitted Raft proposals.
    """

    def __init__(self, state: StateStore) -> None:
        self._state = state
        self._claims: dict[RecordKey, Counter[str]] = {}
        self.internal_key_write: Future[object] | None = None
        """The latest proposal that writes an internal KV key."""

    def __len__(self) -> int:
        return len(self._claims)

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return the names that a write to this record must be authorized against.

        These are the stored record's name and the names that uncommitted proposals
        would give it.
        """
        stored = self._stored(key)
        pending = self._claims.get(key.folded()) if self._claims else None
        return (*stored, *pending) if pending else stored

    def _stored(self, key: RecordKey) -> tuple[str, ...]:
        state = self._state
        match key.kind:
            case RecordKind.NODE:
                node = state.get_node(key.name)
                return (node.node if node else ABSENT,)
            case RecordKind.NODE_ID:
                node = state.get_node_by_id(key.name)
                return (node.node,) if node else ()
            case RecordKind.SERVICE:
                service = state.get_service(key.scope, key.name)
                return (service.service,) if service else ()
            case RecordKind.CHECK:
                check = state.get_check(key.scope, key.name)
                return (check.service_id,) if check else ()
            case RecordKind.CONFIG_ENTRY:
                row = state.config_entry(key.scope, key.name).value
                return (row.record.name,) if row else ()
            case RecordKind.QUERY:
                query = state.table(QUERIES).find(key.name)
                return query_owners(query) if query else ()

    def track(self, proposal: Future[object], claims: Claims) -> Future[object]:
        """Include a proposal's records in later ACL checks until it completes.

        ``claims`` maps each written record to the names that ACL rules will protect it
        under. Returns ``proposal``, which the caller must not cancel. If it fails with
        an unknown outcome, this server has lost leadership, and the next leader applies
        all earlier entries before it accepts a write.
        """
        if claims:
            for key, owners in claims.items():
                self._claims.setdefault(key, Counter()).update(owners)
            when_done(proposal, lambda _: self._release(claims))
        return proposal

    def _release(self, claims: Claims) -> None:
        for key, owners in claims.items():
            remaining = self._claims[key] - Counter(owners)
            if remaining:
                self._claims[key] = remaining
            else:
                del self._claims[key]
