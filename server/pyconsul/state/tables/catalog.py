"""The write path of the catalog: nodes, services and checks.

Names and IDs are case-insensitive, and the most recently written spelling is stored.

For blocking queries, the catalog records the Raft index of the last change under these
names:

- ``nodes``, ``services`` and ``checks``, for the whole tables.
- ``service_kind.KIND``, for each kind of service.
- ``service.NAME``, for each service that has instances.
- ``service_last_extinction``, for the last time that a service lost its final instance.

``NAME`` is the service's key. The other names start with the prefix of the scope.
Each write also marks the items of ``catalog_items.py`` that it changes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

import msgspec
from msgspec.structs import astuple

from pyconsul.mesh.server_names import WAN_FEDERATION_META_KEY
from pyconsul.state.memdb.journal import Journal, RecordChange
from pyconsul.state.memdb.schema import TRANSIENT_INDEX_PREFIX
from pyconsul.state.memdb.watch import Cell, InstanceKey, Read, ReadCell
from pyconsul.state.rules.consul.catalog import with_ignored_fields, with_ignored_ports
from pyconsul.state.rules.versions import Rules
from pyconsul.state.tables import overrides
from pyconsul.state.tables.case_conflicts import (
    CaseConflict,
    DroppedRecord,
    find_conflicts,
)
from pyconsul.state.tables.catalog_items import (
    INSTANCES_OF,
    PROXIES_OF,
    RULE,
    CatalogItems,
)
from pyconsul.state.tables.catalog_rows import (
    Drain,
    Instance,
    InstanceGroup,
    NodeEntry,
    destination_keys,
    upstream_keys,
)
from pyconsul.state.tables.catalog_scans import Scan
from pyconsul.state.tables.coordinates import CoordinateTable
from pyconsul.state.tables.indexes.catalog import CatalogIndex
from pyconsul.state.tables.indexes.checks import CheckIndex
from pyconsul.state.tables.overrides import Deriver, OverrideTable, RuleChange
from pyconsul.types.catalog_keys import LOCAL, NodeKey, Scope, ServiceKey
from pyconsul.types.errors import CommandError
from pyconsul.types.messages import DeregisterRequest, RegisterRequest, Row
from pyconsul.types.overrides.records import Override, OverrideCommand, selected_as
from pyconsul.types.records import HealthCheck, Node, NodeService, Session, Weights

if TYPE_CHECKING:
    from pyconsul.state.tables.sessions import SessionTable

EXTINCTION = "service_last_extinction"
SERVICE = "service."
SERF_CHECK = "serfHealth"
CONNECT = TRANSIENT_INDEX_PREFIX + "connect."
DOWNSTREAMS_CELL_PREFIX = TRANSIENT_INDEX_PREFIX + "callers "
"""The name prefix of the watch cells that track a service's downstream proxies.

Such a cell fires when a proxy that has the service as an upstream changes.
"""

_CHANGED_NAMES_MAX = 256
_Groups = dict[ServiceKey, InstanceGroup]
_META_KEY = re.compile(r"[a-zA-Z0-9_-]+")
_META_PAIRS = 64
_RECORDED_INSTANCES_MAX = 1000
"""The instances of a deleted node or a drain that the history records, in 5 ms."""
_META_KEY_SIZE = 128
_META_VALUE_SIZE = 512


class AddressAssigner(Protocol):
    """The catalog's side of ``VirtualIPRules``, whose module imports this one."""

    def on_register(
        self, index: int, catalog: Catalog, service: NodeService
    ) -> NodeService:
        """Return an instance with the tagged addresses of its virtual IPs."""
        ...

    def on_last_instance_removed(
        self, index: int, catalog: Catalog, service: ServiceKey
    ) -> None:
        """Free the virtual IP of a deregistered service."""
        ...


class _UnknownInstanceError(CommandError):
    """A check refers to a service instance that its node does not have."""


