"""The ``Session`` endpoints, which create, renew, destroy and list sessions."""

from __future__ import annotations

import uuid
from asyncio import Future
from typing import TYPE_CHECKING

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import RecordWrites
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.lengths import check_name
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.sessions import uuid_problem
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import (
    DCSpecificRequest,
    NodeSpecificRequest,
    Reply,
    SessionRequest,
    SessionSpecificRequest,
)
from pyconsul.types.records import Session

if TYPE_CHECKING:
    from pyconsul.endpoints.server import Server

TTL_MAX_S = 86400
_APPLY_ERROR_PREFIX = "apply failed: "


def _readable(read: Read, authz: Authorizer) -> Read:
    if not authz.allows_all:
        read.value = [s for s in read.value if authz.session_read(s.node)]
    return read


def get(server: Context, args: SessionSpecificRequest, authz: Authorizer) -> Read:
    """``Session.Get``: return the session with an ID, in a list.

    The list is empty if the session is unknown or unreadable.
    """
    return _readable(server.state.session_get(args.session_id), authz)


def list_sessions(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Session.List``: return all sessions that the token may read."""
    if args.only_sessions is None:
        return _readable(server.state.sessions(), authz)
    return _readable(server.state.sessions_among(args.only_sessions), authz)


def node_sessions(
    server: Context, args: NodeSpecificRequest, authz: Authorizer
) -> Read:
    """``Session.NodeSessions``: return the sessions of one node."""
    return _readable(server.state.node_sessions(node_key(args.node)), authz)


def apply(
    server: Server, args: SessionRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Session.Apply``: create a session and return its ID, or destroy a session."""
    if args.op == "destroy":
        return _destroy(server, args, authz)
    if args.op != "create":
        raise ConsulError(f"Invalid session operation {args.op!r}")
    check_name("Name", args.session.name)
    session = _validated(server, args.session)
    if not RecordWrites(authz, server.pending).create_session(session.node):
        raise PermissionDeniedError
    if server.cluster.kept_nodes.is_kept(session.node):
        # The message begins like the one for a deleted node, which clients match.
        raise ConsulError(
            f"{_APPLY_ERROR_PREFIX}Missing node registration: the agent of node "
            f"{session.node!r} has left or was removed; start it, or use another node"
        )
    # The leader generates the ID, because applying a command must be deterministic.
    session = replace(session, id=str(uuid.uuid4()))
    command = commands.encode_session(replace(args, session=session))

    def created(result: object) -> Reply:
        server.session_timers.arm(session)
        return Reply(session.id)

    return then_shielded(
        server.log.propose(command), created, refusal=_APPLY_ERROR_PREFIX
    )


def _validated(server: Context, session: Session) -> Session:
    if not session.node:
        raise ConsulError("Must provide Node")
    behavior = session.behavior or "release"
    if behavior not in ("release", "delete"):
        raise ConsulError(f"Invalid Behavior setting '{session.behavior}'")
    if session.ttl:
        try:
            ttl = parse_duration(session.ttl)
        except DurationError as error:
            raise ConsulError(f"Session TTL '{session.ttl}' invalid: {error}") from None
        low = server.options.session_ttl_min_s
        if ttl and not low * SECOND <= ttl <= TTL_MAX_S * SECOND:
            raise ConsulError(
                f"Invalid Session TTL '{ttl}', must be between [{low:g}s=24h0m0s]"
            )
    return replace(session, behavior=behavior)


def _destroy(
    server: Context, args: SessionRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    if not args.session.id:
        raise ConsulError("Must provide ID")
    if uuid_problem(args.session.id, strict=True):
        return Reply(True)  # No session has such an ID.
    if not authz.allows_all:
        session = server.state.get_session(args.session.id)
        if session is not None and not authz.session_write(session.node):
            raise PermissionDeniedError
    proposed = server.log.propose(commands.encode_session(args))
    return then_shielded(proposed, lambda _: Reply(True), refusal=_APPLY_ERROR_PREFIX)


def renew(server: Server, args: SessionSpecificRequest, authz: Authorizer) -> Reply:
    """``Session.Renew``: restart a session's TTL and return the session in a list.

    The list is empty if the session is unknown or has expired. It is also empty if
    the session's node has been kept for too long, and the TTL then continues to run.
    """
    sessions: list[Session] = server.state.session_get(args.session_id).value
    for session in sessions:
        if not authz.session_write(session.node):
            raise PermissionDeniedError
        if server.session_timers.is_expiring(session.id):
            return Reply([])
        if server.cluster.kept_nodes.is_overdue(session.node):
            return Reply([])
        server.session_timers.arm(session)
    return Reply(sessions)


HANDLERS = {
    "Session.Apply": apply,
    "Session.Get": get,
    "Session.List": list_sessions,
    "Session.NodeSessions": node_sessions,
    "Session.Renew": renew,
}
