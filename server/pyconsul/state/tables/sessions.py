"""The session table, including session invalidation and the release of locks."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.state.commands import SESSION
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import Schema, Table, struct_reader
from pyconsul.state.memdb.watch import Read
from pyconsul.state.rules.versions import Rules
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.messages import SessionRequest
from pyconsul.types.records import HealthCheck, Session

_UUID = re.compile(r"[0-9a-fA-F-]{36}")  # Consul does not check dash positions.
_STRICT_UUID = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


class CatalogLookup(Protocol):
    """The catalog lookups that validate a new session."""

    def has_node(self, name: str) -> bool:
        """Return whether the node is registered."""
        ...

    def get_check(self, node: str, check_id: str) -> HealthCheck | None:
        """Return a health check by node name and check ID, or ``None``."""
        ...


class SessionTable(Table[Session]):
    """Stores sessions by ID, with a secondary index by node."""

    __slots__ = ("_catalog", "_release", "rules")

    def __init__(
        self,
        journal: Journal,
        catalog: CatalogLookup,
        release: Callable[[int, Session], list[str]],
        rules: Rules,
    ) -> None:
        super().__init__(SCHEMA, journal)
        self.rules = rules
        self._catalog = catalog
        self._release = release

    def look_up(self, session_id: str) -> Session | None:
        """Return the session with this ID, or ``None``.

        Raises ``CommandError`` if the ID is malformed.
        """
        session = self.find(session_id)
        strict = self.rules.strict_session_ids
        if session is None and (reason := uuid_problem(session_id, strict=strict)):
            raise CommandError(f"failed session lookup: index error: {reason}")
        return session

    def get(self, key: str) -> Read:
        """Read a session by ID, as a list that is empty if the session is unknown.

        A malformed ID raises ``CommandError``.
        """
        found = self.look_up(key)
        return self.as_read([found] if found is not None else [])

    def apply(self, index: int, body: Any) -> object:
        """Apply a Raft command that creates or destroys a session.

        Returns the ID of a created session, and otherwise ``True``.
        """
        request = from_plain(body, SessionRequest)
        if request.op == "create":
            return self._create(index, request.session)
        if request.op != "destroy":
            raise CommandError(f"Invalid Session operation '{request.op}'")
        self.destroy(index, request.session.id)
        return True

    def destroy(self, index: int, session_id: str) -> None:
        """Invalidate a session; an unknown ID is ignored."""
        session = self.look_up(session_id)
        if session is not None:
            self._invalidate(index, session)

    def _create(self, index: int, session: Session) -> str:
        if not session.id:
            raise CommandError("Missing session ID")
        behavior = session.behavior or "release"
        if behavior not in ("release", "delete"):
            raise CommandError(f"Invalid session behavior: {behavior}")
        if not self._catalog.has_node(session.node):
            raise CommandError("Missing node registration")
        for check_id in check_ids(session):
            check = self._catalog.get_check(session.node, check_id)
            if check is None:
                raise CommandError(f"Missing check '{check_id}' registration")
            if check.status == "critical":
                raise CommandError(f"Check '{check_id}' is in critical state")
        return self.put(index, replace(session, behavior=behavior)).id

    def on_node_deleted(self, index: int, node: str) -> None:
        """Invalidate all sessions of a deregistered node."""
        for session in self.of_node(node):
            self._invalidate(index, session)

    def check_failed(self, index: int, node: str, check_id: str) -> None:
        """Invalidate the sessions that depend on a critical or deregistered check."""
        fold = self.rules.fold
        failed = fold(check_id)
        for session in self.of_node(node):
            if any(failed == fold(one) for one in check_ids(session)):
                self._invalidate(index, session)

    def of_node(self, node: str) -> list[Session]:
        """Return a node's sessions, sorted by ID."""
        return self.where("node", node.lower())

    def _invalidate(self, index: int, session: Session) -> None:
        self.delete(index, session.id)
        self.journal.ended_sessions.append((session, self._release(index, session)))


def check_ids(session: Session) -> list[str]:
    """Return the ids of all checks a session depends on."""
    ids = list(session.node_checks or ())
    ids += [check.id for check in session.service_checks or ()]
    return ids


def uuid_problem(uuid: str, *, strict: bool = False) -> str:
    """Return the reason why a string is not a UUID, or ``""`` if it is valid.

    As in Consul, the positions of the dashes are not checked, unless ``strict`` is
    true.
    """
    if (_STRICT_UUID if strict else _UUID).fullmatch(uuid):
        return ""
    if len(uuid) != 36:
        return "UUID must be 36 characters"
    return f'invalid UUID "{uuid}"'


SCHEMA = Schema(
    name="sessions",
    number=SESSION,
    key=lambda session: session.id,
    read=struct_reader(Session),
    indexes={"node": lambda session: (session.node.lower(),)},
    commands={SESSION: SessionTable.apply},
)