class Catalog:
    """Stores the nodes, service instances and checks of one scope, and applies writes.

    Lookups take keys. Writes take the names in a command, which belong to this scope.
    """

    __slots__ = (
        "_node_key",
        "_service_key",
        "by_id",
        "changed_names",
        "check_index",
        "connect",
        "coordinates",
        "downstreams",
        "dropped",
        "groups",
        "items",
        "journal",
        "lookup",
        "names",
        "nodes",
        "overrides",
        "rules",
        "scans",
        "scope",
        "sessions",
        "virtual_ips",
    )

    def __init__(self, journal: Journal, rules: Rules, scope: Scope = LOCAL) -> None:
        self.scope = scope
        self._node_key, self._service_key = scope.node_key, scope.service_key
        self.journal = journal
        self.items = CatalogItems(journal, scope)
        self.check_index = CheckIndex()
        self.lookup = CatalogIndex()
        self.scans: WeakSet[Scan[Any, Any]] = WeakSet()
        """The unfinished dumps. A blocking query can drop one without running it."""
        self.rules = rules
        self.dropped: list[DroppedRecord] = []
        self.sessions: SessionTable | None = None
        self.virtual_ips: AddressAssigner | None = None
        self.coordinates: CoordinateTable | None = None
        self.nodes: dict[NodeKey, NodeEntry] = {}
        self.by_id: dict[str, NodeEntry] = {}
        self.overrides = OverrideTable()
        self.groups: _Groups = {}
        self.names: dict[str, list[str]] = {}
        """The last listing of all service names with their tags."""
        self.changed_names: set[str] | None = None
        """The services whose instances changed since that listing.

        It is ``None`` if there were too many, or if there has been no listing.
        """
        self.connect: _Groups = {}
        self.downstreams: _Groups = {}
        """The proxy instances, grouped by each registered upstream."""

    # -- lookups ---------------------------------------------------------

    def has_node(self, node: NodeKey) -> bool:
        """Return whether the node is registered."""
        return node in self.nodes

    def get_node(self, node: NodeKey) -> Node | None:
        """Return a node, or ``None``."""
        entry = self.nodes.get(node)
        return entry.node if entry is not None else None

    def get_service(self, node: NodeKey, service_id: str) -> NodeService | None:
        """Return a node's service instance as it was registered, or ``None``."""
        entry = self.nodes.get(node)
        instance = entry.instance(service_id) if entry is not None else None
        return instance.registered if instance is not None else None

    def get_check(self, node: NodeKey, check_id: str) -> HealthCheck | None:
        """Return a node's health check, or ``None``."""
        entry = self.nodes.get(node)
        return entry.check(check_id) if entry is not None else None

    def session_checks(self, session: Session) -> list[HealthCheck]:
        """Return the ``session`` checks that have this session's name, sorted by ID."""
        entry = self.nodes.get(self._node_key(session.node))
        if entry is None:
            return []
        checks = (entry.checks[key].record for key in sorted(entry.session_checks))
        return [
            check for check in checks if check.definition.session_name == session.name
        ]

    def serf_nodes(self) -> list[Node]:
        """Return the nodes that have a ``serfHealth`` check."""
        return [e.node for e in self.nodes.values() if e.check(SERF_CHECK) is not None]

    def service_read(
        self, value: object, service: ServiceKey, connect: bool = False
    ) -> Read:
        """Wrap ``value`` in a ``Read`` that depends on the instances of a service."""
        read = self._read_at_service_index(value, service, connect)
        if service in (self.connect if connect else self.groups):
            return read
        # The index of a missing service rises whenever any other one disappears.
        return self.journal.narrow(read, _instances_item(service, connect))

    def instances_read(
        self, value: object, service: ServiceKey, connect: bool = False
    ) -> Read:
        """Like ``service_read``, for a value that does not depend on health checks."""
        read = self._read_at_service_index(value, service, connect)
        return self.journal.narrow(read, _instances_item(service, connect))

    def _read_at_service_index(
        self, value: object, service: ServiceKey, connect: bool
    ) -> Read:
        journal = self.journal
        if connect:
            prefix, space = CONNECT, journal.watch.connect
        else:
            prefix, space = SERVICE, journal.watch.services
        own = journal.indexes.get(prefix + service, 0)
        index = own or journal.index(self.scope.prefix + EXTINCTION)
        return Read(value, index, (ReadCell(space, service),), cacheable=bool(own))

    def table_read(self, value: object, *tables: str) -> Read:
        """Wrap ``value`` in a ``Read`` that depends on whole tables of this scope."""
        journal = self.journal
        if not (prefix := self.scope.prefix):
            return Read(value, journal.index(*tables), journal.table_cells(*tables))
        # The journal would keep the cells of every scope that a request has named.
        names = [prefix + table for table in tables]
        cells = tuple(Cell(journal.watch.tables, name) for name in names)
        return Read(value, journal.index(*names), cells)

    # -- log rules -------------------------------------------------------

    def case_conflicts(self) -> Iterator[CaseConflict]:
        """Yield each node's pairs of service or check IDs that differ only by case."""
        for entry in self.nodes.values():
            yield from find_conflicts("service", entry.node.node, entry.instances)
            yield from find_conflicts("check", entry.node.node, entry.checks)

    def use_rules(self, rules: Rules) -> None:
        """Switch to another version of the rules for applying Raft commands.

        Services and checks are re-keyed. Their IDs must remain unique under the new
        version's case sensitivity.
        """
        self.rules = rules
        self.check_index.by_status.clear()
        for entry in self.nodes.values():
            self._before_write(entry)
            entry.fold = rules.fold
            self.check_index.add(entry, entry.checks.values())
            for key, old in [*entry.instances.items()]:
                if rules.fold(old.svc.id) != key:
                    del entry.instances[key]
                    self.load_service(entry, old.registered)
                    self._remove_from_groups(old)
            entry.rekey_checks()
        self.load_sidecars()

    # -- commands --------------------------------------------------------

    def register(
        self, index: int, request: RegisterRequest, *, any_case: bool = False
    ) -> None:
        """Apply a catalog registration of a node, with its service and checks.

        With ``any_case``, a check's node name can differ in case under all log rules.
        If this raises ``CommandError``, the caller must roll back the partial writes.
        """
        if (
            not request.skip_node_update
            or self._node_key(request.node) not in self.nodes
        ):
            node = Node(
                id=request.id,
                node=request.node,
                address=request.address,
                datacenter=request.datacenter,
                tagged_addresses=request.tagged_addresses,
                meta=request.node_meta,
                locality=request.locality or None,
            )
            try:
                self.set_node(index, node)
            except CommandError as error:
                raise CommandError(f"failed inserting node: {error}") from error
        if request.service is not None and not self._repeats(
            request.node, request.service
        ):
            try:
                self.set_service(index, request.node, request.service)
            except CommandError as error:
                raise CommandError(f"failed inserting service: {error}") from error
        checks = [request.check] if request.check is not None else []
        for check in checks + list(request.checks or ()):
            self._register_check(index, request.node, check, any_case)

    def _repeats(self, node: str, service: NodeService) -> bool:
        """Return whether Consul skips a registration, which then gets no virtual IP."""
        if not (service.kind or service.connect):
            return False
        stored = self.get_service(self._node_key(node), service.id)
        return stored is not None and self._is_unchanged(stored, service)

    def _register_check(
        self, index: int, node: str, check: HealthCheck, any_case: bool
    ) -> None:
        if not check.node or not check.check_id:
            check = msgspec.structs.replace(
                check, node=check.node or node, check_id=check.check_id or check.name
            )
        spelling = str if self.rules.exact_check_node and not any_case else str.lower
        if spelling(check.node) != spelling(node):
            raise CommandError(
                f"Node '{check.node}' for check '{check.check_id}' doesn't match "
                f"register request node '{node}'"
            )
        try:
            self.set_check(index, check)
        except _UnknownInstanceError as error:
            raise CommandError(
                f"Unknown service ID '{check.service_id}' for check ID "
                f"'{check.check_id}'"
            ) from error
        except CommandError as error:
            raise CommandError(f"failed inserting check: {error}") from error

    def deregister(self, index: int, request: DeregisterRequest) -> None:
        """Apply a deregistration; an unknown node, service or check is ignored."""
        if request.service_id:
            self.delete_service(index, request.node, request.service_id)
        elif request.check_id:
            self.delete_check(index, request.node, request.check_id)
        else:
            self.delete_node(index, request.node)

    # -- nodes -----------------------------------------------------------

    def set_node(self, index: int, node: Node) -> Node:
        """Create or update a node and return the stored record.

        If the node's ID is already registered under another name, that node is renamed.
        """
        node = self._in_scope(node)
        key = self._node_key(node.node)
        known = self.by_id.get(node.id.lower()) if node.id else None
        created = index
        if known is not None and known.key != key:
            # A rename deletes everything registered under the old name.
            self._check_name(node, known)
            created = known.node.create_index
            self.delete_node(index, known.node.node)
            known = None
        elif known is None and node.id:
            self._check_name(node, None)
        entry = self.nodes.get(key)
        if entry is not None:
            old = entry.node
            if self._is_unchanged(old, node):
                return old
            if created == index or not self.journal.as_consul:
                created = old.create_index
        stored = msgspec.structs.replace(node, create_index=created, modify_index=index)
        journal = self.journal
        replaced = entry and entry.node
        if entry is None:
            self._record_changes(("", None, stored))
            entry = self._new_entry(key, stored)
            journal.put(self.nodes, key, entry)
            self._with_undo(self.lookup.add_node, self.lookup.remove_node, entry)
            self._drain_changed(index, None, _drain_of(entry))
        else:
            self._set_node_row(entry, Row(stored))
            if self.overrides.rows and entry.all_drains():  # They have the node's name.
                journal.bump("checks", index)
        if self.overrides.rows and entry.all_drains():
            self.items.drain_changed(index, entry)
        self.items.node_changed(index, entry, replaced, stored)
        if entry.node.id:
            journal.put(self.by_id, stored.id.lower(), entry)
        journal.bump(self.scope.prefix + "nodes", index)
        self._bump_instances(index, entry.instances.values())
        return stored

    def _set_node_row(self, entry: NodeEntry, row: Row) -> None:
        self._before_write(entry)
        old = entry.row
        journal = self.journal
        old_id = old.record.id.lower()
        if old_id and old_id != row.record.id.lower() and old_id in self.by_id:
            journal.remove(self.by_id, old_id)
        if journal.undo is not None:
            journal.undo.append(lambda: self._install_node_row(entry, old))
        self._install_node_row(entry, row)

    def _install_node_row(self, entry: NodeEntry, row: Row) -> None:
        self.lookup.remove_node(entry)
        entry.row = row
        self.lookup.add_node(entry)
        entry.invalidate_rows()

    def _before_write(self, entry: NodeEntry) -> None:
        """Let unfinished dumps copy a node before it or one of its records changes."""
        if self.scans:
            for scan in self.scans:
                scan.save(entry)

    def _check_name(self, node: Node, known: NodeEntry | None) -> None:
        """Raise ``CommandError`` if a node with another ID has the name of ``node``.

        ``known`` is the registered node that has the same ID as ``node``, if any.

        There is an exception for the name of a dead node, whose ``serfHealth`` check is
        missing or critical. A new node can always take that name. An existing node can
        be renamed to it only if ``self.rules.renames_replace_dead_nodes`` is true.
        """
        holder = self.nodes.get(self._node_key(node.node))
        if holder is None or holder is known:
            return
        other = holder.node
        # Consul also protects a live node without an ID from a rename (observed).
        if not other.id and (known is None or not self.journal.as_consul):
            return
        if other.id.lower() == node.id.lower():
            return
        check = holder.check(SERF_CHECK)
        is_dead = check is None or check.status == "critical"
        can_replace = not other.id or self.rules.renames_replace_dead_nodes
        if is_dead and (known is None or can_replace):
            return
        label = f'"{node.id}"'
        if known is not None:
            label += f" ({node.address})"
        raise CommandError(
            f"Error while renaming Node ID: {label}: Node name {node.node} is reserved "
            f"by node {other.id} with name {other.node} ({other.address})"
        )

    def delete_node(self, index: int, name: str) -> None:
        """Delete a node with its services and checks, and invalidate its sessions.

        A node can have thousands of services, so each table index is updated only once.
        """
        entry = self.nodes.get(self._node_key(name))
        if entry is None:
            return
        journal = self.journal
        self._before_write(entry)
        journal.remove(self.nodes, entry.key)
        self._with_undo(self.lookup.remove_node, self.lookup.add_node, entry)
        node_id = entry.node.id.lower()
        if node_id and self.by_id.get(node_id) is entry:
            journal.remove(self.by_id, node_id)
        instances, rows = entry.instances.values(), entry.checks.values()
        if journal.undo is not None:
            journal.undo.append(lambda: [*map(self._add_to_groups, instances)])
            journal.undo.append(partial(self.check_index.add, entry, rows))
        self.check_index.remove(entry, rows)
        self.items.node_changed(index, entry, entry.node, None)
        self.items.checks_changed(index, entry, [row.record for row in rows])
        if self.overrides.rows and entry.all_drains():
            self.items.drain_changed(index, entry)
        for instance in instances:
            self._remove_from_groups(instance)
            self._notify_trackers(instance)
        services = [instance.registered for instance in instances]
        for key in {self._service_key(service.service) for service in services}:
            self._on_instance_removed(index, key)
        for destination in {
            key for service in services for key in destination_keys(service, self.scope)
        }:
            self._bump_connect(index, destination)
        for service in {service.kind: service for service in services}.values():
            self._bump_kind(index, service)
        self._free_virtual_ips(index, services)
        drains = entry.drains()[:_RECORDED_INSTANCES_MAX] if self.overrides.rows else ()
        if entry.checks or drains:
            journal.bump(self.scope.prefix + "checks", index)
        journal.bump(self.scope.prefix + "nodes", index)
        checks = [("", row.record, None) for row in (*rows, *drains)]
        removed = [
            (entry.node.node, service, None)
            for service in services[:_RECORDED_INSTANCES_MAX]
        ]
        self._record_changes(*checks, *removed, ("", entry.node, None))
        journal.discarded += entry.containers()
        if self.sessions is not None:
            self.sessions.on_node_deleted(index, entry.key)
        if self.coordinates is not None:
            self.coordinates.on_node_deleted(index, entry.key)

    # -- services --------------------------------------------------------

    def set_service(self, index: int, node: str, service: NodeService) -> NodeService:
        """Create or replace a service instance and return the stored record.

        Raises ``CommandError`` if the node is not registered or the service metadata is
        invalid.
        """
        entry = self.nodes.get(self._node_key(node))
        if entry is None:
            raise CommandError("Missing node registration")
        service = self._in_scope(service)
        if not service.id or service.weights is None:
            service = msgspec.structs.replace(
                service,
                id=service.id or service.service,
                weights=service.weights or Weights(),
            )
        meta = dict(service.meta or {})
        if service.kind == "mesh-gateway" and self.rules.wan_federation_meta:
            meta.pop(WAN_FEDERATION_META_KEY, None)
        problem = metadata_problem(meta)
        if problem:
            raise CommandError(
                f"Invalid Service Meta for node {node} and serviceID {service.id}: "
                f"{problem}"
            )
        old = entry.instance(service.id)
        if (service.kind or service.connect) and self.virtual_ips is not None:
            service = self.virtual_ips.on_register(index, self, service)
        created = index
        if old is not None:
            if self._is_unchanged(
                old.registered, self._as_compared(service, old.registered)
            ):
                return old.registered
            created = old.svc.create_index
        stored = msgspec.structs.replace(
            service, create_index=created, modify_index=index
        )
        instance = self._new_instance(entry, stored)
        journal = self.journal
        self._before_write(entry)
        journal.put(entry.instances, entry.fold(stored.id), instance)
        self._record_changes((entry.node.node, old and old.registered, stored))
        versions = (instance,) if old is None else (old, instance)
        self.items.instances_changed(index, versions)
        if self.overrides.rows:
            self._drain_changed(index, _drain_of(old), _drain_of(instance))
            if _derived_in_checks(old) != _derived_in_checks(instance):
                journal.bump("checks", index)
                for version in versions:
                    self.items.derived_changed(index, version)
        if old is not None:
            self._unlink_instance(index, old, stored)
        self._with_undo(self._add_to_groups, self._remove_from_groups, instance)
        self._bump_kind(index, stored)
        self._bump_instances(index, (instance,))
        if self.overrides.rows:
            for destination in versions:
                self._derive_sidecars(index, destination)
        return stored

    def delete_service(self, index: int, node: str, service_id: str) -> None:
        """Delete a service instance and its health checks."""
        entry = self.nodes.get(self._node_key(node))
        instance = entry.instance(service_id) if entry is not None else None
        if entry is None or instance is None:
            return
        self._before_write(entry)
        for check in entry.checks_of(service_id):
            self.delete_check(index, node, check.check_id)
        if instance.drain:
            self._drain_changed(index, _drain_of(instance), None)
            self.items.derived_changed(index, instance)
        self.items.instances_changed(index, (instance,))
        self._record_changes((entry.node.node, instance.registered, None))
        self.journal.remove(entry.instances, entry.fold(service_id))
        self._unlink_instance(index, instance, None)
        if self.overrides.rows:
            self._derive_sidecars(index, instance)
        self._bump_kind(index, instance.svc)
        self._free_virtual_ips(index, [instance.svc])

    def _free_virtual_ips(self, index: int, removed: list[NodeService]) -> None:
        if self.virtual_ips is None:
            return
        # The last address to be freed is reused, so the order must be Consul's.
        ordered = sorted(removed, key=lambda service: service.id.lower(), reverse=True)
        keys = dict.fromkeys(self._service_key(service.service) for service in ordered)
        for key in reversed(keys):
            if key not in self.groups:
                self.virtual_ips.on_last_instance_removed(index, self, key)

    def _unlink_instance(
        self, index: int, old: Instance, new: NodeService | None
    ) -> None:
        """Remove the service instance ``old`` from the catalog's lookup tables.

        These tables find instances by service name and by upstream. ``new`` is the
        registration that replaces ``old``, or ``None`` if the instance is deleted.
        ``index`` is the Raft index of the write.
        """
        self._with_undo(self._remove_from_groups, self._add_to_groups, old)
        self._notify_trackers(old)
        key = self._service_key(old.svc.service)
        if new is None or self._service_key(new.service) != key:
            self._on_instance_removed(index, key)
        for destination in destination_keys(old.svc, self.scope):
            if new is None or destination not in destination_keys(new, self.scope):
                self._bump_connect(index, destination)

    def _on_instance_removed(self, index: int, service: ServiceKey) -> None:
        """Raise the index of a service that lost an instance, and wake its queries."""
        journal = self.journal
        if service in self.groups:
            journal.set_index(SERVICE + service, index)
        else:
            journal.drop_index(SERVICE + service)
            journal.set_index(self.scope.prefix + EXTINCTION, index)
        journal.watch.touch(journal.watch.services, service)

    def _with_undo[T](
        self, do: Callable[[T], None], undo: Callable[[T], None], row: T
    ) -> None:
        if self.journal.undo is not None:
            self.journal.undo.append(lambda: undo(row))
        do(row)

    def _add_to_groups(self, instance: Instance) -> None:
        service = instance.svc
        key = self._service_key(service.service)
        _join_group(self.groups, key, instance)
        self.lookup.add_instance(key, instance)
        self.check_index.set_drained(instance, instance.drain is not None)
        self._note_change(service.service)
        for destination in destination_keys(service, self.scope):
            _join_group(self.connect, destination, instance)
        for upstream in upstream_keys(service, self.scope):
            _join_group(self.downstreams, upstream, instance)
            self._touch_callers(upstream)

    def _remove_from_groups(self, instance: Instance) -> None:
        service = instance.svc
        key = self._service_key(service.service)
        _leave_group(self.groups, key, instance)
        self.lookup.remove_instance(key, instance)
        self.check_index.set_drained(instance, False)
        self._note_change(service.service)
        for destination in destination_keys(service, self.scope):
            _leave_group(self.connect, destination, instance)
        for upstream in upstream_keys(service, self.scope):
            _leave_group(self.downstreams, upstream, instance)
            self._touch_callers(upstream)

    def _note_change(self, name: str) -> None:
        if self.changed_names is not None:
            self.changed_names.add(name)
            if len(self.changed_names) > _CHANGED_NAMES_MAX:
                self.changed_names = None

    def _touch_callers(self, upstream: ServiceKey) -> None:
        watch = self.journal.watch
        watch.touch(watch.tables, DOWNSTREAMS_CELL_PREFIX + upstream)

    # -- overrides -------------------------------------------------------

    def apply_override(self, index: int, command: OverrideCommand) -> RuleChange | None:
        """Set or delete a rule; return ``None`` if the check-and-set fails."""
        change = self.overrides.plan(index, command)
        if change is not None and change.old is not change.new:
            self.overrides.put(command.rule.name, change.new)
            self.journal.bump(overrides.TABLE, index)
            self.journal.mark(RULE + command.rule.name.lower(), index)
            self._record_changes(("", change.old, change.new))
            for rule in filter(None, change):
                if entry := self.nodes.get(self._node_key(rule.node)):
                    self._derive_node(index, entry)
            self._derive(index, self.override_candidates(*change).values())
        return change

    def override_candidates(
        self, *rules: Override | None
    ) -> dict[InstanceKey, Instance]:
        """Return a superset of the instances that any of the rules matches."""
        found: dict[InstanceKey, Instance] = {}
        for rule in filter(None, rules):
            key = self._service_key(rule.service)
            groups = [
                by[key].members for by in (self.groups, self.connect) if key in by
            ]
            entry = self.nodes.get(self._node_key(rule.node))
            on_node = entry.instances.values() if entry else ()
            if rule.node and (not rule.service or len(on_node) < sum(map(len, groups))):
                groups = [{instance.key: instance for instance in on_node}]
            for members in groups:
                found |= members
        return found

    def _new_entry(self, key: NodeKey, node: Node) -> NodeEntry:
        entry = NodeEntry(key, node, self.rules.fold)
        if self.overrides.rows:
            entry.drain = self.overrides.node_drain(key)
        return entry

    def _new_instance(self, entry: NodeEntry, service: NodeService) -> Instance:
        instance = Instance(entry, service)
        if self.overrides.rows:
            deriver = Deriver(self.overrides)
            instance.svc, instance.drain = deriver.shown(entry, service)
        return instance

    def _derive_node(self, index: int, entry: NodeEntry) -> None:
        """Apply the current rules to a node. Its instances' drains change with it."""
        if (drain := self.overrides.node_drain(entry.key)) != entry.drain:
            self._before_write(entry)
            old, entry.drain = _drain_of(entry), drain
            entry.invalidate_rows()
            self.journal.bump("checks", index)
            self.items.drain_changed(index, entry)
            self._drain_changed(index, old, _drain_of(entry))

    def _derive(self, index: int, instances: Iterable[Instance]) -> None:
        """Apply the current rules to instances, and wake the queries of the changed."""
        shown, changes = Deriver(self.overrides).shown, self.journal.changes
        changed: list[Instance] = []
        edited: dict[InstanceKey, NodeService] = {}
        affects_checks = False
        for instance in instances:
            service, drain = shown(instance.node_entry, instance.registered)
            if service != instance.svc:
                edited[instance.key] = service
            elif drain == instance.drain:
                continue
            changed.append(instance)
            is_new_drain = drain != instance.drain
            changes_checks = is_new_drain or service.tags != instance.svc.tags
            affects_checks |= changes_checks
            is_recorded = is_new_drain and len(changes) <= _RECORDED_INSTANCES_MAX
            old = _drain_of(instance) if is_recorded else None
            if (undo := self.journal.undo) is not None:
                undo.append(partial(self._show, instance, instance.svc, instance.drain))
            if changes_checks:
                self.items.derived_changed(index, instance)
            self._show(instance, service, drain)
            if changes_checks:
                self.items.derived_changed(index, instance)
            if is_recorded:
                self._drain_changed(index, old, _drain_of(instance))
        if affects_checks:
            self.journal.bump("checks", index)
        self._bump_instances(index, changed)
        self.items.instances_changed(index, (i for i in changed if i.key in edited))
        for service in {(s.service, s.kind): s for s in edited.values()}.values():
            self.groups[self._service_key(service.service)].invalidate_tags()
            self._note_change(service.service)
            self._bump_kind(index, service)
        for upstream, proxies in self.downstreams.items() if edited else ():
            if not edited.keys().isdisjoint(proxies.members.keys()):
                self._touch_callers(upstream)

    def _show(
        self, instance: Instance, service: NodeService, drain: Drain | None
    ) -> None:
        self._before_write(instance.node_entry)
        instance.show(service, drain)
        self.check_index.set_drained(instance, drain is not None)

    def _derive_sidecars(self, index: int, destination: Instance) -> None:
        """Update the sidecars of an instance that was added or removed."""
        entry, service = destination.node_entry, destination.registered
        group = self.connect.get(self._service_key(service.service))
        if group and self.overrides.has_inherited(service.service, entry.key):
            ids = "", service.id.lower()
            sidecars = [
                one
                for one in min(
                    group.members.values(), entry.instances.values(), key=len
                )
                if one.node_entry is entry
                and selected_as(one.registered)[1].lower() in ids
            ]
            self._derive(index, sidecars)

    def _drain_changed(
        self, index: int, old: HealthCheck | None, new: HealthCheck | None
    ) -> None:
        if old != new:
            self.journal.bump("checks", index)
            self._record_changes(("", old, new))

    def _drain_named(self, entry: NodeEntry, check: HealthCheck) -> HealthCheck | None:
        """Return the drain with an absent check's ID, which continues its history."""
        if not self.overrides.rows:
            return None
        service_id = check.service_id
        drain = _drain_of(entry.instance(service_id) if service_id else entry)
        return drain if drain and drain.check_id == check.check_id else None

    # -- checks ----------------------------------------------------------

    def set_check(
        self, index: int, check: HealthCheck, *, keeps_index: bool = False
    ) -> HealthCheck:
        """Create or replace a health check and return the stored record.

        Raises ``CommandError`` if the check's node or service is not registered.
        """
        entry = self.nodes.get(self._node_key(check.node))
        if entry is None:
            raise CommandError("Missing node registration")
        check = self._with_service_fields(entry, self._in_scope(check))
        old = entry.check(check.check_id)
        created = index
        if check.status == "critical" and self.sessions and self._follows_consul:
            # Consul ends the sessions first, so this write replaces their ``Output``.
            self.sessions.check_failed(index, entry.key, check.check_id)
        if old is not None:
            if self._is_unchanged(old, check):
                return old
            created = old.create_index
            if old.service_id != check.service_id:
                self._check_changed(index, entry, old)
        modified = check.modify_index if keeps_index else index
        stored = msgspec.structs.replace(
            check, create_index=created, modify_index=modified
        )
        if (
            old is None
            or old.status != stored.status
            or old.service_name != stored.service_name
        ):
            self._record_changes(("", old or self._drain_named(entry, stored), stored))
        self._put_check(index, entry, stored.check_id, Row(stored))
        self.journal.bump(self.scope.prefix + "checks", index)
        self._check_changed(index, entry, stored)
        if stored.status == "critical" and self.sessions is not None:
            self.sessions.check_failed(index, entry.key, stored.check_id)
        return stored

    def _put_check(
        self, index: int, entry: NodeEntry, check_id: str, row: Row | None
    ) -> None:
        self._before_write(entry)
        old = self._install_check(entry, check_id, row)
        if self.journal.undo is not None:
            self.journal.undo.append(lambda: self._install_check(entry, check_id, old))
        versions = [one.record for one in (old, row) if one is not None]
        self.items.checks_changed(index, entry, versions)

    def _install_check(
        self, entry: NodeEntry, check_id: str, row: Row | None
    ) -> Row | None:
        """Add, replace or remove a check, and return the row that it had."""
        if (old := entry.checks.get(entry.fold(check_id))) is not None:
            self.check_index.remove(entry, (old,))
        entry.put_check(check_id, row)
        if row is not None:
            self.check_index.add(entry, (row,))
        return old

    def _with_service_fields(self, entry: NodeEntry, check: HealthCheck) -> HealthCheck:
        name, tags = check.service_name, check.service_tags
        if check.service_id:
            instance = entry.instance(check.service_id)
            if instance is None:
                raise _UnknownInstanceError(
                    f'Missing service registration on node "{check.node}"'
                )
            name, tags = instance.registered.service, instance.registered.tags
        return msgspec.structs.replace(
            check,
            status=check.status or "critical",
            service_name=name,
            service_tags=tags,
        )

    def delete_check(self, index: int, node: str, check_id: str) -> None:
        """Delete a check and invalidate the sessions that depend on it."""
        entry = self.nodes.get(self._node_key(node))
        check = entry.check(check_id) if entry is not None else None
        if entry is None or check is None:
            return
        self._put_check(index, entry, check_id, None)
        self._record_changes(("", check, self._drain_named(entry, check)))
        self.journal.bump(self.scope.prefix + "checks", index)
        self._check_changed(index, entry, check)
        if self.sessions is not None:
            self.sessions.check_failed(index, entry.key, check_id)

    def _check_changed(self, index: int, entry: NodeEntry, check: HealthCheck) -> None:
        if not check.service_id:
            for instance in entry.instances.values():
                instance.health_row = None
            self._bump_instances(index, entry.instances.values())
            return
        instance = entry.instance(check.service_id)
        if instance is not None:
            instance.invalidate_checks()
            self._bump_instances(index, (instance,))

    def _in_scope[R: (Node, NodeService, HealthCheck)](self, record: R) -> R:
        """Return a record with the peer name of this catalog."""
        peer = self.scope.peer
        if record.peer_name == peer:
            return record
        if record.peer_name.lower() not in ("", peer):
            raise CommandError(
                f'a record of the peer "{record.peer_name}" is misplaced'
            )
        return msgspec.structs.replace(record, peer_name=peer)

    def _record_changes(self, *changes: RecordChange) -> None:
        """Add to the change history, which covers only the local catalog."""
        if not self.scope.peer:
            self.journal.changes += changes

    @property
    def _follows_consul(self) -> bool:
        return self.sessions is not None and self.sessions.check_rules.follows_consul

    def _as_compared(self, new: NodeService, old: NodeService) -> NodeService:
        # Earlier releases lack this rule, so it begins with those for session checks.
        if self.journal.as_consul and self._follows_consul:
            return with_ignored_ports(new, old, is_marked=self.journal.is_marked)
        return new

    def _is_unchanged[R: (Node, NodeService, HealthCheck)](
        self, old: R, new: R
    ) -> bool:
        """Return whether two records are equal apart from their Raft indexes."""
        if self.journal.as_consul:
            new = with_ignored_fields(new, old)
        is_exact = self.rules.empty_differs_from_nil
        names = old.__struct_fields__
        for name, before, after in zip(names, astuple(old), astuple(new), strict=True):
            is_different = before != after and (is_exact or before or after)
            if is_different and name not in ("create_index", "modify_index"):
                return False
        return True

    # -- indexes ---------------------------------------------------------

    def _bump_instances(self, index: int, instances: Iterable[Instance]) -> None:
        journal = self.journal
        watch = journal.watch
        # A node can have thousands of instances of a service, which is bumped once.
        services: dict[ServiceKey, None] = {}
        destinations: dict[ServiceKey, None] = {}
        for instance in instances:
            service = self._service_key(instance.svc.service)
            services[service] = None
            watch.services.record_write(service, instance.key)
            for destination in destination_keys(instance.svc, self.scope):
                destinations[destination] = None
                watch.connect.record_write(destination, instance.key)
        for service in services:
            journal.set_index(SERVICE + service, index)
            watch.touch(watch.services, service)
        for destination in destinations:
            self._bump_connect(index, destination)

    def _notify_trackers(self, removed: Instance) -> None:
        watch = self.journal.watch
        watch.services.record_write(self._service_key(removed.svc.service), removed.key)
        for destination in destination_keys(removed.svc, self.scope):
            watch.connect.record_write(destination, removed.key)

    def _bump_connect(self, index: int, destination: ServiceKey) -> None:
        journal = self.journal
        if destination in self.connect:
            journal.set_index(CONNECT + destination, index)
        else:
            journal.drop_index(CONNECT + destination)
            journal.set_index(self.scope.prefix + EXTINCTION, index)
        journal.watch.touch(journal.watch.connect, destination)

    def _bump_kind(self, index: int, service: NodeService) -> None:
        journal, prefix = self.journal, self.scope.prefix
        journal.bump(prefix + "services", index)
        journal.set_index(f"{prefix}service_kind.{service.kind or 'typical'}", index)

    def free(self) -> None:
        """Free all records, in steps that do not block other threads for long."""
        for entry in self.nodes.values():
            self._before_write(entry)
            for part in entry.containers():
                part.clear()
        self.sessions = self.coordinates = self.virtual_ips = None
        for rows in (
            self.nodes,
            self.by_id,
            self.groups,
            self.connect,
            self.downstreams,
            self.check_index.drained,
            *self.check_index.by_status.values(),
            *self.lookup.containers(),
        ):
            while rows:
                rows.popitem()

    # -- restore ---------------------------------------------------------

    def load_node(self, node: Node) -> NodeEntry:
        """Insert a node from a snapshot and return its ``NodeEntry``.

        If the node already exists, its existing ``NodeEntry`` is returned.
        """
        key = self._node_key(node.node)
        entry = self.nodes.get(key)
        if entry is None:
            entry = self.nodes[key] = self._new_entry(key, self._in_scope(node))
            self.lookup.add_node(entry)
            if node.id:
                self.by_id[node.id.lower()] = entry
        return entry

    def load_service(self, entry: NodeEntry, service: NodeService) -> None:
        """Insert a service instance from a snapshot into the catalog node ``entry``.

        If the node already has an instance with the same ID, the instance with the
        higher modify index is kept.
        """
        service = self._in_scope(service)
        instance = self._new_instance(entry, service)
        old = entry.instances.get(instance.key[1])
        if old is not None:
            if self._drop_older(entry, old.registered, service) is service:
                return
            self._remove_from_groups(old)
        entry.instances[instance.key[1]] = instance
        self._add_to_groups(instance)

    def load_sidecars(self) -> None:
        """Apply the rules to sidecars that were loaded before their destinations."""
        if any(map(overrides.is_inherited, self.overrides.rows.values())):
            shown = Deriver(self.overrides).shown
            for group in self.connect.values():
                for one in group.members.values():
                    self._show(one, *shown(one.node_entry, one.registered))

    def load_check(self, entry: NodeEntry, check: HealthCheck) -> None:
        """Insert a check from a snapshot; if its ID is taken, keep the newer check."""
        check = self._in_scope(check)
        old = entry.check(check.check_id)
        if old is None or self._drop_older(entry, old, check) is old:
            self._install_check(entry, check.check_id, Row(check))

    def _drop_older(
        self, entry: NodeEntry, *records: NodeService | HealthCheck
    ) -> NodeService | HealthCheck:
        """Choose which of two services or checks with colliding IDs a restore discards.

        ``records`` are the two records, and ``entry`` is their catalog node. Return the
        record with the lower modify index. If the two IDs differ by case, that record
        is also added to ``self.dropped``, so that its loss can be reported.
        """
        older, newer = sorted(records, key=lambda record: record.modify_index)
        first, second = (
            record.id if isinstance(record, NodeService) else record.check_id
            for record in (older, newer)
        )
        if first != second:
            kind = "service" if isinstance(older, NodeService) else "check"
            conflict = CaseConflict(kind, entry.node.node, first, second)
            self.dropped.append(DroppedRecord(conflict, older))
        return older


