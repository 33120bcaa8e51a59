"""The session table, including session invalidation and the release of locks.

This module also updates health checks of the type ``session``. Such a check passes
while its node has a session whose name equals the check's ``Definition.SessionName``.
Raft logs written by earlier releases never contain ``SessionName``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from pyconsul.state.commands import SESSION
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import Schema, Table, struct_reader
from pyconsul.state.memdb.watch import Read
from pyconsul.state.rules.session_checks import SessionCheckRules
from pyconsul.state.rules.versions import Rules
from pyconsul.state.tables.catalog import Catalog
from pyconsul.types.catalog_keys import NodeKey, node_key
from pyconsul.types.errors import CommandError
from pyconsul.types.messages import SessionRequest
from pyconsul.types.records import HealthCheck, Session

_UUID = re.compile(r"[0-9a-fA-F-]{36}")  # Consul does not check dash positions.
_STRICT_UUID = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


class SessionTable(Table[Session]):
    """Stores sessions by ID, with a secondary index by node."""

    __slots__ = ("_catalog", "_just_ended", "_release", "check_rules", "rules")

    def __init__(
        self,
        journal: Journal,
        catalog: Catalog,
        release: Callable[[int, Session], list[str]],
        rules: Rules,
    ) -> None:
        super().__init__(SCHEMA, journal)
        self.rules = rules
        self.check_rules = SessionCheckRules()
        self._catalog = catalog
        self._release = release
        self._just_ended: list[Session] = []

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
        """Read a session by ID, as a list that is empty if the session is unknown."""
        session = self.find(key)
        return self.items_read([] if session is None else [session], self.item(key))

    def apply(self, index: int, request: SessionRequest) -> object:
        """Apply a Raft command that creates or destroys a session.

        Returns the ID of a created session, and otherwise ``True``.
        """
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
        node = node_key(session.node)
        if not self._catalog.has_node(node):
            raise CommandError("Missing node registration")
        for check_id in check_ids(session):
            check = self._catalog.get_check(node, check_id)
            if check is None:
                raise CommandError(f"Missing check '{check_id}' registration")
            if check.status == "critical" and not self.check_rules.admits(
                check, session
            ):
                raise CommandError(f"Check '{check_id}' is in critical state")
        stored = self.put(index, replace(session, behavior=behavior))
        for check in self._checks_of(stored):
            self._set_status(index, check, "passing", stored)
        return stored.id

    def on_node_deleted(self, index: int, node: NodeKey) -> None:
        """Invalidate all sessions of a deregistered node."""
        for session in self.of_node(node):
            self._invalidate(index, session)

    def check_failed(self, index: int, node: NodeKey, check_id: str) -> None:
        """Invalidate the sessions that depend on a critical or deregistered check."""
        for session in self._dependents(node, check_id):
            self._invalidate(index, session)

    def _dependents(self, node: NodeKey, check_id: str) -> Iterator[Session]:
        fold = self.rules.fold
        failed = fold(check_id)
        for session in self.of_node(node):
            if failed in map(fold, check_ids(session)):
                yield session

    def of_node(self, node: NodeKey) -> list[Session]:
        """Return a node's sessions, sorted by ID."""
        return self.where("node", node)

    def _remove(self, index: int, session: Session) -> bool:
        if self.find(session.id) is None:
            return False  # It depended on the check of a session that has just ended.
        self.delete(index, session.id)
        self.journal.ended_sessions.append((session, self._release(index, session)))
        return True

    def _invalidate_as_consul(self, index: int, first: Session) -> None:
        """End the sessions that depend on a check before that check is written."""

        def end(session: Session) -> Iterator[Session]:
            for check in (
                self._checks_of(session) if self._remove(index, session) else ()
            ):
                yield from self._dependents(node_key(session.node), check.check_id)
                self._set_status(index, check, "critical", session)

        stack = [end(first)]  # Recursion would overflow in a long chain.
        while stack:
            if (dependent := next(stack[-1], None)) is None:
                stack.pop()
            else:
                stack.append(end(dependent))

    def _invalidate(self, index: int, session: Session) -> None:
        if self.check_rules.follows_consul:
            self._invalidate_as_consul(index, session)
            return
        if not self._remove(index, session):
            return
        self._just_ended.append(session)
        # A failing check can end further sessions. The outermost call handles all of
        # them, so that a long chain cannot overflow the stack.
        if len(self._just_ended) == 1:
            try:
                for ended in self._just_ended:
                    self._fail_checks(index, ended)
            finally:
                self._just_ended.clear()

    def _checks_of(self, session: Session) -> list[HealthCheck]:
        is_tracked = session.name or self.check_rules.follows_consul
        return self._catalog.session_checks(session) if is_tracked else []

    def _fail_checks(self, index: int, ended: Session) -> None:
        checks = self._checks_of(ended)
        others = self.of_node(node_key(ended.node)) if checks else ()
        if all(session.name != ended.name for session in others):
            for check in checks:
                self._set_status(index, check, "critical", ended)

    def _set_status(
        self, index: int, check: HealthCheck, status: str, session: Session
    ) -> None:
        self.check_rules.has_used_consul_rules |= self.check_rules.follows_consul
        output = self.check_rules.output(session, is_active=status == "passing")
        self._catalog.set_check(
            index,
            replace(check, status=status, output=output),
            keeps_index=self.check_rules.follows_consul,
        )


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
    indexes={"node": lambda session: (node_key(session.node),)},
)
