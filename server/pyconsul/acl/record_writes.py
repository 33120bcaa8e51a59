"""Authorization of writes, with one method per kind of record.

The agent API, the catalog endpoints and transactions all use these methods. A write
needs permission for the new record and for every record that it can replace. Names and
IDs are case-insensitive, so the replaced record can have a different owner than the
request suggests. See ``docs/design/calls.md``.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.types.prepared_queries import PreparedQuery
from pyconsul.types.records import HealthCheck, NodeService

ABSENT: Final = ""
"""The owner of a ``NODE`` key whose node does not exist."""
INTENTIONS_KIND: Final = "service-intentions"
_SERVICE_ENTRY_KINDS: Final = frozenset(
    ("service-defaults", "service-resolver", "service-router", "service-splitter")
)
_NODE_CHECK_IDS: Final = frozenset(("serfhealth", "_node_maintenance"))
"""Check IDs that affect the whole node, even if the check belongs to a service."""
_SERVICE_MAINTENANCE: Final = "_service_maintenance:"


class RecordKind(Enum):
    """The kinds of ``RecordKey``; each docstring describes the kind's owners."""

    NODE = auto()
    """The node's name as it is stored, or ``ABSENT``."""
    NODE_ID = auto()
    """The name of the node that has this ID."""
    SERVICE = auto()
    """The service name of an instance."""
    CHECK = auto()
    """The service ID of a check, or an empty string for a node check."""
    CONFIG_ENTRY = auto()
    """The entry's name as it is stored."""
    QUERY = auto()
    """The name of a prepared query, if an ACL rule protects the query."""


class RecordKey(NamedTuple):
    """The identity of a record; ``scope`` is its node or its config entry kind."""

    kind: RecordKind
    name: str
    scope: str = ""

    def folded(self) -> RecordKey:
        """Return the key in lower case, which is how the state store compares keys."""
        return RecordKey(self.kind, self.name.lower(), self.scope.lower())


Claims = dict[RecordKey, set[str]]
"""The owners that a request gives to records, by folded key."""


