"""The endpoints that select prefixes, and read, purge and roll back KV history."""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections.abc import Coroutine
from typing import Any, Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.kv.changes import ChangeReader
from pyconsul.endpoints.kv.rollback import roll_back
from pyconsul.endpoints.kv.timelines import HistoryView
from pyconsul.endpoints.kv.writes import new_stamp
from pyconsul.lib.futures import shield, then_shielded
from pyconsul.lib.lengths import check_key
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.lib.timeslice import value_or_lazy
from pyconsul.state import commands
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.state.tables.kv_dates import Dating
from pyconsul.state.tables.kv_versions import PrefixHistory
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    InternalKeyError,
    PermissionDeniedError,
)
from pyconsul.types.kv.history import (
    NOT_ENABLED,
    DiffQuery,
    HistoryCommand,
    HistoryQuery,
    HistoryUsage,
    Point,
    PointQuery,
    PurgeRequest,
    PurgeResult,
    Retention,
    RetentionRequest,
    RollbackRequest,
)
from pyconsul.types.messages import (
    DCSpecificRequest,
    Reply,
)
from pyconsul_support.limits import Limit

PAGE_ITEMS = Limit(1000, "kv_history_page_items")
"""The `limit` of a page of KV history; a larger one gets status 400."""
DEFAULTS = Retention(max_versions=20, max_age=720 * HOUR, max_bytes=256 << 20)
_VERSIONS_MAX, _AGE_MAX, _BYTES_MAX = 1000, 87_600 * HOUR, 256 << 20
_TRIM_S = 1.0
_log = logging.getLogger("server")


class HistoryTasks:
    """The leader routine that enforces the bounds, and the calls that write."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._trimming, self._calls = Tasks(), Tasks()
        self._woken = asyncio.Event()

    def start(self) -> None:
        """Start or restart trimming, if a prefix has a history."""
        self.stop()
        if self._server.state.kv_history.prefixes:
            self._trimming.start(self._trim())

    def stop(self) -> None:
        """Stop trimming. Running calls fail at their next proposal."""
        self._trimming.cancel()

    def wake(self) -> None:
        """Give a time to the keys that the end of a session has just deleted."""
        self._woken.set()

    def run(self, call: Coroutine[Any, Any, object]) -> Future[Reply]:
        """Run a call to its end, even if the client disconnects."""
        return then_shielded(self._calls.start(call), Reply)

    async def _trim(self) -> None:
        server = self._server
        trimming = Operation(
            "kv-history-trim", "failed to trim the KV history", log=_log, reveals="key"
        )
        while (history := server.state.kv_history).prefixes:
            if history.needs_trim(server.log.applied_index + 1, new_stamp(server)):
                with trimming.attempt():
                    await _propose(server, "trim")
                    continue
            self._woken.clear()
            await wait_for_event(self._woken, _TRIM_S)


class HistoryContext(Context, Protocol):
    """A server context with the tasks of KV history."""

    kv_history: HistoryTasks


async def _propose(server: Context, op: str, **fields: Any) -> int:
    command = HistoryCommand(op=op, stamp=new_stamp(server), **fields)
    proposal = server.log.propose(commands.encode_kv_history(command))
    result = await shield(proposal)
    if not isinstance(result, int):
        raise ConsulError(f"cannot {op} the KV history: {result}")
    return result


def _check_key(key: str, recurse: bool) -> None:
    if key.startswith(HIDDEN_PREFIX):
        raise InternalKeyError(HIDDEN_PREFIX)
    if not (key or recurse):
        raise BadRequestError("Missing key name")


def _check_write(authz: Authorizer, key: str, recurse: bool) -> None:
    _check_key(key, recurse)
    if not (authz.key_write_prefix(key) if recurse else authz.key_write(key)):
        raise PermissionDeniedError


def _view(server: Context, authz: Authorizer, key: str, recurse: bool) -> HistoryView:
    history, now = _history(server, authz, key, recurse), new_stamp(server)
    # The clock might have jumped since the last command.
    dating, _ = server.state.kv_history.dating_at(server.log.applied_index + 1, now)
    return HistoryView(
        server.state,
        history,
        key,
        recurse,
        authz.key_read,
        dating or Dating(),
        now.time,
    )


def _history(
    server: Context, authz: Authorizer, key: str, recurse: bool
) -> PrefixHistory:
    histories = server.state.kv_history
    if (history := histories.covering(to_byte_key(key))) is not None:
        return history
    advice = "select a prefix with 'pyconsul kv history -enable PREFIX'"
    for history in histories.prefixes.values():
        prefix = history.retention.prefix
        if recurse and prefix.startswith(key) and authz.key_read(prefix):
            advice = f'use a prefix that has a history, such as "{prefix}"'
    raise BadRequestError(f'{NOT_ENABLED} for "{key}"; {advice}')


def _check_point(server: Context, view: HistoryView, point: Point) -> None:
    if min(point.index, point.time) < 0 or (point.index and point.time):
        raise BadRequestError("A point is either a Raft index or a time")
    if point.index > server.log.applied_index:
        raise BadRequestError(
            f"Invalid index: the last Raft index is {server.log.applied_index}"
        )
    view.check_point(point)


# -- selected prefixes


def prefixes(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``KVS.HistoryPrefixes``: return the selected prefixes, with bounds and sizes."""
    if not authz.operator_read():
        raise PermissionDeniedError
    usage = [
        HistoryUsage(
            retention=history.retention, size=history.size, since=history.since
        )
        for _, history in sorted(server.state.kv_history.prefixes.items())
    ]
    return server.state.kv_history_read(usage, "")


