"""The state store table of prepared queries.

The Raft index of its last write is recorded under the name ``prepared-queries``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul.state.commands import PREPARED_QUERY
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import Schema, Table, struct_reader
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables import query_templates
from pyconsul.state.tables.sessions import uuid_problem
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.prepared_queries import PreparedQuery, PreparedQueryRequest


class PreparedQueryTable(Table[PreparedQuery]):
    """Stores prepared queries by ID, lowercase name, template prefix and session."""

    __slots__ = ("_has_session",)

    def __init__(self, journal: Journal, has_session: Callable[[str], bool]) -> None:
        super().__init__(SCHEMA, journal)
        self._has_session = has_session

    def apply(self, index: int, body: Any) -> object:
        """Apply a Raft command that writes or deletes a prepared query.

        Returns the query's ID. Raises ``CommandError`` to reject the command.
        """
        request = from_plain(body, PreparedQueryRequest)
        query = request.query
        if request.op in ("create", "update"):
            self._check(query)
            self.put(index, query)
        elif request.op == "delete":
            self.delete(index, query.id)
        else:
            raise CommandError(f"Invalid PreparedQuery operation '{request.op}'")
        return query.id

    def _check(self, query: PreparedQuery) -> None:
        if not query.id:
            raise CommandError("missing query ID")
        self._check_name(query)
        if query.session and not self._has_session(query.session):
            if reason := uuid_problem(query.session):
                raise CommandError(f"invalid session: index error: {reason}")
            raise CommandError(f'invalid session "{query.session}"')
        if query.template.type:
            query_templates.check(query)

    def _check_name(self, query: PreparedQuery) -> None:
        name = query.name.lower()
        if not name:
            if query.template.type and self._is_taken("template", "", query):
                raise CommandError("a query template with an empty name already exists")
            return
        if self._is_taken("name", name, query):
            raise CommandError(f"name '{query.name}' aliases an existing query name")
        # Queries are looked up by id or name: a name must not hide another's id.
        if name in self.rows and name != query.id:
            raise CommandError(f"name '{query.name}' aliases an existing query ID")

    def _is_taken(self, index: str, value: str, query: PreparedQuery) -> bool:
        return any(other.id != query.id for other in self.where(index, value))

    def on_session_invalidated(self, index: int, session_id: str) -> None:
        """Delete the queries that are bound to an invalidated session."""
        for query in self.where("session", session_id):
            self.delete(index, query.id)

    def get(self, key: str) -> Read:
        """Read a prepared query by ID, as a list that is empty if the query is unknown.

        A malformed ID raises ``ConsulError``.
        """
        if reason := uuid_problem(key):
            raise ConsulError(f"failed prepared query lookup: index error: {reason}")
        query = self.find(key)
        return self.items_read([] if query is None else [query], self.item(key))

    def resolve(self, wanted: str, segment: str = "") -> PreparedQuery | None:
        """Return the prepared query whose ID or name is ``wanted``, or ``None``.

        If the name matches a query template, the template's variables are filled in.
        ``segment`` is the requesting agent's network segment, which a template can
        refer to. Raises ``ConsulError`` if ``wanted`` is the ID of a template or if the
        template cannot be rendered.
        """
        by_id = None if uuid_problem(wanted) else self.find(wanted)
        if by_id is not None:
            if by_id.template.type:
                raise ConsulError(
                    "prepared query templates can only be resolved up by name, "
                    "not by ID"
                )
            return by_id
        name = wanted.lower()
        for query in self.where("name", name):
            if not query.template.type:
                return query
        for size in range(len(name), -1, -1):
            for query in self.where("template", name[:size]):
                return query_templates.render(query, wanted, segment)
        return None


SCHEMA = Schema(
    name="prepared-queries",
    number=PREPARED_QUERY,
    key=lambda query: query.id,
    read=struct_reader(PreparedQuery),
    indexes={
        "name": lambda query: (query.name.lower(),) if query.name else (),
        "template": lambda query: (query.name.lower(),) if query.template.type else (),
        "session": lambda query: (query.session,) if query.session else (),
    },
    commands={PREPARED_QUERY: PreparedQueryTable.apply},
)