class Owners(Protocol):
    """Looks up the names that ACL rules protect a record under."""

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return every owner that the record can have when a new write applies."""
        ...


class RecordWrites:
    """Authorizes the writes of one request in order, and collects their ``claims``.

    After a method returns false, ``Authorizer.last_denied`` has the missing permission,
    unless the write refers to a record that does not exist.
    """

    __slots__ = ("_authz", "_stored", "claims")

    def __init__(self, authz: Authorizer, stored: Owners) -> None:
        self._authz = authz
        self._stored = stored
        self.claims: Claims = {}

    def _owners(self, kind: RecordKind, name: str, scope: str = "") -> list[str]:
        key = RecordKey(kind, name, scope)
        return [*self._stored.owners(key), *self.claims.get(key.folded(), ())]

    def _claim(self, owner: str, kind: RecordKind, name: str, scope: str = "") -> None:
        self.claims.setdefault(RecordKey(kind, name, scope).folded(), set()).add(owner)

    # -- nodes

    def node_exists(self, name: str) -> bool:
        """Return whether a node is certain to exist when this request applies."""
        return ABSENT not in self._owners(RecordKind.NODE, name)

    def _spellings(self, node: str) -> list[str]:
        return [node, *filter(None, self._owners(RecordKind.NODE, node))]

    def node(self, name: str) -> bool:
        """Return whether the token has ``node:write`` on every spelling of a name."""
        return all(map(self._authz.node_write, self._spellings(name)))

    def set_node(self, name: str, node_id: str) -> bool:
        """Authorize a node write; reusing an ID deletes the node that had the ID."""
        renamed = self._owners(RecordKind.NODE_ID, node_id) if node_id else []
        if not (self.node(name) and all(map(self._authz.node_write, renamed))):
            return False
        for old in renamed:
            if old.lower() != name.lower():
                self._claim(ABSENT, RecordKind.NODE, old)
        self._claim(name, RecordKind.NODE, name)
        if node_id:
            self._claim(name, RecordKind.NODE_ID, node_id)
        return True

    def delete_node(self, name: str) -> bool:
        """Authorize the deletion of a node with its services and checks."""
        self._claim(ABSENT, RecordKind.NODE, name)
        return self.node(name)

    def create_session(self, node: str) -> bool:
        """Authorize a new session on a node."""
        return all(map(self._authz.session_write, self._spellings(node)))

    # -- services

    def service(self, node: str, service_id: str, *, must_exist: bool = True) -> bool:
        """Return whether the token may change or delete a stored service instance."""
        names = self._owners(RecordKind.SERVICE, service_id, node)
        if must_exist and not names:
            return self._authz.allows_all
        return all(map(self._authz.service_write, names))

    def set_service(self, node: str, service: NodeService) -> bool:
        """Authorize a service instance, the one it replaces and its destination."""
        authz = self._authz
        allowed = authz.service_write(service.service) and self.service(
            node, service.id, must_exist=False
        )
        if allowed and service.kind == "connect-proxy":
            destination = (service.proxy or {}).get("DestinationServiceName")
            allowed = authz.service_write(str(destination or ""))
        if allowed:
            self._claim(service.service, RecordKind.SERVICE, service.id, node)
        return allowed

    # -- checks

    def check_owner(self, node: str, service_id: str) -> bool:
        """Return whether the token may write the checks of an instance or of a node.

        A check's ``ServiceName`` is ignored, because the request can set it freely.
        """
        return self.service(node, service_id) if service_id else self.node(node)

    def check(self, node: str, check_id: str, *, must_exist: bool = True) -> bool:
        """Return whether the token may update or delete a stored check."""
        service_ids = self._owners(RecordKind.CHECK, check_id, node)
        if must_exist and not service_ids:
            return self._authz.allows_all
        return all(self.check_owner(node, one) for one in service_ids)

    def set_check(self, node: str, check: HealthCheck) -> bool:
        """Authorize a check and the check that it replaces."""
        allowed = (
            self.check_owner(node, check.service_id)
            and self.check(node, check.check_id, must_exist=False)
            and self._reserved_check_id(node, check.check_id)
        )
        if allowed:
            self._claim(check.service_id, RecordKind.CHECK, check.check_id, node)
        return allowed

    def _reserved_check_id(self, node: str, check_id: str) -> bool:
        """Authorize a check ID that has a meaning for a node or for another service.

        For example, the leader deletes a node that has a ``serfHealth`` check and is
        not a gossip member.
        """
        folded = check_id.lower()
        if folded.startswith(_SERVICE_MAINTENANCE):
            service_id = check_id[len(_SERVICE_MAINTENANCE) :]
            return self.service(node, service_id, must_exist=False)
        return folded not in _NODE_CHECK_IDS or self.node(node)

    # -- other records

    def config_entry(self, kind: str, name: str) -> bool:
        """Authorize a change to a config entry or to one of its intentions."""
        names = [name, *self._owners(RecordKind.CONFIG_ENTRY, name, kind)]
        self._claim(name, RecordKind.CONFIG_ENTRY, name, kind)
        if kind == INTENTIONS_KIND:
            return all(map(self._authz.intention_write, names))
        if kind in _SERVICE_ENTRY_KINDS:
            return all(map(self._authz.service_write, names))
        return self._authz.mesh_write()

    def prepared_query(self, query: PreparedQuery) -> bool:
        """Authorize a prepared query and the query that has the same ID."""
        for name in query_owners(query):
            self._claim(name, RecordKind.QUERY, query.id)
        return all(
            map(self._authz.query_write, self._owners(RecordKind.QUERY, query.id))
        )


def query_owners(query: PreparedQuery) -> tuple[str, ...]:
    """Return a query's name, or nothing for a query that only its ID protects."""
    return (query.name,) if query.name or query.template.type else ()
