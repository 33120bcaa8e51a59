"""Track the leader's uncommitted writes, so that ACL checks account for them.

ACL rules match a record by a name, called its *owner* in this module. For example, the
owner of a service instance is its service name.

The leader checks a write's permissions when it proposes the write to Raft, and cannot
check them again when the write is applied. In between, an earlier uncommitted write can
give the record a different owner. The token must therefore have permission for the
stored owner and for every owner that an uncommitted write would set. With this rule, no
write has to wait for another.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Collection

from pyconsul.acl.envoy_overrides import Overrides, entry_overrides, envoy_overrides
from pyconsul.acl.record_writes import (
    ABSENT,
    Claims,
    RecordKey,
    RecordKind,
    override_owner,
    query_owners,
)
from pyconsul.lib.futures import when_done
from pyconsul.state.store import StateStore
from pyconsul.state.tables.prepared_queries import SCHEMA as QUERIES
from pyconsul.types.catalog_keys import LOCAL, node_key
from pyconsul.types.records import NodeService


class PendingWrites:
    """Tracks the leader's uncommitted writes, so that ACL checks include them.

    For example, an uncommitted write might change a service instance's name from
    ``web`` to ``api``. A later write to that instance then needs permission for both
    names. This class reports those names. It implements the ``Owners`` protocol.
    """

    def __init__(self, state: StateStore) -> None:
        self._state = state
        self._claims: dict[RecordKey, dict[str, int]] = {}
        self.internal_key_write: Future[object] | None = None
        """The future of the latest Raft proposal that writes a ``.pyconsul/`` key."""

    def __len__(self) -> int:
        return len(self._claims)

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return the names that a token's ACL rules must allow to write record ``key``.

        For example, an instance of the service ``web`` gives ``["web"]``. If an
        uncommitted write changes its service name to ``api``, the result has both
        names.
        """
        stored = self._stored(key)
        pending = self._claims.get(key.folded()) if self._claims else None
        return (*stored, *pending) if pending else stored

    def is_pending(self, key: RecordKey) -> bool:
        """Return whether the record has an uncommitted write."""
        return key.folded() in self._claims

    def approved_overrides(self, node: str, service: NodeService) -> Overrides:
        """Return the Envoy overrides that already apply to an instance.

        Anti-entropy repeats the overrides of the stored instance, and Consul agents add
        those of the config entries, both with the service's token. An uncommitted write
        might remove the stored overrides, so they do not count while there is one.
        """
        state, destination = self._state, _destination(service)
        entries = ("proxy-defaults", "global"), ("service-defaults", destination)
        rows = [state.config_entry(kind, name).value for kind, name in entries]
        sources: list[object] = [row.record.fields for row in rows if row]
        service_id = service.id or service.service
        stored = state.get_service(node_key(node), service_id)
        if (
            stored is not None
            and (stored.kind, _destination(stored)) == (service.kind, destination)
            and RecordKey(RecordKind.SERVICE, service_id, node).folded()
            not in self._claims
            and ABSENT not in self.owners(RecordKey(RecordKind.NODE, node))
        ):
            sources.append(stored.proxy)
        return envoy_overrides(sources)

    def _stored(self, key: RecordKey) -> tuple[str, ...]:
        state = self._state
        match key.kind:
            case RecordKind.NODE:
                node = state.get_node(node_key(key.name))
                return (node.node if node else ABSENT,)
            case RecordKind.NODE_ID:
                node = state.get_node_by_id(key.name)
                return (node.node,) if node else ()
            case RecordKind.SERVICE:
                service = state.get_service(node_key(key.parent), key.name)
                return (service.service,) if service else ()
            case RecordKind.CHECK:
                check = state.get_check(node_key(key.parent), key.name)
                return (check.service_id,) if check else ()
            case RecordKind.CONFIG_ENTRY:
                row = state.config_entry(key.parent, key.name).value
                return (row.record.name,) if row else ()
            case RecordKind.ENTRY_OVERRIDES:
                row = state.config_entry(key.parent, key.name).value
                return (entry_overrides(row and row.record.fields),)
            case RecordKind.QUERY:
                query = state.table(QUERIES).find(key.name)
                return query_owners(query) if query else ()
            case RecordKind.OVERRIDE:
                rule = state.catalog(LOCAL).overrides.find(key.name)
                return (override_owner(rule),) if rule else ()
            case RecordKind.VIRTUAL_IP:
                holder = state.virtual_ips.holder(key.name)
                return (holder.name,) if holder else ()

    def track(self, proposal: Future[object], claims: Claims) -> Future[object]:
        """Make the ACL checks of later writes consider an uncommitted write.

        ``proposal`` is the future of the write's Raft command. It is returned, and the
        caller must not cancel it. ``claims`` maps each written record to its new names.
        For example, it maps a service instance to its service name.

        Tracking ends when the future completes, even if the write's outcome is unknown.
        That is safe, because this server has then lost leadership, and the next leader
        applies all earlier log entries before it accepts a write.
        """
        if claims:
            for key, owners in claims.items():
                counts = self._claims.setdefault(key, {})
                for owner in owners:
                    counts[owner] = counts.get(owner, 0) + 1
            when_done(proposal, lambda _: self._release(claims))
        return proposal

    def _release(self, claims: Claims) -> None:
        for key, owners in claims.items():
            counts = self._claims[key]
            for owner in owners:
                counts[owner] -= 1
                if not counts[owner]:
                    del counts[owner]
            if not counts:
                del self._claims[key]


def _destination(service: NodeService) -> str:
    """Return the name of the service whose identity a proxy or gateway has."""
    is_sidecar = service.kind == "connect-proxy"
    return service.proxy_destination if is_sidecar else service.service
