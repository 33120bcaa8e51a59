"""The catalog's queries for nodes, services and health checks.

Each result has the Raft index of its service, or else of the tables that it reads. It
also has change notifications (``Cell`` objects) for the parts of those tables that it
depends on, which wake blocking queries when the result changes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter, itemgetter
from typing import NamedTuple

from pyconsul.lib.timeslice import value_or_lazy
from pyconsul.state.memdb.watch import (
    Cell,
    InstanceKey,
    Read,
    ServiceCellIndex,
)
from pyconsul.state.tables.catalog import (
    DOWNSTREAMS_CELL_PREFIX,
    SERF_CHECK,
    Catalog,
)
from pyconsul.state.tables.catalog_items import (
    CHECKS_OF,
    CHECKS_ON,
    DRAINS_ON,
    INSTANCES_OF,
    NODE,
    PROXIES_OF,
    SERVICES_ON,
)
from pyconsul.state.tables.catalog_rows import (
    TRANSPARENT,
    Instance,
    InstanceGroup,
    NodeEntry,
    distinct_tags,
)
from pyconsul.state.tables.catalog_scans import Scan
from pyconsul.state.tables.indexes.checks import CheckKey
from pyconsul.types.catalog_keys import NodeKey, ServiceKey, name_of
from pyconsul.types.internal import NodeInfo
from pyconsul.types.messages import Row
from pyconsul.types.operator import SERVERS, is_server, usage_summary
from pyconsul.types.records import (
    FAILED_STATUSES,
    HealthCheck,
    Node,
    NodeServices,
)

Meta = Mapping[str, str] | None
Tags = Sequence[str] | None
_KEY = attrgetter("key")
_HEX = frozenset("0123456789abcdefABCDEF")


class WatchedGroup(NamedTuple):
    """The instances of a service, and the ``space`` in which to track their writes."""

    space: ServiceCellIndex
    service: ServiceKey
    members: Mapping[InstanceKey, Instance]


class CatalogReads:
    """The ``Catalog`` and ``Health`` queries on the catalog of one scope."""

    __slots__ = ("_agentless", "_catalog", "_narrow", "_read")

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._read = catalog.table_read
        self._narrow = catalog.journal.narrow
        self._agentless = (0, 0)  # The index of the last count, and its result.

    def nodes(self, meta: Meta) -> Read:
        """Return the nodes that match the metadata filter, sorted by name."""
        return self._read([entry.row for entry in self._entries(meta)], "nodes")

    def nodes_at(self, address: str) -> Read:
        """Return the nodes with an address, which is compared as in ``services_at``."""
        entries = sorted(self._catalog.lookup.nodes_at(address), key=_KEY)
        return self._read([entry.row for entry in entries], "nodes")

    def services(self, meta: Meta) -> Read:
        """Return service names with their distinct tags."""
        if meta:
            names = distinct_tags(self._instances(meta))
            return self._read(names, "nodes", "services")
        # Most writes change neither a name nor a tag, so the last result still holds.
        catalog = self._catalog
        changed = catalog.changed_names
        if changed is None or not all(map(self._is_listed, changed)):
            catalog.names = self._collect()
        catalog.changed_names = set()
        return self._read(catalog.names, "services")

    def _is_listed(self, name: str) -> bool:
        """Return whether the cached list has a service's only spelling and its tags."""
        catalog = self._catalog
        group = catalog.groups.get(catalog.scope.service_key(name))
        return group is not None and group.tags() == {name: catalog.names.get(name)}

    def _collect(self) -> dict[str, list[str]]:
        names: dict[str, list[str]] = {}
        for group in self._groups():
            names |= group.tags()
        return names

    def all_instances(self, meta: Meta) -> Read:
        """Return the instances on the nodes that match ``meta``, by service name."""
        rows = [instance.service_row() for instance in self._instances(meta)]
        return self._read(rows, "nodes", "services")

    def service_nodes(
        self, service: ServiceKey, tags: Tags, meta: Meta, connect: bool
    ) -> Read:
        """Return the instances of a service, each with its node.

        An instance must have all ``tags``, and its node must have the metadata
        ``meta``. If ``connect`` is true, the result has the proxies and Connect-native
        instances that accept mesh traffic for the service.
        """
        chosen = self._choose(service, tags, meta, connect)
        rows = [instance.catalog_row or instance.service_row() for instance in chosen]
        return self._catalog.instances_read(rows, service, connect)

    def check_service_nodes(
        self,
        service: ServiceKey,
        tags: Tags,
        meta: Meta,
        connect: bool,
        passing_only: bool,
    ) -> Read:
        """Return the instances that ``service_nodes`` selects, each with its checks."""
        chosen = self._choose(service, tags, meta, connect)
        if passing_only:
            chosen = [instance for instance in chosen if instance.is_passing()]
        rows = [instance.health_row or instance.check_row() for instance in chosen]
        return self._catalog.service_read(rows, service, connect)

    def instance_groups(self, service: ServiceKey, connect: bool) -> Read:
        """Read a service's instances in constant time, as one ``WatchedGroup``."""
        catalog = self._catalog
        watch = catalog.journal.watch
        group = (catalog.connect if connect else catalog.groups).get(service)
        space = watch.connect if connect else watch.services
        watched = WatchedGroup(space, service, group.members if group else {})
        return catalog.service_read([watched], service, connect)

    def downstream_proxies(self, service: ServiceKey) -> Read:
        """Return the proxies with this service as an upstream, sorted by node and ID.

        An empty name selects the transparent proxies, which have no fixed upstreams.
        """
        catalog = self._catalog
        if not name_of(service):
            service = catalog.scope.service_key(TRANSPARENT)
        group = catalog.downstreams.get(service)
        rows = [proxy.service_row() for proxy in group.ordered()] if group else []
        cell = Cell(catalog.journal.watch.tables, DOWNSTREAMS_CELL_PREFIX + service)
        return Read(rows, self._read(None, "services").index, (cell,), cacheable=False)

    def mesh_services(self, among: Collection[ServiceKey] | None = None) -> Read:
        """Return the names of the services that have a proxy or are Connect-native."""
        names: set[str] = set()
        groups = self._catalog.connect
        for group in filter(None, map(groups.get, groups if among is None else among)):
            service = group.first
            names.add(service.proxy_destination or service.service)
        read = self._read(sorted(names), "services")
        if among is None:
            return self._narrow(read, self._catalog.items.proxies)
        return self._narrow(read, *(PROXIES_OF + key for key in among))

    def services_at(self, address: str) -> Read:
        """Return the instances with this service address, sorted by service name.

        IP addresses are compared by value, so ``::1`` matches ``0:0:0:0:0:0:0:1``.
        """
        found = sorted(self._catalog.lookup.instances_at(address), key=_KEY)
        rows = [instance.service_row() for instance in self._by_service(found)]
        return self._read(rows, "services", "nodes")

    def _choose(
        self, service: ServiceKey, tags: Tags, meta: Meta, connect: bool
    ) -> list[Instance]:
        groups = self._catalog.connect if connect else self._catalog.groups
        group = groups.get(service)
        if group is None:
            return []
        chosen = self._members(group, meta) if meta else group.ordered()
        if tags:
            wanted = {tag.lower() for tag in tags}
            chosen = [i for i in chosen if wanted <= _lower_tags(i)]
        return chosen

    def _members(self, group: InstanceGroup, meta: Mapping[str, str]) -> list[Instance]:
        """Return a group's sorted instances on the nodes that match ``meta``."""
        members, entries = group.members, self._catalog.lookup.candidates(meta)
        size = len(members)
        if len(entries) < size and sum(len(e.instances) for e in entries) < size:
            nearby = (i for entry in entries for i in entry.instances.values())
            found = sorted((i for i in nearby if i.key in members), key=_KEY)
        else:
            found = group.ordered()
        return [i for i in found if _matches(i.node_entry.node, meta)]

    def node_services(self, node: NodeKey, overridden: bool = False) -> Read:
        """Return a node together with its registered or overridden services.

        The name in ``node`` can also be a unique prefix of the node's ID.
        """
        entry, items = self._catalog.nodes.get(node), [NODE + node]
        if entry is None and (digits := _id_digits(name_of(node))):
            entry = self._by_id_prefix(name_of(node), digits)
            items.append(self._catalog.items.node_ids(digits))
            items += [NODE + entry.key] if entry else ()
        if entry is None:
            return self._narrow(self._read(None, "nodes"), *items)
        view = attrgetter("svc" if overridden else "registered")
        services = [*map(view, entry.sorted_instances())]
        value = NodeServices(node=entry.node, services=services)
        read = self._read(value, "nodes", "services")
        return self._narrow(read, *items, SERVICES_ON + entry.key)

    def node_service(self, name: str, node_id: str, service_id: str) -> Read:
        """Return a node, by name or else by ID, and one of its services, as a pair."""
        catalog = self._catalog
        if name:
            key = catalog.scope.node_key(name)
            entry, items = catalog.nodes.get(key), [NODE + key, SERVICES_ON + key]
        else:
            entry = catalog.by_id.get(node_id.lower())
            items = [catalog.items.node_ids(node_id)]
            items += [NODE + entry.key, SERVICES_ON + entry.key] if entry else ()
        instance = entry.instance(service_id) if entry else None
        if entry is None or instance is None:
            read = self._read((entry and entry.node, None), "nodes", "services")
        else:
            node, service = entry.node, instance.registered
            index = max(node.modify_index, service.modify_index)
            read = Read((node, service), index, (), cacheable=False)
        return self._narrow(read, *items)

    def agentless_proxies(self) -> int:
        """Return the number of proxies and gateways on nodes without an agent."""
        index = self._read(None, "nodes", "services").index
        if self._agentless[0] != index:
            count = sum(
                instance.node_entry.check(SERF_CHECK) is None
                for group in self._catalog.groups.values()
                for instance in group.members.values()
                if instance.svc.kind
            )
            self._agentless = (index, count)
        return self._agentless[1]

    def _by_id_prefix(self, prefix: str, digits: str) -> NodeEntry | None:
        if (entry := self._catalog.by_id.get(prefix)) is not None:
            return entry
        entries = [
            entry
            for node_id, entry in self._catalog.by_id.items()
            if node_id.replace("-", "").startswith(digits)
        ]
        return entries[0] if len(entries) == 1 else None

    def node_checks(
        self, node: NodeKey, overridden: bool = False, with_node_drain: bool = False
    ) -> Read:
        """Return the stored checks of a node, or apply the rules to them."""
        entry = self._catalog.nodes.get(node)
        checks_of = self._shown_checks() if overridden else NodeEntry.sorted_checks
        rows = checks_of(entry) if entry else []
        if entry and entry.drain and not with_node_drain:
            rows = [row for row in rows if row is not entry.drain_row()]
        return self._narrow(self._read(rows, "checks"), CHECKS_ON + node)

    def node_drains(self, node: NodeKey) -> Read:
        """Return the checks that rules add to a node and its instances."""
        entry = self._catalog.nodes.get(node)
        read = self._read(entry.all_drains() if entry else [], "checks")
        return self._narrow(read, DRAINS_ON + node)

    def _shown_checks(self) -> Callable[[NodeEntry], list[Row]]:
        """Return the function that lists the checks that readers see on a node."""
        has_rules = self._catalog.overrides.rows
        return NodeEntry.shown_checks if has_rules else NodeEntry.sorted_checks

    def service_checks(self, service: ServiceKey, meta: Meta) -> Read:
        """Return the checks of a service's instances."""
        instances, name = self._choose(service, None, meta, False), name_of(service)
        checks_of = self._shown_checks()
        rows = [
            row
            for entry in dict.fromkeys(instance.node_entry for instance in instances)
            for row in checks_of(entry)
            if _is_check_of(entry, row.record, name)
        ]
        read = self._catalog.service_read(rows, service)
        if not meta:  # Consul reports the index of the whole table.
            read.depend_on(self._read(None, "checks"))
        return self._narrow(read, INSTANCES_OF + service, CHECKS_OF + service)

    def checks_in_state(self, state: str, meta: Meta) -> Read:
        """Return the checks with the status ``state``; ``any`` selects all checks."""
        if state == "any":
            return self._checks_read([*self._all_checks(meta)], meta)
        statuses = FAILED_STATUSES if state == "critical" else (state,)
        if state == "passing":
            rows = [row for row in self._all_checks(meta) if row.record.status == state]
        else:
            rows = self._indexed_checks(statuses, meta)
        return self._checks_read(rows, meta, *map(self._catalog.items.status, statuses))

    def checks_not_passing(self, meta: Meta) -> Read:
        """Return the checks with any other status than ``passing``."""
        catalog = self._catalog
        rows = self._indexed_checks({"critical", *catalog.check_index.by_status}, meta)
        return self._checks_read(rows, meta, catalog.items.not_passing)

    def find_check(self, test: Callable[[HealthCheck], bool], meta: Meta) -> Read:
        """Return whether any check passes ``test``.

        If one does, the result stays valid until the checks of its node change.
        """
        checks_of = self._shown_checks()
        for entry in self._entries(meta) if meta else self._catalog.nodes.values():
            if any(test(row.record) for row in checks_of(entry)):
                return self._checks_read(True, meta, CHECKS_ON + entry.key)
        return self._checks_read(False, meta)

    def _checks_read(self, value: object, meta: Meta, *items: str) -> Read:
        """Wrap a result that depends on ``items``, or else on all checks."""
        if not meta:
            read = self._read(value, "checks")
            return self._narrow(read, *items) if items else read
        read = self._read(value, "checks", "nodes")
        node_meta = self._catalog.items.node_meta
        return self._narrow(read, node_meta, *items) if items else read

    def _all_checks(self, meta: Meta) -> Iterator[Row]:
        return chain.from_iterable(map(self._shown_checks(), self._entries(meta)))

    def _indexed_checks(self, statuses: Collection[str], meta: Meta) -> list[Row]:
        """Return the shown checks with these statuses, in the order of a scan."""
        catalog = self._catalog
        nodes, has_rules = catalog.nodes, bool(catalog.overrides.rows)
        found: list[tuple[CheckKey, Row]] = []
        for status in statuses:
            found += catalog.check_index.by_status.get(status, {}).items()
        if has_rules:
            found = [(key, nodes[key[0]].shown_check(row)) for key, row in found]
            found += self._shown_drains() if "critical" in statuses else ()
        if meta:
            found = [pair for pair in found if _matches(nodes[pair[0][0]].node, meta)]
        found.sort(key=itemgetter(0))
        return [row for _, row in found]

    def _shown_drains(self) -> Iterator[tuple[CheckKey, Row]]:
        catalog = self._catalog
        entries = filter(None, map(catalog.nodes.get, catalog.overrides.nodes))
        for entry, owner in chain(
            ((entry, entry) for entry in entries),
            ((one.node_entry, one) for one in catalog.check_index.drained.values()),
        ):
            if (row := owner.shown_drain()) is not None:
                yield (entry.key, entry.fold(row.record.check_id)), row

    def node_dump(self) -> Read:
        """Return all nodes with their services and checks, possibly a ``LazyValue``."""
        checks_of = self._shown_checks()
        scan = Scan[NodeEntry, NodeInfo](
            lambda entry: _node_info(entry, checks_of(entry)), lambda entry: (entry,)
        )
        self._catalog.scans.add(scan)
        nodes = value_or_lazy(scan.run(self._entries(None)))
        return self._read(nodes, "nodes", "services", "checks")

    def usage(self) -> Read:
        """Return the ``usage_counts`` of ``node_dump``, with the same index."""
        catalog, lookup = self._catalog, self._catalog.lookup
        group = catalog.groups.get(catalog.scope.service_key(SERVERS))
        servers = [one.svc for one in group.members.values()] if group else []
        counts = usage_summary(
            nodes=len(catalog.nodes),
            services=len(lookup.name_counts),
            kinds=lookup.kind_counts,
            native=lookup.native_count,
            servers=sum(map(is_server, servers)),
        )
        return self._read(counts, "nodes", "services", "checks")

    def node_info(self, node: NodeKey) -> Read:
        """Return a node with its services and checks, in a list that can be empty."""
        entry = self._catalog.nodes.get(node)
        checks_of = self._shown_checks()
        nodes = [] if entry is None else [_node_info(entry, checks_of(entry))]
        read = self._read(nodes, "nodes", "services", "checks")
        return self._narrow(read, NODE + node, SERVICES_ON + node, CHECKS_ON + node)

    def names_of_kind(self, kind: str) -> Read:
        """Return the sorted names of the services that have an instance of a kind."""
        names = [group.name for group in self._groups((kind,))]
        return self._read(names, "services")

    def service_dump(self, kinds: Iterable[str] | None = None) -> Read:
        """Return all instances with their health; many give a ``LazyValue``.

        With ``kinds``, it omits the services that have no instance of these kinds.
        """
        scan = Scan[Instance, Row](Instance.check_row, lambda e: e.instances.values())
        self._catalog.scans.add(scan)
        lists = [group.ordered() for group in self._groups(kinds)]
        rows = value_or_lazy(scan.run(chain.from_iterable(lists)))
        return self._read(rows, "nodes", "services", "checks")

    def _groups(self, kinds: Iterable[str] | None = None) -> list[InstanceGroup]:
        groups, of_kind = self._catalog.groups, self._catalog.lookup.services_of_kind
        keys = groups
        if kinds is not None:
            keys = {key for kind in kinds for key in of_kind.get(kind, ())}
        return sorted(map(groups.__getitem__, keys), key=attrgetter("name"))

    def _instances(self, meta: Meta) -> Iterator[Instance]:
        """Return the instances on the matching nodes, by service name, node and ID."""
        if not meta:
            return chain.from_iterable(map(InstanceGroup.ordered, self._groups()))
        on_nodes = map(NodeEntry.sorted_instances, self._entries(meta))
        return self._by_service(chain.from_iterable(on_nodes))

    def _by_service(self, instances: Iterable[Instance]) -> Iterator[Instance]:
        """Sort instances by the name of their service, and otherwise keep the order."""
        groups, service_key = self._catalog.groups, self._catalog.scope.service_key
        by_key: defaultdict[ServiceKey, list[Instance]] = defaultdict(list)
        for instance in instances:
            by_key[service_key(instance.svc.service)].append(instance)
        keys = sorted(by_key, key=lambda key: groups[key].name)
        return chain.from_iterable(map(by_key.__getitem__, keys))

    def _entries(self, meta: Meta) -> list[NodeEntry]:
        """Return the nodes that match ``meta``, sorted by name."""
        if not meta:
            return sorted(self._catalog.nodes.values(), key=_KEY)
        candidates = self._catalog.lookup.candidates(meta)
        return sorted((e for e in candidates if _matches(e.node, meta)), key=_KEY)


def _node_info(entry: NodeEntry, checks: list[Row]) -> NodeInfo:
    node = entry.node
    return NodeInfo(
        id=node.id,
        node=node.node,
        address=node.address,
        tagged_addresses=node.tagged_addresses,
        meta=node.meta,
        services=[instance.svc for instance in entry.sorted_instances()],
        checks=[row.record for row in checks],
    )


def _id_digits(name: str) -> str:
    """Return the digits of a name that can be the start of a node ID, or ``""``."""
    digits = name.replace("-", "")
    return digits if len(digits) % 2 == 0 and _HEX.issuperset(digits) else ""


def _matches(node: Node, meta: Meta) -> bool:
    if not meta:
        return True
    node_meta = node.meta or {}
    return all(node_meta.get(key) == value for key, value in meta.items())


def _is_check_of(entry: NodeEntry, check: HealthCheck, service: str) -> bool:
    if check.service_name.lower() != service:
        return False
    # A check keeps the old name if its instance is registered under another name.
    instance = entry.instance(check.service_id)
    return instance is None or instance.svc.service.lower() == service


def _lower_tags(instance: Instance) -> set[str]:
    return {tag.lower() for tag in instance.svc.tags or ()}
