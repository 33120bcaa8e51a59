"""ACL checks for writes, with one method per type of record.

The agent API, the catalog endpoints and transactions all use these methods. Each record
has an *owner*, which is the name that the token needs write permission for. For
example, the instance ``web-1`` of the service ``web`` has the owner ``web``.

A write needs permission for the new record and for every record that it can replace.
Names and IDs are case-insensitive. Registering ``WEB-1`` therefore replaces ``web-1``,
which might belong to a different service. See ``docs/design/calls.md``.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import IntEnum, auto
from typing import Final, Protocol

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.envoy_overrides import (
    Overrides,
    entry_overrides,
    envoy_overrides,
    only_keeps,
)
from pyconsul.entry_kinds.registry import kind_named
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.overrides.records import Override
from pyconsul.types.prepared_queries import PreparedQuery
from pyconsul.types.records import HealthCheck, NodeService
from pyconsul.types.tagged_addresses import VIRTUAL, receives_mesh_traffic

ABSENT: Final = ""
"""The placeholder name of a node that does not exist in the catalog.

``Owners.owners`` returns it in place of a stored node name.
"""
_NODE_CHECK_IDS: Final = frozenset(("serfhealth", "_node_maintenance"))
"""Check IDs that affect the whole node, even if the check belongs to a service."""
_SERVICE_MAINTENANCE: Final = "_service_maintenance:"


class RecordKind(IntEnum):  # A plain enum is slow to hash.
    """The types of record, such as node and service, whose writes need an ACL check.

    The type determines which name is compared with the token's ACL rules. For example,
    a service instance is checked by its service name and not by its ID.
    """

    NODE = auto()
    """A node, which ACL rules match by its stored name.

    A missing node has the name ``ABSENT``.
    """
    NODE_ID = auto()
    """A node ID, which ACL rules match by the name of the node that has this ID."""
    SERVICE = auto()
    """A service instance, which ACL rules match by its service name."""
    CHECK = auto()
    """A health check, which is protected by the ACL rules of its service or node.

    The check's service ID identifies the service, and is empty for a node check.
    """
    CONFIG_ENTRY = auto()
    """A config entry, which ACL rules match by its stored name."""
    ENTRY_OVERRIDES = auto()
    """A config entry's Envoy overrides, whose owner is their ``entry_overrides``."""
    QUERY = auto()
    """A prepared query, which ACL rules match by its name.

    No rule applies to an unnamed query unless it is a template.
    """
    VIRTUAL_IP = auto()
    """An assigned virtual IP, which ACL rules match by the name of its service."""
    OVERRIDE = auto()
    """An override, which ACL rules match as ``override_owner`` describes."""


class RecordKey(msgspec.Struct, frozen=True, gc=False):
    """Identifies a stored record by its type and its name or ID.

    ``parent`` is the node name for a service or check, and the kind for a config entry.
    """

    kind: RecordKind
    name: str
    parent: str = ""

    def folded(self) -> RecordKey:
        """Return the key in lower case, which is how the state store compares keys."""
        return RecordKey(self.kind, self.name.lower(), self.parent.lower())


Claims = dict[RecordKey, set[str]]
"""Maps each record that a request writes to the names that ACL rules will match.

For example, a service instance maps to its new service name. The keys are in lower case
(``RecordKey.folded``).
"""


class Owners(Protocol):
    """An interface that looks up which name to check in ACL rules for a record.

    For example, the instance ``web-1`` might belong to the service ``web``. A token
    then needs ``service:write`` on ``web`` to overwrite that instance.
    """

    def owners(self, key: RecordKey) -> Collection[str]:
        """Return the names that a token needs write permission for to change a record.

        For example, if ``key`` identifies the instance ``web-1`` of the service
        ``web``, the result holds ``web``. There can be several names, because an
        uncommitted write might first give the instance a different service name.
        """
        ...

    def approved_overrides(self, node: str, service: NodeService) -> Overrides:
        """Return the instance's Envoy overrides that need no ``mesh:write``."""
        ...