def _instances_item(service: ServiceKey, connect: bool) -> str:
    return (PROXIES_OF if connect else INSTANCES_OF) + service


def _drain_of(owner: Instance | NodeEntry | None) -> HealthCheck | None:
    row = owner.shown_drain() if owner else None
    return row.record if row else None


def _derived_in_checks(instance: Instance | None) -> tuple[object, object]:
    """Return the drain, which can be hidden, and the tags that rules give checks."""
    if instance is None:
        return None, None
    drain, tags = instance.drain_row(), instance.svc.tags
    return drain and drain.record, tags if instance.is_retagged else None


def _join_group(groups: _Groups, service: ServiceKey, instance: Instance) -> None:
    group = groups.get(service)
    if group is None:
        group = groups[service] = InstanceGroup()
    group.add(instance)


def _leave_group(groups: _Groups, service: ServiceKey, instance: Instance) -> None:
    group = groups[service]
    group.remove(instance)
    if not group.members:
        del groups[service]


def metadata_problem(meta: Mapping[str, str]) -> str:
    """Return the validation error for service or node metadata, or an empty string."""
    if len(meta) > _META_PAIRS:
        return f"Node metadata cannot contain more than {_META_PAIRS} key/value pairs"
    for key, value in meta.items():
        problem = _pair_problem(key, value)
        if problem:
            return f"Couldn't load metadata pair ('{key}', '{value}'): {problem}"
    return ""


def _pair_problem(key: str, value: str) -> str:
    if not key:
        return "Key cannot be blank"
    if not _META_KEY.fullmatch(key):
        return "Key contains invalid characters"
    if len(key) > _META_KEY_SIZE:
        return f"Key is too long (limit: {_META_KEY_SIZE} characters)"
    if key.startswith("consul-"):
        return "Key prefix 'consul-' is reserved for internal use"
    if len(value) > _META_VALUE_SIZE:
        return f"Value is too long (limit: {_META_VALUE_SIZE} characters)"
    return ""
