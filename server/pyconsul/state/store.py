"""The state store, which applies Raft commands and serves reads.

The state depends only on the commands applied so far: there is no clock, randomness or
I/O. See ``docs/design/state.md``.
"""

from __future__ import annotations

from collections.abc import (
    Callable,
    Collection,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.lib.timeslice import run_to_end
from pyconsul.mesh.chain import CompileRequest
from pyconsul.state import apply_acl_mesh, commands
from pyconsul.state.consul_commands import IS_FROM_CONSUL, is_consul_entry
from pyconsul.state.memdb.journal import Discarded, RecordChange
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.state.memdb.ordered import OrderedTable
from pyconsul.state.memdb.schema import Schema, Table, plain_map
from pyconsul.state.memdb.watch import Cell, Read, WatchSet
from pyconsul.state.rules.chains_v2 import find_services_routing_to
from pyconsul.state.rules.consul.entries import Entries
from pyconsul.state.rules.session_checks import SessionCheckRules
from pyconsul.state.rules.versions import DEFAULT, RULES, Rules
from pyconsul.state.snapshot import Snapshot, read_state
from pyconsul.state.tables import autopilot, kv_history, peerings, resources
from pyconsul.state.tables.all import Tables
from pyconsul.state.tables.case_conflicts import CaseConflict, DroppedRecord
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_reads import CatalogReads, Meta, Tags
from pyconsul.state.tables.chain_validation import check_change, with_failover_callers
from pyconsul.state.tables.config_entries import CONFIG_ENTRY
from pyconsul.state.tables.declared import SCHEMAS
from pyconsul.state.tables.peerings import PEERINGS
from pyconsul.state.tables.virtual_ips import (
    ADDRESSED_KINDS,
    VirtualIPTable,
)
from pyconsul.types.catalog_keys import (
    LOCAL,
    NodeKey,
    Scope,
    ServiceKey,
    scope_of,
    service_key,
)
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.consul_versions import (
    PEERING_SINCE,
    RESOURCES_SINCE,
    Version,
    entry_kind_since,
)
from pyconsul.types.coordinates import Coordinate
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import MsgpackError, decode, unpack
from pyconsul.types.kv.history import HistoryCommand
from pyconsul.types.messages import (
    DeregisterRequest,
    RegisterRequest,
    Row,
    SessionRequest,
    TombstoneRequest,
    TxnOp,
    TxnResponse,
)
from pyconsul.types.operator import SERVERS, AutopilotConfig
from pyconsul.types.overrides.records import OverrideCommand
from pyconsul.types.prepared_queries import PreparedQuery
from pyconsul.types.records import DirEntry, HealthCheck, Node, NodeService, Session

DeferredWork = Generator[None]
Handler = Callable[[int, memoryview], object]
_FREE_BATCH = 200  # dict entries freed per slice of deferred work


class StateStore:
    """The replicated state of one datacenter, including the catalog and KV store.

    Query methods return a ``Read`` object. It holds the data, the data's Raft index and
    the change notifications that a blocking query subscribes to. The docstring of each
    query method describes only the data, which is in ``Read.value``.

    A query about one service or node takes its key, and a listing takes a scope.
    """

    def __init__(self, kinds: Iterable[Schema[Any]] = SCHEMAS) -> None:
        self.watch = WatchSet()
        self._kinds = tuple(kinds)
        self.initial_rules: Rules | None = DEFAULT
        """The version of the rules for applying Raft commands at the start of the log.

        It applies until a command or snapshot selects a newer version.
        """
        self.consul_rules_since = 1
        """The first Raft index to which ``state/rules/consul`` applies."""
        self.consul_entries_since = 1
        """The first Raft index at which ``is_consul_entry`` recognizes commands."""
        self.consul_bootstrap_since = 1
        """The first Raft index at which Consul's ACL bootstrap needs its policy."""
        self.on_dropped: Callable[[Sequence[DroppedRecord]], None] | None = None
        """A callback that receives the records that a snapshot restore had to drop.

        A record is dropped if its ID differs from a newer record's ID only by case.
        """
        self.on_session_invalidated: Callable[[Session, Sequence[str]], None] | None
        self.on_session_invalidated = None
        self.on_changes: Callable[[int, Sequence[RecordChange]], None] | None = None
        """A callback that runs after each Raft command.

        It receives the command's index and the records that the command changed.
        """
        self.run_deferred: Callable[[DeferredWork], object] = run_to_end
        """A callback that runs cleanup work, such as freeing deleted rows.

        It runs the work in time slices between Raft commands.
        """
        self._on_expiring: Callable[[DirEntry], None] | None = None
        self._on_replaced: Callable[[], None] | None = None
        self._handlers: dict[int, Handler] = {
            commands.KV_HISTORY: self._kv_history,
            commands.REGISTER: self._register,
            commands.DEREGISTER: self._deregister,
            commands.OVERRIDE: self._override,
            commands.KVS: self._kvs,
            commands.SESSION: self._session,
            commands.TOMBSTONE: self._tombstone,
            commands.TXN: self._transaction,
            commands.LOG_RULES: self._log_rules,
            commands.VIRTUAL_IPS: self._virtual_ips,
            commands.MANUAL_VIRTUAL_IPS: self._manual_virtual_ips,
            resources.RESOURCES.number: self._resource,
            **{n: partial(self._apply_peering, n) for n in peerings.COMMANDS},
            **{
                n: partial(self._apply_acl_mesh, apply)
                for n, apply in apply_acl_mesh.COMMANDS.items()
            },
        }
        self._install_tables(
            Tables(self.watch, self._kinds, self.initial_rules or DEFAULT)
        )

    def _install_tables(self, tables: Tables) -> None:
        self._tables = tables
        self._journal = tables.journal
        self._kv = tables.kv
        self._kv.on_expiring = self._on_expiring
        self.kv_history = tables.kv.history
        """The earlier values of keys, which the caller must not modify."""
        self._catalog = tables.catalog
        self._catalog_of = tables.catalog_of
        self._reads_in = tables.reads_in
        self._config = tables.config
        self._session_table = tables.sessions
        for table in tables.declared.values():
            for number, apply in table.schema.commands.items():
                self._handlers[number] = partial(self._apply_declared, table, apply)

    # -- commands --------------------------------------------------------

    def apply(self, index: int, command: bytes) -> object:
        """Apply one Raft command and return its result.

        A rejected command *returns* a ``CommandError``. A command that cannot be
        decoded *raises* ``CommandError``, and an unsupported one raises
        ``UnknownCommandError``. In all three cases the state is unchanged.
        """
        if not command:
            raise CommandError("the Raft command is empty")
        number = command[0]
        kind = number & ~commands.IGNORE_UNKNOWN
        handler = self._handlers.get(kind)
        if handler is None:
            if number >= commands.IGNORE_UNKNOWN or kind in commands.SKIPPED_TYPES:
                return None
            name = commands.RECORD_NAMES.get(number, "")
            raise UnknownCommandError(f"Unrecognized msg type {number} {name}".rstrip())
        journal = self._journal
        try:
            journal.is_marked = number != kind
            journal.as_consul = (
                kind in IS_FROM_CONSUL
                and index >= self.consul_rules_since
                and (journal.is_marked or IS_FROM_CONSUL[kind](command))
            )
            if kind == commands.ACL_BOOTSTRAP:
                journal.as_consul &= index >= self.consul_bootstrap_since
            elif kind == CONFIG_ENTRY:
                is_recent = index >= self.consul_entries_since
                journal.is_consul_entry = is_recent and is_consul_entry(command)
                journal.as_consul |= journal.is_consul_entry
            result = handler(index, memoryview(command)[1:])
        except CommandError as error:
            journal.rollback()
            if kind == commands.ACL_BOOTSTRAP and journal.as_consul:
                # After a rollback, 0.12 must find a snapshot instead of this command.
                self.session_check_rules.has_used_consul_rules = True
            return error
        except MsgpackError as error:
            journal.rollback()
            raise CommandError(str(error)) from error
        except UnknownCommandError:
            journal.rollback()
            raise
        ended = journal.ended_sessions
        if ended:
            journal.ended_sessions = []
            if self.on_session_invalidated is not None:
                for session, keys in ended:
                    self.on_session_invalidated(session, keys)
        if self.kv_history.pending:
            self.kv_history.commit(index)
        journal.commit()
        if journal.changes:
            changes, journal.changes = journal.changes, []
            if self.on_changes is not None:
                self.on_changes(index, changes)
        if journal.discarded:
            discarded, journal.discarded = journal.discarded, []
            self.run_deferred(_free(discarded))
        return result

    def apply_chunk(
        self, index: int, term: int, data: bytes, extensions: bytes
    ) -> object:
        """Buffer one chunk of a large Raft command that was split across log entries.

        ``data`` is the chunk, and ``extensions`` is the log entry's metadata, which
        gives the chunk's position. When the last chunk arrives, the reassembled command
        is applied and its result is returned.
        """
        try:
            command = self.add_chunk(term, data, extensions)
        except CommandError as error:
            return error
        return None if command is None else self.apply(index, command)

    def add_chunk(self, term: int, data: bytes, extensions: bytes) -> bytes | None:
        """Buffer a chunk, and return its command if that is now complete."""
        return self._tables.chunks.add(term, data, extensions)

    def _register(self, index: int, body: memoryview) -> object:
        request = decode(body, RegisterRequest)
        if request.service and commands.needs_default_weights(request.service, body):
            request = replace(request, service=replace(request.service, weights=None))
        any_case = commands.allows_any_node_case(request, body)
        self._journal.begin()
        catalog = self._catalog_of(request.peer_name, True)
        catalog.register(index, request, any_case=any_case)
        return True

    def _deregister(self, index: int, body: memoryview) -> object:
        request = decode(body, DeregisterRequest)
        self._catalog_of(request.peer_name).deregister(index, request)
        return True

    def _override(self, index: int, body: memoryview) -> object:
        return self._catalog.apply_override(index, decode(body, OverrideCommand))

    def _kvs(self, index: int, body: memoryview) -> object:
        op, entry = commands.decode_kvs(body)
        kv = self._kv
        match op:
            case "set":
                kv.set(index, entry)
            case "cas":
                return kv.cas(index, entry) is not None
            case "lock":
                return kv.lock(index, entry) is not None
            case "unlock":
                return kv.unlock(index, entry) is not None
            case "delete":
                kv.delete(index, entry.key, entry.stamp)
            case "delete-cas":
                return kv.delete_cas(index, entry)
            case "delete-tree":
                kv.delete_tree(index, entry.key, entry.stamp)
            case _:
                raise CommandError(f"Invalid KVS operation '{op}'")
        return True

    def _kv_history(self, index: int, body: memoryview) -> object:
        return self.kv_history.apply(index, decode(body, HistoryCommand))

    def _session(self, index: int, body: memoryview) -> object:
        request = decode(body, SessionRequest)
        self._journal.begin()
        return self._session_table.apply(index, request)

    def _apply_declared(
        self,
        table: Table[Any],
        apply: Callable[[Any, int, Any], object],
        index: int,
        body: memoryview,
    ) -> object:
        plain = unpack(body)
        self._journal.begin()
        return apply(table, index, plain)

    def _apply_acl_mesh(
        self, apply: apply_acl_mesh.Apply, index: int, body: memoryview
    ) -> object:
        """Apply a Raft command for ACLs, intentions, the CA or federation states.

        A malformed body raises ``UnknownCommandError``.
        """
        try:
            plain = plain_map(unpack(body))
            self._journal.begin()
            return apply(self._tables, index, plain)
        except MsgpackError as error:
            raise UnknownCommandError(str(error)) from error

    def _resource(self, index: int, body: memoryview) -> object:
        return resources.apply(self.table(resources.RESOURCES), index, bytes(body))

    def _apply_peering(self, number: int, index: int, body: memoryview) -> object:
        self._journal.begin()
        return self._tables.peering.apply(number, index, bytes(body))

    def _virtual_ips(self, index: int, body: memoryview) -> object:
        return self._tables.virtual_ips.apply(index, unpack(body))

    def _manual_virtual_ips(self, index: int, body: memoryview) -> object:
        return self._tables.virtual_ips.apply_manual(index, unpack(body))

    def _tombstone(self, index: int, body: memoryview) -> object:
        request = decode(body, TombstoneRequest)
        if request.op != "reap":
            raise CommandError(f"Invalid Tombstone operation '{request.op}'")
        self.run_deferred(self._kv.reap(request.reap_index))
        return True

    def _transaction(self, index: int, body: memoryview) -> object:
        operations = commands.decode_txn(body)
        for at, operation in enumerate(operations):
            op = operation.service if operation.kv is None else None
            if op is not None and commands.needs_default_weights(op.service, body):
                service = replace(op.service, weights=None)
                operations[at] = TxnOp(service=replace(op, service=service))
        self._journal.begin()
        response = self._tables.txn.run(index, operations)
        if response.errors:
            self._journal.rollback()
        return response

    # -- log rules -------------------------------------------------------

    @property
    def rules(self) -> Rules:
        """The current version of the rules for applying Raft commands."""
        return self._tables.rules

    def start_with(self, rules: Rules | None, *, is_old_log: bool = False) -> None:
        """Set the initial version of the rules for applying Raft commands.

        Call this before any command is applied. ``None`` means that the version is not
        known yet. ``is_old_log`` says that pyconsul 0.1 or 0.2 began the log.
        """
        self.initial_rules = rules
        self.virtual_ips.is_old_log = is_old_log
        self._tables.use_rules(rules or DEFAULT)

    @property
    def session_check_rules(self) -> SessionCheckRules:
        """The choice between pyconsul's and Consul's rules for session checks."""
        return self._session_table.check_rules

    def knows_command(self, kind: int) -> bool:
        """Return whether commands of this type have an effect."""
        return kind in self._handlers

    def case_conflicts(self, rules: Rules) -> list[CaseConflict]:
        """Return the pairs of records that prevent an upgrade to the version ``rules``.

        ``rules`` is a version of the rules for applying Raft commands. Two records
        conflict if their IDs differ only by case and that version treats such IDs as
        equal.
        """
        return self._tables.case_conflicts(rules)

    def _log_rules(self, index: int, body: memoryview) -> object:
        version = plain_map(unpack(body)).get("Version")
        if not isinstance(version, int) or version not in RULES:
            raise UnknownCommandError(f"log rules {version}")
        if version > self.rules.version:
            if conflicts := self.case_conflicts(RULES[version]):
                raise CommandError(f"IDs differ only by case: {conflicts[0]}")
            self._tables.use_rules(RULES[version])
            self.watch.fire_all()  # Cached results can have another order now.
        return True

    # -- snapshots -------------------------------------------------------

    def snapshot(self) -> Snapshot:
        """Return a point-in-time copy of the state, which can be serialized later."""
        return Snapshot(self._tables, self.initial_rules or DEFAULT)

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the whole state with a ``state.bin`` and wake all blocking queries.

        Raises ``MsgpackError`` for corrupt input, leaving the state unchanged.
        """
        self.prepare(chunks)()()

    def prepare(self, chunks: Iterable[bytes]) -> Callable[[], Callable[[], None]]:
        """Load a ``state.bin`` snapshot without replacing the current state yet.

        A restore has three steps:

        1. This method decodes the snapshot. It can run in any thread, and raises
           ``MsgpackError`` for corrupt input. It returns an install function.
        2. The install function quickly replaces the state and wakes all blocking
           queries. It must run in the thread that applies Raft commands. It returns a
           cleanup function.
        3. The cleanup function frees the old state. It can run in any thread.
        """
        tables = Tables(self.watch, self._kinds, self.initial_rules or DEFAULT)
        tables.virtual_ips.is_old_log = self.virtual_ips.is_old_log
        tables.virtual_ips.range = self.virtual_ips.range
        tables.sessions.check_rules.consul_log_end = (
            self.session_check_rules.consul_log_end
        )
        try:
            read_state(tables, chunks)
        except BaseException:
            tables.free()
            raise

        def install() -> Callable[[], None]:
            old = self._tables
            self._install_tables(tables)
            self.watch.fire_all()
            if self._on_replaced is not None:
                self._on_replaced()
            dropped = tables.catalog.dropped + tables.config.dropped
            if dropped and self.on_dropped is not None:
                self.on_dropped(dropped)
            return old.free

        return install

    @property
    def readable_since(self) -> Version:
        """The first Consul version that can restore all records of the state."""
        tables = self._tables
        versions = [*map(entry_kind_since, self.config_kinds())]
        if len(tables.peering.peerings) or self.importing_scopes():
            versions.append(PEERING_SINCE)
        if tables.virtual_ips.has_records:
            versions.append((1, 11))
        if len(self.table(resources.RESOURCES)):
            versions.append(RESOURCES_SINCE)
        return max([tables.readable_since, *versions])

    def free(self) -> None:
        """Free the state; the store must not be used afterwards."""
        self._tables.free()
        self._handlers.clear()

    # -- reads -----------------------------------------------------------

    def insert_config_entry(self, entry: ConfigEntry) -> None:
        """Insert a config entry directly, without a Raft command or validation.

        Callers use this to fill a temporary state store, on which they test a config
        entry write without changing the cluster's state.
        """
        self._config.insert(entry, 1)

    def table[R](self, kind: Schema[R]) -> Table[R]:
        """Return the table that stores the records of the schema ``kind``.

        The caller must not modify the table.
        """
        return self._tables.declared[kind.number]

    def kv_get(self, key: str) -> Read:
        """Read one KV entry, as a ``Row`` of ``DirEntry`` or ``None``."""
        return self._kv.get(key)

    def kv_list(self, prefix: str) -> Read:
        """Read the KV entries under a prefix, as ``DirEntry`` rows in key order."""
        return self._kv.list(prefix)

    @property
    def kv_rows(self) -> OrderedTable[Row]:
        """The KV rows by ``to_byte_key(key)``, which the caller must not modify."""
        return self._kv.rows

    @property
    def kv_locks(self) -> Mapping[str, Mapping[str, None]]:
        """The keys that each session has locked, by session ID."""
        return self._kv.locks_by_session

    def kv_prefix_read(self, value: object, prefix: str) -> Read:
        """Wrap ``value`` in a query result that has the index of a KV listing."""
        return self._kv.prefix_read(value, to_byte_key(prefix))

    def kv_history_read(self, value: object, prefix: str) -> Read:
        """Wrap ``value`` in a query result that watches a prefix and KV history."""
        journal = self._journal
        cells = (*self._kv.prefix_cells(prefix), *journal.table_cells(kv_history.TABLE))
        index = journal.index("kvs", "tombstones", kv_history.TABLE)
        return Read(value, index, cells, cacheable=False)

    @property
    def expiring_keys(self) -> OrderedTable[DirEntry]:
        """The KV entries that have a TTL, which the caller must not modify."""
        return self._kv.expiring

    def watch_expiring(
        self, on_expiring: Callable[[DirEntry], None], on_replaced: Callable[[], None]
    ) -> None:
        """Report each entry whose TTL starts, and each new state, such as this one."""
        self._on_expiring = self._kv.on_expiring = on_expiring
        self._on_replaced = on_replaced
        on_replaced()

    def first_keys(self, prefix: str, limit: int) -> list[str]:
        """Return the names of the first ``limit`` KV keys under a prefix."""
        return self._kv.rows.first_keys(prefix, limit)

    def hidden_keys(self, prefix: str) -> Sequence[DirEntry]:
        """Return the internal KV entries that are omitted from a listing of ``prefix``.

        Internal entries have keys that start with ``.pyconsul/``.
        """
        return self._kv.hidden_below(prefix)

    def kv_keys(self, prefix: str, separator: str = "") -> Read:
        """Read the names of the KV keys under a prefix.

        Each name is truncated after the first ``separator`` that follows the prefix.
        """
        return self._kv.list_keys(prefix, separator)

    def usage(self) -> dict[str, int]:
        """Return the number of records of each type."""
        tables = self._tables
        catalog = tables.catalog
        kinds, typical = catalog.lookup.kind_counts, catalog.lookup.services_of_kind
        servers = typical.get("", {}).get(service_key(SERVERS), 0)
        return {
            "nodes": len(catalog.nodes),
            "services": len(catalog.groups),
            "service_instances": sum(kinds.values()),
            "billable_service_instances": kinds.get("", 0) - servers,
            "kv_entries": len(tables.kv.rows),
            "sessions": len(tables.sessions),
            "prepared_queries": len(tables.queries),
            "config_entries": len(tables.config),
            "peerings": len(self.table(PEERINGS)),
        }

    def catalog_usage(self, scope: Scope = LOCAL) -> Read:
        """Read the ``Usage`` of a catalog, with the index of ``node_dump``."""
        return self._reads_in(scope).usage()

    def config_entry_counts(self) -> dict[str, int]:
        """Return the number of config entries of each stored kind."""
        return self._config.counts()

    def importing_scopes(self) -> list[Scope]:
        """Return the scopes of the peers whose catalogs have nodes, sorted by name."""
        catalogs = self._tables.catalogs
        return [catalogs[p].scope for p in sorted(catalogs) if p and catalogs[p].nodes]

    def catalog(self, scope: Scope) -> Catalog:
        """Return the catalog of a scope, which the caller must not modify or keep."""
        return self._catalog_of(scope.peer)

    def _reads_of(self, key: ServiceKey | NodeKey) -> CatalogReads:
        return self._reads_in(scope_of(key))

    def nodes(self, meta: Meta = None, scope: Scope = LOCAL) -> Read:
        """Read all nodes, as ``Node`` rows sorted by name."""
        return self._reads_in(scope).nodes(meta)

    def nodes_at(self, address: str, scope: Scope = LOCAL) -> Read:
        """Read the ``Node`` rows with any spelling of an address, sorted by name."""
        return self._reads_in(scope).nodes_at(address)

    def services(self, meta: Meta = None, scope: Scope = LOCAL) -> Read:
        """Read all service names, as a dict from each name to its distinct tags."""
        return self._reads_in(scope).services(meta)

    def all_instances(self, meta: Meta = None, scope: Scope = LOCAL) -> Read:
        """Read the instances of all services, as ``ServiceInstance`` rows."""
        return self._reads_in(scope).all_instances(meta)

    def service_nodes(
        self,
        service: ServiceKey,
        tags: Tags = None,
        meta: Meta = None,
        connect: bool = False,
    ) -> Read:
        """Read a service's ``ServiceInstance`` rows, sorted by node and service ID."""
        read = self._reads_of(service).service_nodes(service, tags, meta, connect)
        if connect:
            self._add_gateways(read, service, partial(self.service_nodes, meta=meta))
        return read

    def _add_gateways(
        self, read: Read, service: ServiceKey, instances: Callable[[ServiceKey], Read]
    ) -> None:
        """Add the ``instances`` of a service's terminating gateways to ``read``."""
        for gateway in read.depend_on(self._config.terminating_gateways(service)):
            read.value += read.depend_on(instances(service_key(gateway)))

    def node_services(self, node: NodeKey, overridden: bool = False) -> Read:
        """Read a node's ``NodeServices`` or ``None``; an ID prefix also finds it."""
        return self._reads_of(node).node_services(node, overridden)

    def node_service(self, name: str, node_id: str, service_id: str) -> Read:
        """Read a local node and one of its services, as a pair; each can be None."""
        return self._reads_in(LOCAL).node_service(name, node_id, service_id)

    def agentless_proxies(self) -> int:
        """Return the number of proxies and gateways on nodes without an agent."""
        return self._reads_in(LOCAL).agentless_proxies()

    def node_checks(
        self, node: NodeKey, overridden: bool = False, with_node_drain: bool = False
    ) -> Read:
        """Read a node's health checks, as ``HealthCheck`` rows."""
        return self._reads_of(node).node_checks(node, overridden, with_node_drain)

    def node_drains(self, node: NodeKey) -> Read:
        """Read the checks that overrides add to a node and its instances."""
        return self._reads_of(node).node_drains(node)

    def service_checks(self, service: ServiceKey, meta: Meta = None) -> Read:
        """Read the checks of a service's instances, as ``HealthCheck`` rows."""
        return self._reads_of(service).service_checks(service, meta)

    def checks_in_state(
        self, state: str, meta: Meta = None, scope: Scope = LOCAL
    ) -> Read:
        """Read the ``HealthCheck`` rows with a status; ``any`` selects all of them."""
        return self._reads_in(scope).checks_in_state(state, meta)

    def checks_not_passing(self, meta: Meta = None, scope: Scope = LOCAL) -> Read:
        """Read the ``HealthCheck`` rows with any other status than ``passing``."""
        return self._reads_in(scope).checks_not_passing(meta)

    def find_check(
        self, test: Callable[[HealthCheck], bool], meta: Meta, scope: Scope
    ) -> Read:
        """Read whether any check passes ``test``."""
        return self._reads_in(scope).find_check(test, meta)

    def check_service_nodes(
        self,
        service: ServiceKey,
        tags: Tags = None,
        meta: Meta = None,
        connect: bool = False,
        passing_only: bool = False,
    ) -> Read:
        """Read a service's ``CheckServiceNode`` rows, sorted by node and service ID."""
        reads = self._reads_in(scope_of(service))
        read = reads.check_service_nodes(service, tags, meta, connect, passing_only)
        if connect:
            self._add_gateways(
                read,
                service,
                partial(self.check_service_nodes, meta=meta, passing_only=passing_only),
            )
        return read

    def instance_groups(self, service: ServiceKey, connect: bool) -> Read:
        """Read the instances of ``check_service_nodes``, as ``WatchedGroup`` objects.

        If ``connect`` is true, each of the service's terminating gateways adds a group.
        """
        read = self._reads_of(service).instance_groups(service, connect)
        if connect:
            self._add_gateways(
                read, service, partial(self.instance_groups, connect=False)
            )
        return read

    def ingress_nodes(
        self, service: ServiceKey, meta: Meta = None, passing_only: bool = False
    ) -> Read:
        """Read the ingress gateways of a service, as ``CheckServiceNode`` rows."""
        read = self._config.ingress_gateways(service)
        gateways, read.value = read.value, list[Row]()
        for gateway in map(service_key, gateways):
            rows = self.check_service_nodes(gateway, None, meta, False, passing_only)
            read.value += read.depend_on(rows)
        return read

    def terminating_nodes(self, service: ServiceKey) -> Read:
        """Read the terminating gateways of a service, as ``CheckServiceNode`` rows."""
        read = Read([], 1, ())
        self._add_gateways(read, service, self.check_service_nodes)
        return read

    def destinations(self, among: Collection[ServiceKey] | None = None) -> Read:
        """Read the sorted names of the services that have a ``Destination``."""
        return self._config.destinations(among)

    def downstream_proxies(self, service: ServiceKey) -> Read:
        """Read the ``ServiceInstance`` rows of the proxies with this upstream.

        An empty service name selects the transparent proxies instead.
        """
        return self._reads_of(service).downstream_proxies(service)

    def mesh_services(
        self, scope: Scope = LOCAL, among: Collection[ServiceKey] | None = None
    ) -> Read:
        """Read the sorted names of the proxied and Connect-native services."""
        return self._reads_in(scope).mesh_services(among)

    def mesh_instances(self) -> Iterator[NodeService]:
        """Yield each proxy, Connect-native instance and configured terminating gateway.

        The state can change during the iteration.
        """
        catalog, kind = self._catalog, "terminating-gateway"
        for group in [*catalog.connect.values()]:
            for instance in [*group.members.values()]:
                yield instance.svc
        for name in [name for of, name in self._config.rows if of == kind]:
            if (group := catalog.groups.get(service_key(name))) is not None:
                services = [instance.svc for instance in group.members.values()]
                yield from (service for service in services if service.kind == kind)

    @property
    def virtual_ips(self) -> VirtualIPTable:
        """The table of virtual IPs, which the caller must not modify."""
        return self._tables.virtual_ips

    def virtual_ip_users(self) -> Read:
        """Read the names of services that need a virtual IP due to a config entry.

        Registered mesh services also need virtual IPs. A blocking query on the result
        therefore also wakes when any service in the catalog changes.
        """
        read = self._config.service_names(ADDRESSED_KINDS)
        read.cells += self._journal.table_cells("services")
        return read

    def virtual_services(self, among: Collection[ServiceKey] | None = None) -> Read:
        """Read the names of the services that can be reached without their own proxy.

        They have a virtual IP, and routing config entries or a terminating gateway.
        """
        read, names = self._config.reachable_names(among), list[str]()
        if self._config.has_reachable_names:  # The index is that of all services.
            read.index = max(read.index, self.virtual_ips.index)
        for name in read.value:
            if read.depend_on(self.virtual_ips.read(service_key(name))):
                names.append(name)
        read.value = names
        return read

    def ingress_gateways(self, service: ServiceKey) -> Read:
        """Read the names of the ingress gateways that expose a service."""
        return self._config.ingress_gateways(service)

    def services_routing_to(self, service: str) -> Read:
        """Read the names of the services whose config entries route to this service."""
        return self._config.services_routing_to(service)

    def chains_leading_to(self, service: str) -> Read:
        """Read ``service`` and the services that route or fail over to it."""
        routed = find_services_routing_to(self._config, service)
        return self._config.as_read(with_failover_callers(self._config, routed))

    def services_at(self, address: str, scope: Scope = LOCAL) -> Read:
        """Read the ``ServiceInstance`` rows whose service address is ``address``."""
        return self._reads_in(scope).services_at(address)

    def config_entry(self, kind: str, name: str) -> Read:
        """Read one config entry, as a ``Row`` of ``ConfigEntry`` or ``None``."""
        return self._config.entry_read(self._config.row(kind, name), kind, name)

    def config_entries(self, kind: str = "") -> Read:
        """Read config entries, as ``ConfigEntry`` rows sorted by kind and name."""
        return self._config.list(kind)

    def directly_dialed(self) -> Read:
        """Read the rows of the ``service-defaults`` that set ``DialedDirectly``."""
        return self._config.directly_dialed()

    def sameness_group(self, name: str) -> Read:
        """Read a ``SamenessGroup``, or ``None``."""
        return self._config.sameness_group(name)

    def config_kinds(self) -> set[str]:
        """Return the kinds of which config entries are stored."""
        return set(self._config.counts())

    def api_gateway_entries(self) -> Read:
        """Read the ``ConfigEntry`` records of API gateways, routes and certificates."""
        return self._config.api_gateway_entries()

    def intentions(self, destinations: Collection[ServiceKey] = ()) -> Read:
        """Read the intentions for these destination services, in precedence order.

        Without ``destinations``, all intentions are read.
        """
        return self._tables.known_intentions.read(destinations)

    def intentions_from(self, sources: Collection[str]) -> Read:
        """Read the part of ``intentions()`` with these exact source names."""
        return self._tables.known_intentions.from_sources(sources)

    def intentions_with_id(self, intention_id: str) -> Read:
        """Read the part of ``intentions()`` with a legacy ID, which is not empty."""
        return self._tables.known_intentions.with_id(intention_id)

    def discovery_chain(self, compile_request: CompileRequest) -> Read:
        """Read a service's compiled discovery ``Chain``; raises ``ChainError``."""
        return self._config.chain(compile_request)

    def config_read(self, value: object, names: Iterable[str]) -> Read:
        """Wrap ``value`` in a query result (``Read``) that watches config entries.

        ``names`` lists the config entry names to watch. A blocking query on the result
        wakes when a router, splitter, resolver, ``service-defaults`` or
        ``proxy-defaults`` entry with one of these names changes.
        """
        return self._config.routing_read(value, names)

    def entries_in_consul(self, datacenter: str) -> Entries:
        """Return the config entries with the checks that Consul makes of them."""
        return Entries(self._config, datacenter, is_strict=True)

    def check_change(
        self, entry: ConfigEntry, datacenter: str, *, gone: bool = False
    ) -> None:
        """Raise ``CommandError`` if writing ``entry`` would make a config entry
        invalid.

        Discovery chains, ingress gateway listeners and L7 intentions are checked. If
        ``gone`` is true, this method checks the deletion of ``entry`` instead of a
        write.
        """
        check_change(self._config, entry, datacenter, gone=gone)

    def gateway_services(self, gateway: str) -> Read:
        """Read a gateway's ``GatewayService`` links, sorted by service and port."""
        return self._config.gateway_services(gateway)

    def all_gateway_services(self, scope: Scope = LOCAL) -> Read:
        """Read the ``GatewayService`` links of all gateways, sorted by gateway."""
        # Only local gateways have config entries.
        return (
            self._config.all_gateway_services() if scope == LOCAL else Read([], 1, ())
        )

    def node_dump(self, scope: Scope = LOCAL) -> Read:
        """Read the ``NodeInfo`` of all nodes."""
        return self._reads_in(scope).node_dump()

    def node_info(self, node: NodeKey) -> Read:
        """Read a node's ``NodeInfo``, as a list that is empty if it is unknown."""
        return self._reads_of(node).node_info(node)

    def names_of_kind(self, kind: str) -> Read:
        """Read the sorted names of the local services with an instance of a kind."""
        return self._reads_in(LOCAL).names_of_kind(kind)

    def service_dump(
        self, scope: Scope = LOCAL, kinds: Iterable[str] | None = None
    ) -> Read:
        """Read all instances, as ``CheckServiceNode`` rows sorted by service name.

        With ``kinds``, it omits the services that have no instance of these kinds.
        """
        return self._reads_in(scope).service_dump(kinds)

    def coordinates(self, node: NodeKey | None = None) -> Read:
        """Read the coordinates of all nodes or one node, sorted by node and segment."""
        table = self._tables.coordinates
        return table.list() if node is None else table.select("node", node)

    def coordinates_among(self, nodes: Iterable[NodeKey]) -> Read:
        """Read the coordinates of some nodes, with the index of all coordinates."""
        table = self._tables.coordinates
        return table.as_read([one for node in nodes for one in table.of_node(node)])

    def coordinates_of(self, node: NodeKey) -> Mapping[str, Coordinate]:
        """Return a node's coordinates, keyed by network segment."""
        coordinates = self._tables.coordinates.of_node(node)
        return {coordinate.segment: coordinate for coordinate in coordinates}

    def coordinate_cells(self) -> tuple[Cell, ...]:
        """Return the change notifications (``Cell`` objects) for network coordinates.

        They notify their subscribers when the coordinate of any node changes.
        """
        return self._tables.coordinates.as_read(None).cells

    def prepared_queries(self) -> Read:
        """Read all prepared queries, sorted by ID."""
        return self._tables.queries.list()

    def prepared_query(self, query_id: str) -> Read:
        """Read a prepared query by ID, as a list that is empty if the query is unknown.

        A malformed ID raises ``ConsulError``.
        """
        return self._tables.queries.get(query_id)

    def resolve_query(self, wanted: str, segment: str = "") -> PreparedQuery | None:
        """Return the prepared query whose ID or name is ``wanted``, or ``None``.

        If the name matches a query template, the template's variables are filled in.
        ``segment`` is the requesting agent's network segment, which a template can
        refer to.
        """
        return self._tables.queries.resolve(wanted, segment)

    def autopilot_config(self) -> Read:
        """Read the ``AutopilotConfig``, which is ``None`` until a leader writes it."""
        return self.table(autopilot.SCHEMA).get("")

    def session_get(self, session_id: str) -> Read:
        """Read a session by ID, as a list that is empty if the session is unknown.

        A malformed ID raises ``CommandError``.
        """
        return self._session_table.get(session_id)

    def sessions(self) -> Read:
        """Read all sessions, sorted by ID."""
        return self._session_table.list()

    def sessions_among(self, ids: Iterable[str]) -> Read:
        """Read the known sessions among ``ids``, with the index of all sessions."""
        table = self._session_table
        return table.as_read([*filter(None, map(table.find, sorted({*ids})))])

    def node_sessions(self, node: NodeKey) -> Read:
        """Read a node's sessions, sorted by ID."""
        return self._session_table.select("node", node)

    def txn_read(self, ops: Sequence[TxnOp]) -> TxnResponse:
        """Run a read-only transaction and return its response.

        Errors are reported in the response instead of being raised.
        """
        return self._tables.txn.read(ops)

    # -- lookups without an index ----------------------------------------

    def get_node(self, node: NodeKey) -> Node | None:
        """Return a node, or ``None``."""
        return self._catalog_of(scope_of(node).peer).get_node(node)

    def get_node_by_id(self, node_id: str) -> Node | None:
        """Return a node by its full ID, ignoring case."""
        entry = self._catalog.by_id.get(node_id.lower())
        return entry.node if entry is not None else None

    def get_service(self, node: NodeKey, service_id: str) -> NodeService | None:
        """Return a node's service instance, or ``None``."""
        return self._catalog_of(scope_of(node).peer).get_service(node, service_id)

    def get_check(self, node: NodeKey, check_id: str) -> HealthCheck | None:
        """Return a node's health check, or ``None``."""
        return self._catalog_of(scope_of(node).peer).get_check(node, check_id)

    def get_autopilot_config(self) -> AutopilotConfig | None:
        """Return autopilot's settings."""
        return self.table(autopilot.SCHEMA).find("")

    def serf_nodes(self) -> list[Node]:
        """Return the nodes that gossip manages, which have a ``serfHealth`` check."""
        return self._catalog.serf_nodes()

    def get_session(self, session_id: str) -> Session | None:
        """Return the session with this ID, or ``None``."""
        return self._session_table.find(session_id)

    def get_key(self, key: str) -> Row | None:
        """Return the row of a KV key, or ``None``."""
        return self._kv.find(key)

    def all_sessions(self) -> list[Session]:
        """Return all sessions, sorted by ID."""
        return self._session_table.all()

    def tombstone_max(self) -> int:
        """Return the highest Raft index of any KV tombstone, or 0 if there is none."""
        return self._kv.newest_tombstone()

    @property
    def is_empty(self) -> bool:
        """Whether no table has ever been written to."""
        return not self._journal.indexes

    def table_index(self, *tables: str) -> int:
        """Return the Raft index of the last write to any of the tables, at least 1."""
        return self._journal.index(*tables)


def _free(discarded: list[Discarded]) -> DeferredWork:
    """Free the rows that a bulk delete removed.

    The generator yields after each small batch, so that it does not block the event
    loop.
    """
    while discarded:
        rows = discarded.pop()
        if not isinstance(rows, list | dict):
            yield from rows
        while isinstance(rows, dict) and rows:
            for _ in range(min(len(rows), _FREE_BATCH)):
                rows.popitem()
            yield
        yield