class RecordWrites:
    """Checks whether an ACL token permits each write in one request.

    Call the methods in the order of the writes. The attribute ``claims`` remembers the
    records that the request has written so far, so that later checks take them into
    account.

    When a method returns false, ``Authorizer.last_denied`` normally holds the missing
    permission. The exception is a write that refers to a nonexistent record.
    """

    __slots__ = ("_authz", "_stored", "claims")

    def __init__(self, authz: Authorizer, stored: Owners) -> None:
        self._authz = authz
        self._stored = stored
        self.claims: Claims = {}

    def _owners(self, kind: RecordKind, name: str, parent: str = "") -> list[str]:
        key = RecordKey(kind, name, parent)
        return [*self._stored.owners(key), *self.claims.get(key.folded(), ())]

    def _claim(self, owner: str, kind: RecordKind, name: str, parent: str = "") -> None:
        self.claims.setdefault(RecordKey(kind, name, parent).folded(), set()).add(owner)

    # -- nodes

    def node_exists(self, name: str) -> bool:
        """Return whether a node is certain to exist when this write is applied.

        The result is false if an uncommitted write might leave the node absent.
        """
        return ABSENT not in self._owners(RecordKind.NODE, name)

    def _spellings(self, node: str) -> list[str]:
        return [node, *filter(None, self._owners(RecordKind.NODE, node))]

    def node(self, name: str) -> bool:
        """Return whether the token has ``node:write`` for a node.

        Node names are case-insensitive, so the catalog might spell the name differently
        from ``name``. The token needs the permission for both spellings.
        """
        return all(map(self._authz.node_write, self._spellings(name)))

    def set_node(self, name: str, node_id: str) -> bool:
        """Return whether the token may register a node with this name and ID.

        Reusing the ID of another node deletes that node, so the token also needs
        ``node:write`` for that node.
        """
        renamed = self._owners(RecordKind.NODE_ID, node_id) if node_id else []
        if not (self.node(name) and all(map(self._authz.node_write, renamed))):
            return False
        for old in renamed:
            if node_key(old) != node_key(name):
                self._claim(ABSENT, RecordKind.NODE, old)
        self._claim(name, RecordKind.NODE, name)
        if node_id:
            self._claim(name, RecordKind.NODE_ID, node_id)
        return True

    def delete_node(self, name: str) -> bool:
        """Return whether the token may delete a node with its services and checks."""
        self._claim(ABSENT, RecordKind.NODE, name)
        return self.node(name)

    def create_session(self, node: str) -> bool:
        """Return whether the token may create a session on a node."""
        return all(map(self._authz.session_write, self._spellings(node)))

    # -- services

    def service(self, node: str, service_id: str, *, must_exist: bool = True) -> bool:
        """Return whether the token may change or delete a stored service instance.

        If the instance does not exist, ``must_exist`` decides. With
        ``must_exist=False``, any token is allowed. Otherwise only a token with all
        permissions is allowed.
        """
        names = self._owners(RecordKind.SERVICE, service_id, node)
        if must_exist and not names:
            return self._authz.allows_all
        return all(map(self._authz.service_write, names))

    def set_service(self, node: str, service: NodeService) -> bool:
        """Return whether the token may register a service instance.

        It needs ``service:write`` for the service, for any instance that is replaced,
        for a proxy's destination service, and for the service whose virtual IP the
        instance takes over with its tagged address ``virtual``. New Envoy overrides
        also need ``mesh:write``.
        """
        authz = self._authz
        allowed = authz.service_write(service.service) and self.service(
            node, service.id, must_exist=False
        )
        if allowed and service.kind == "connect-proxy":
            destination = service.proxy_destination
            allowed = authz.service_write(destination)
        chosen = (service.tagged_addresses or {}).get(VIRTUAL)
        if allowed and chosen is not None and receives_mesh_traffic(service):
            holders = self._owners(RecordKind.VIRTUAL_IP, chosen.address)
            allowed = all(map(authz.service_write, holders))
        if allowed and service.proxy and (overrides := envoy_overrides(service.proxy)):
            approved = self._stored.approved_overrides(node, service)
            allowed = overrides <= approved or authz.mesh_write()
        if allowed:
            self._claim(service.service, RecordKind.SERVICE, service.id, node)
        return allowed

    def note_service_deletion(self, node: str, service_id: str) -> None:
        """Record that the request deletes an instance, and with it its overrides."""
        for name in self._owners(RecordKind.SERVICE, service_id, node):
            self._claim(name, RecordKind.SERVICE, service_id, node)

    # -- checks

    def check_owner(self, node: str, service_id: str) -> bool:
        """Return whether the token may write the health checks of a service or node.

        An empty ``service_id`` selects the node's own checks. A check's ``ServiceName``
        is ignored, because a request can set it to any value.
        """
        return self.service(node, service_id) if service_id else self.node(node)

    def check(self, node: str, check_id: str, *, must_exist: bool = True) -> bool:
        """Return whether the token may update or delete a stored health check.

        If the check does not exist, ``must_exist`` decides. With ``must_exist=False``,
        any token is allowed. Otherwise only a token with all permissions is allowed.
        """
        service_ids = self._owners(RecordKind.CHECK, check_id, node)
        if must_exist and not service_ids:
            return self._authz.allows_all
        return all(self.check_owner(node, service_id) for service_id in service_ids)

    def set_check(self, node: str, check: HealthCheck) -> bool:
        """Return whether the token may write a check and any check that it replaces."""
        allowed = (
            self.check_owner(node, check.service_id)
            and self.check(node, check.check_id, must_exist=False)
            and self._reserved_check_id(node, check.check_id)
        )
        if allowed:
            self._claim(check.service_id, RecordKind.CHECK, check.check_id, node)
        return allowed

    def sync_check(self, node: str, check: HealthCheck, service: NodeService) -> bool:
        """Return whether an agent can sync a check of ``service`` with the token.

        The service need not be stored yet. The agent sends it along with the check,
        unless the catalog can have newer tags.
        """
        names = [service.service]
        if service.kind == "connect-proxy" and not service.enable_tag_override:
            names.append(service.proxy_destination)
        return (
            all(map(self._authz.service_write, names))
            and self.check(node, check.check_id, must_exist=False)
            and self._reserved_check_id(node, check.check_id)
        )

    def _reserved_check_id(self, node: str, check_id: str) -> bool:
        """Return whether the token may register a health check with the ID
        ``check_id``.

        Most IDs need no additional permission. A service maintenance ID needs write
        permission for the service that it names. An ID that affects the whole node
        needs ``node:write``. An example is ``serfHealth``: the leader deletes a node
        that has this check and is not a gossip member.
        """
        folded = check_id.lower()
        if folded.startswith(_SERVICE_MAINTENANCE):
            service_id = check_id[len(_SERVICE_MAINTENANCE) :]
            return self.service(node, service_id, must_exist=False)
        return folded not in _NODE_CHECK_IDS or self.node(node)

    # -- other records

    def config_entry(self, kind: str, name: str, fields: object = None) -> bool:
        """Return whether the token may change a config entry or an intention in it.

        ``fields`` is the new content. Its Envoy overrides need ``mesh:write``, unless
        the stored entry and every uncommitted write of that entry have them too.
        """
        names = [name, *self._owners(RecordKind.CONFIG_ENTRY, name, kind)]
        self._claim(name, RecordKind.CONFIG_ENTRY, name, kind)
        permission = kind_named(kind).WRITE_PERMISSION
        if permission == "intention":
            return all(map(self._authz.intention_write, names))
        if permission == "service":
            new = entry_overrides(fields)
            stored = self._owners(RecordKind.ENTRY_OVERRIDES, name, kind) if new else ()
            self._claim(new, RecordKind.ENTRY_OVERRIDES, name, kind)
            return all(map(self._authz.service_write, names)) and (
                all(only_keeps(new, old) for old in stored) or self._authz.mesh_write()
            )
        return self._authz.mesh_write()

    def prepared_query(self, query: PreparedQuery) -> bool:
        """Return whether the token may write a prepared query.

        If a stored query has the same ID, the token also needs permission for that
        query.
        """
        for name in query_owners(query):
            self._claim(name, RecordKind.QUERY, query.id)
        return all(
            map(self._authz.query_write, self._owners(RecordKind.QUERY, query.id))
        )

    def override(self, name: str, waived: str = "") -> bool:
        """Return whether the token may replace or delete an override, if it exists.

        It needs no permission for the owner ``waived``.
        """
        stored = self._owners(RecordKind.OVERRIDE, name)
        owners = (one.partition(":") for one in stored if one != waived)
        return all(
            self.node(owner) if resource == "node" else self._authz.service_write(owner)
            for resource, _, owner in owners
        )

    def set_override(self, rule: Override, spellings: Collection[str]) -> bool:
        """Return whether the token may write an override.

        ``spellings`` are the names under which the rule's service is registered.
        """
        self._claim(override_owner(rule), RecordKind.OVERRIDE, rule.name)
        return self.override(rule.name) and all(
            map(self._authz.service_write, spellings)
        )


def override_owner(rule: Override) -> str:
    """Return ``service:NAME`` for an override, or ``node:NAME`` without a service."""
    return f"service:{rule.service}" if rule.service else f"node:{rule.node}"


def query_owners(query: PreparedQuery) -> tuple[str, ...]:
    """Return the names to check against ACL ``query`` rules for a prepared query.

    The tuple normally holds the query's name. It is empty if the query has no name and
    is not a template. Any client that knows the ID of an unnamed query may access it.
    """
    return (query.name,) if query.name or query.template.type else ()