def configure(
    server: HistoryContext, args: RetentionRequest, authz: Authorizer
) -> Future[Reply]:
    """``KVS.HistoryConfigure``: select a prefix, change its bounds, or deselect it."""
    given = args.retention
    if not authz.operator_write():
        raise PermissionDeniedError
    _check_write(authz, given.prefix, True)
    check_key(given.prefix)
    known = server.state.kv_history.prefixes.get(to_byte_key(given.prefix))
    if args.disable and known is None:
        raise BadRequestError(f'{NOT_ENABLED} for the prefix "{given.prefix}"')
    current = DEFAULTS if known is None else known.retention
    retention = Retention(
        prefix=given.prefix,
        max_versions=given.max_versions or current.max_versions,
        max_age=given.max_age or current.max_age,
        max_bytes=given.max_bytes or current.max_bytes,
    )
    for is_valid, problem in (
        (0 < retention.max_versions <= _VERSIONS_MAX, "versions: use 1 to 1000"),
        (SECOND <= retention.max_age <= _AGE_MAX, "age: use 1s to 87600h"),
        (0 < retention.max_bytes <= _BYTES_MAX, f"bytes: use 1 to {_BYTES_MAX}"),
    ):
        if not is_valid:
            raise BadRequestError(f"Invalid max-{problem}")
    if conflict := server.state.kv_history.conflict(retention):
        raise BadRequestError(f"Invalid prefix: {conflict}")

    async def write() -> Retention:
        op = "disable" if args.disable else "enable"
        await _propose(server, op, retention=retention)
        if server.log.is_leader:
            server.kv_history.start()
        return retention

    return server.kv_history.run(write())


# -- reads


def _check_read(
    server: Context, args: HistoryQuery | PointQuery, authz: Authorizer
) -> None:
    _check_key(args.key, args.recurse)
    if not args.recurse:
        is_allowed = authz.key_read(args.key)
    else:
        is_allowed = not server.options.acl.key_list_policy or authz.key_list(args.key)
    if not is_allowed:
        raise PermissionDeniedError
    if isinstance(args, HistoryQuery) and (
        args.limit < 1 or PAGE_ITEMS.is_below(args.limit)
    ):
        raise BadRequestError(f"Invalid limit: it must be from 1 to {PAGE_ITEMS}")


def changes(server: Context, args: HistoryQuery, authz: Authorizer) -> Read:
    """``KVS.History``: return a page of a key's or prefix's changes, newest first."""
    _check_read(server, args, authz)
    history = _history(server, authz, args.key, args.recurse)
    index, _, key = (args.after or "9" * 20).partition(":")
    if not (index.isascii() and index.isdecimal() and len(index) <= 20):
        raise BadRequestError("Invalid after: use the cursor of the previous page")
    if int(index) > server.log.applied_index:
        index, key = server.log.applied_index, ""
    reader = ChangeReader(server.state.kv_rows, history, authz, args.key, args.recurse)
    page = reader.page(int(index), key, args.limit)
    return server.state.kv_history_read(value_or_lazy(page), args.key)


def diff(server: Context, args: DiffQuery, authz: Authorizer) -> Read:
    """``KVS.Diff``: return a page of the keys that differ between two points."""
    _check_read(server, args, authz)
    view = _view(server, authz, args.key, args.recurse)
    _check_point(server, view, args.old)
    _check_point(server, view, args.new)
    new = None if args.old_only else args.new
    page = view.differences(args.old, new, args.after, args.limit)
    return server.state.kv_history_read(value_or_lazy(page), args.key)


def point(server: Context, args: PointQuery, authz: Authorizer) -> Read:
    """``KVS.HistoryPoint``: return the Raft index that a time or duration means."""
    _check_read(server, args, authz)
    times = args.time, args.ago, args.client_time
    if not all(0 <= n < 1 << 63 for n in times) or bool(args.time) == bool(args.ago):
        raise BadRequestError("Invalid at: give either a time or a duration")
    view = _view(server, authz, args.key, args.recurse)
    found = value_or_lazy(view.locate(args, server.clock))
    return server.state.kv_history_read(found, args.key)


# -- purge and rollback


def purge(
    server: HistoryContext, args: PurgeRequest, authz: Authorizer
) -> Future[Reply]:
    """``KVS.HistoryPurge``: delete earlier values, and return how many there were."""
    if not authz.operator_write():
        raise PermissionDeniedError
    _check_write(authz, args.key, args.recurse)
    histories, name = server.state.kv_history, to_byte_key(args.key)
    if not (args.recurse and any(p.startswith(name) for p in histories.prefixes)):
        _history(server, authz, args.key, False)

    async def write() -> PurgeResult:
        total = 0
        try:
            while count := await _propose(
                server, "purge", key=args.key, recurse=args.recurse
            ):
                total += count
        except ConsulError as error:
            raise ConsulError(f"the purge is incomplete; repeat it: {error}") from None
        return PurgeResult(purged=total)

    return server.kv_history.run(write())


def rollback(
    server: HistoryContext, args: RollbackRequest, authz: Authorizer
) -> Future[Reply]:
    """``KVS.Rollback``: give a key or all keys of a prefix their earlier values."""
    _check_write(authz, args.key, args.recurse)
    if args.at == Point():
        raise BadRequestError("Missing at: give a Raft index or a time")
    view = _view(server, authz, args.key, args.recurse)
    _check_point(server, view, args.at)
    return server.kv_history.run(roll_back(server, args, view))


HANDLERS = {
    "KVS.Diff": diff,
    "KVS.History": changes,
    "KVS.HistoryConfigure": configure,
    "KVS.HistoryPoint": point,
    "KVS.HistoryPrefixes": prefixes,
    "KVS.HistoryPurge": purge,
    "KVS.Rollback": rollback,
}
