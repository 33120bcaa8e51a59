"""The session table; what ends a session and what its end does."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.state.commands import SESSION
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import Schema, Table, reads
from pyconsul.state.memdb.watch import Read
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.messages import SessionRequest
from pyconsul.types.records import HealthCheck, Session

_UUID = re.compile(r"[0-9a-fA-F-]{36}")  # Consul leaves the dashes to the writer


class CatalogLookup(Protocol):
    """What sessions ask of the catalog."""

    def has_node(self, name: str) -> bool:
        """Tell whether the node is registered."""
        ...

    def get_check(self, node: str, check_id: str) -> HealthCheck | None:
        """Return a check of a node."""
        ...


class SessionTable(Table[Session]):
    """Sessions by id and by node."""

    __slots__ = ("_catalog", "_release")

    def __init__(
        self,
        journal: Journal,
        catalog: CatalogLookup,
        release: Callable[[int, Session], list[str]],
    ) -> None:
        super().__init__(SCHEMA, journal)
        self._catalog = catalog
        self._release = release

    def look_up(self, session_id: str) -> Session | None:
        """Return a session; raises ``CommandError`` for a malformed id."""
        session = self.find(session_id)
        if session is None and (why := malformed(session_id)):
            raise CommandError(f"failed session lookup: index error: {why}")
        return session

    def get(self, key: str) -> Read:
        """Return a list of none or one."""
        found = self.look_up(key)
        return self.answer([found] if found is not None else [])

    def apply(self, index: int, body: Any) -> object:
        """Apply a command: return the id of what it created, else ``True``."""
        request = from_plain(body, SessionRequest)
        if request.op == "create":
            return self._create(index, request.session)
        if request.op != "destroy":
            raise CommandError(f"Invalid Session operation '{request.op}'")
        self.destroy(index, request.session.id)
        return True

    def destroy(self, index: int, session_id: str) -> None:
        """End a session; an unknown one is no error."""
        session = self.look_up(session_id)
        if session is not None:
            self._end(index, session)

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

    def node_gone(self, index: int, node: str) -> None:
        """End every session of a node."""
        for session in self.of_node(node):
            self._end(index, session)

    def check_failed(self, index: int, node: str, check_id: str) -> None:
        """A check is critical or gone: end the sessions that depend on it."""
        failed = check_id.lower()
        for session in self.of_node(node):
            if any(failed == one.lower() for one in check_ids(session)):
                self._end(index, session)

    def of_node(self, node: str) -> list[Session]:
        """Return a node's sessions, by id."""
        return self.where("node", node.lower())

    def _end(self, index: int, session: Session) -> None:
        self.delete(index, session.id)
        self.journal.ended.append((session, self._release(index, session)))


def check_ids(session: Session) -> list[str]:
    """Return the ids of all checks a session depends on."""
    ids = list(session.node_checks or ())
    ids += [check.id for check in session.service_checks or ()]
    return ids


def malformed(uuid: str) -> str:
    """Say why a text is no UUID; empty when it is one."""
    if _UUID.fullmatch(uuid):
        return ""
    if len(uuid) != 36:
        return "UUID must be 36 characters"
    return f'invalid UUID "{uuid}"'


SCHEMA = Schema(
    name="sessions",
    number=SESSION,
    key=lambda session: session.id,
    read=reads(Session),
    indexes={"node": lambda session: (session.node.lower(),)},
    commands={SESSION: SessionTable.apply},
)
