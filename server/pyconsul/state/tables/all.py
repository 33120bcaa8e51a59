"""The ``Tables`` class, which creates and connects all tables of a state store.

Restoring a snapshot creates a new ``Tables`` object.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pyconsul.state.chunks import ChunkAssembler
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import Schema, Table
from pyconsul.state.memdb.watch import WatchSet
from pyconsul.state.rules.versions import DEFAULT, Rules
from pyconsul.state.tables import autopilot
from pyconsul.state.tables.case_conflicts import CaseConflict
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_reads import CatalogReads
from pyconsul.state.tables.config_entries import ConfigEntryTable
from pyconsul.state.tables.coordinates import CoordinateTable
from pyconsul.state.tables.declared import INTENTIONS, SCHEMAS, SYSTEM_METADATA
from pyconsul.state.tables.intention_reads import IntentionReads
from pyconsul.state.tables.intentions import change_intention
from pyconsul.state.tables.kv import KVTable
from pyconsul.state.tables.peerings import PeeringTables
from pyconsul.state.tables.prepared_queries import PreparedQueryTable
from pyconsul.state.tables.resources import RESOURCES
from pyconsul.state.tables.sessions import SessionTable
from pyconsul.state.tables.txn import Transactions
from pyconsul.state.tables.virtual_ip_rules import VirtualIPRules
from pyconsul.state.tables.virtual_ips import VirtualIPTable
from pyconsul.types.catalog_keys import Scope
from pyconsul.types.consul_versions import OLDEST, Version
from pyconsul.types.gomsgpack import Plain
from pyconsul.types.records import Session


class Tables:
    """All tables of one state store.

    Most tables are generic, and are defined by a ``Schema``. The ``declared`` attribute
    holds those tables, keyed by the type code that their records have in a snapshot.
    The catalog has its own table class because its rows combine several records. The KV
    store has its own table class because blocking queries can watch key prefixes.
    """

    __slots__ = (
        "catalog",
        "catalogs",
        "chunks",
        "config",
        "coordinates",
        "declared",
        "intentions",
        "journal",
        "known_intentions",
        "kv",
        "peering",
        "queries",
        "readable_since",
        "reads",
        "rules",
        "sessions",
        "txn",
        "unused",
        "virtual_ips",
    )

    def __init__(
        self,
        watch: WatchSet,
        kinds: Iterable[Schema[Any]] = SCHEMAS,
        rules: Rules = DEFAULT,
    ) -> None:
        self.rules = rules
        self.journal = Journal(watch)
        self.catalog = Catalog(self.journal, rules)
        self.catalogs = {"": self.catalog}
        """The catalog of each scope that was written to, keyed by peer name."""
        self.peering = PeeringTables(self.journal)
        self.reads = CatalogReads(self.catalog)
        self.config = ConfigEntryTable(self.journal, self.catalog, rules)
        self.kv = KVTable(self.journal, self._find_session, rules)
        self.sessions = SessionTable(
            self.journal, self.catalog, self._end_session, rules
        )
        self.queries = PreparedQueryTable(self.journal, self._has_session)
        self.catalog.sessions = self.sessions
        self.coordinates = CoordinateTable(self.journal, self.catalog.has_node)
        self.catalog.coordinates = self.coordinates
        self.chunks = ChunkAssembler()
        self.readable_since: Version = OLDEST
        """The first Consul version that reads all restored records."""
        self.unused: list[bytes] = []
        """The snapshot records of unsupported features, each with its type byte."""
        declared: list[Table[Any]] = [
            self.sessions,
            self.coordinates,
            self.queries,
            self.config,
            self.peering.peerings,
            self.peering.bundles,
            self.peering.secrets,
            *(
                Table(kind, self.journal)
                for kind in (autopilot.SCHEMA, RESOURCES, *kinds)
            ),
        ]
        self.declared = {table.schema.number: table for table in declared}
        metadata = self.declared.get(SYSTEM_METADATA.number)
        self.sessions.check_rules.metadata = metadata
        self.virtual_ips = VirtualIPTable(self.journal, metadata)
        assigner = VirtualIPRules(self.virtual_ips, self.catalog, self.config)
        self.catalog.virtual_ips = assigner
        self.config.on_written = assigner.on_entry_written
        self.config.on_deleted = assigner.on_entry_deleted
        self.intentions = self.declared[INTENTIONS.number]
        self.known_intentions = IntentionReads(self.config, self.intentions)
        self.txn = Transactions(
            self.kv,
            self.catalog_of,
            self.sessions,
            self.change_intention,
        )

    def change_intention(self, index: int, body: Plain) -> bool:
        """Apply a change of one intention, by the log rules that are in force."""
        return change_intention(
            self.config,
            self.intentions,
            index,
            body,
            follows_consul=self.virtual_ips.follows_consul,
        )

    def reads_in(self, scope: Scope) -> CatalogReads:
        """Return the queries on a scope's catalog."""
        if not scope.prefix:
            return self.reads
        return CatalogReads(self.catalog_of(scope.peer))

    def catalog_of(self, peer: str, create: bool = False) -> Catalog:
        """Return the catalog of a peer, or the local one if ``peer`` is empty.

        An unknown peer has an empty catalog, which is stored only if ``create`` is set.
        """
        catalog = self.catalogs.get(peer) or self.catalogs.get(peer.lower())
        if catalog is None:
            catalog = Catalog(self.journal, self.rules, Scope(peer))
            catalog.virtual_ips = self.catalog.virtual_ips
            if create:
                self.journal.put(self.catalogs, catalog.scope.peer, catalog)
        return catalog

    def case_conflicts(self, rules: Rules) -> list[CaseConflict]:
        """Return the pairs of records that prevent an upgrade to the version ``rules``.

        ``rules`` is a version of the rules for applying Raft commands. Two records
        conflict if their IDs differ only by case and that version treats such IDs as
        equal.
        """
        if rules.fold is self.rules.fold:
            return []
        tables = (*self.catalogs.values(), self.config)
        return [conflict for table in tables for conflict in table.case_conflicts()]

    def use_rules(self, rules: Rules) -> None:
        """Switch all tables to another version of the rules for applying Raft commands.

        The caller must first check that ``case_conflicts`` returns nothing.
        """
        self.rules = self.kv.rules = self.sessions.rules = rules
        for catalog in self.catalogs.values():
            catalog.use_rules(rules)
        self.config.use_rules(rules)

    def free(self) -> None:
        """Free all records; the tables must not be used afterwards.

        Records and tables form reference cycles, which the garbage collector would find
        late, or never after ``gc.freeze``. The time is proportional to the record
        count. This can run in any thread, because no single step blocks other threads
        for long.
        """
        self.config.on_written = self.config.on_deleted = None
        for catalog in self.catalogs.values():
            catalog.free()
        self.kv.on_expiring = None
        self.kv.history.free()
        keys = [*self.kv.rows.pop_prefix(""), *self.kv.expiring.pop_prefix("")]
        while keys:
            keys.pop()
        for table in self.declared.values():
            table.free()
        for name in self.__slots__:
            delattr(self, name)

    def _has_session(self, session_id: str) -> bool:
        return session_id in self.sessions.rows

    def _end_session(self, index: int, session: Session) -> list[str]:
        self.queries.on_session_invalidated(index, session.id)
        return self.kv.end_session(index, session)

    def _find_session(self, session_id: str) -> Session | None:
        return self.sessions.find(session_id)
