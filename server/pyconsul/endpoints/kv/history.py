"""The endpoints that select prefixes, and read, purge and roll back KV history."""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from collections.abc import Coroutine, Iterator
from typing import Any, Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.kv.timelines import HistoryView
from pyconsul.endpoints.kv.writes import stamp_of, stamped
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.lengths import check_key
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import SlicedWork, await_sliced, for_each, value_or_lazy
from pyconsul.state import commands
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
    InternalKeyError,
    PermissionDeniedError,
)
from pyconsul.types.kv.history import (
    DELETE,
    INCOMPLETE,
    NOT_ENABLED,
    NOT_ROLLED_BACK,
    SET,
    Difference,
    DiffQuery,
    HistoryCommand,
    HistoryQuery,
    HistoryUsage,
    Point,
    PurgeRequest,
    PurgeResult,
    Retention,
    RetentionRequest,
    RollbackRequest,
    RollbackResult,
)
from pyconsul.types.messages import (
    DCSpecificRequest,
    Reply,
    TxnKVOp,
    TxnOp,
    TxnRequest,
    TxnResponse,
)
from pyconsul.types.records import DirEntry, Stamp
from pyconsul_support.limits import Limit

PAGE_ITEMS = Limit(1000, "kv_history_page_items")
"""The `limit` of a page of KV history; a larger one gets status 400."""
DEFAULTS = Retention(max_versions=20, max_age=720 * HOUR, max_bytes=256 << 20)
_VERSIONS_MAX, _AGE_MAX, _BYTES_MAX = 1000, 87_600 * HOUR, 256 << 20
_BATCH_KEYS, _BATCH_BYTES = 250, 256 << 10
_CALL_S = 20.0
"""A rollback returns after this time, so that the RPC does not time out."""
_TRIM_S = 1.0
_log = logging.getLogger("server")


class HistoryTasks:
    """The leader routine that enforces the bounds, and the calls that write."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._trimming, self._calls = Tasks(), Tasks()

    def start(self) -> None:
        """Start or restart trimming, if a prefix has a history."""
        self.stop()
        if self._server.state.kv_history.prefixes:
            self._trimming.start(self._trim())

    def stop(self) -> None:
        """Stop trimming. Running calls fail at their next proposal."""
        self._trimming.cancel()

    def run(self, call: Coroutine[Any, Any, object]) -> Future[Reply]:
        """Run a call to its end, even if the client disconnects."""
        return then_shielded(self._calls.start(call), Reply)

    async def _trim(self) -> None:
        server = self._server
        while (history := server.state.kv_history).prefixes:
            now = server.clock.now_ns()
            if history.undated or any(h.excess(now) for h in history.prefixes.values()):
                try:
                    await _propose(server, "trim")
                    continue
                except ConsulError as error:
                    _log.warning('failed to trim the KV history: error="%s"', error)
            await asyncio.sleep(_TRIM_S)


class HistoryContext(Context, Protocol):
    """A server context with the tasks of KV history."""

    kv_history: HistoryTasks


async def _propose(server: Context, op: str, **fields: Any) -> int:
    command = HistoryCommand(op=op, stamp=Stamp(time=server.clock.now_ns()), **fields)
    proposal = server.log.propose(commands.encode_kv_history(command))
    result = await asyncio.shield(proposal)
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
    histories = server.state.kv_history
    history = histories.covering(to_byte_key(key))
    if history is not None:
        return HistoryView(server.state, history, key, recurse, authz.key_read)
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


def _readable_view(
    server: Context, args: HistoryQuery, authz: Authorizer
) -> HistoryView:
    _check_key(args.key, args.recurse)
    if not args.recurse:
        is_allowed = authz.key_read(args.key)
    else:
        is_allowed = not server.options.acl.key_list_policy or authz.key_list(args.key)
    if not is_allowed:
        raise PermissionDeniedError
    if args.limit < 1 or PAGE_ITEMS.is_below(args.limit):
        raise BadRequestError(f"Invalid limit: it must be from 1 to {PAGE_ITEMS}")
    return _view(server, authz, args.key, args.recurse)


def changes(server: Context, args: HistoryQuery, authz: Authorizer) -> Read:
    """``KVS.History``: return a page of a key's or prefix's changes, newest first."""
    view = _readable_view(server, args, authz)
    index, _, key = (args.after or "9" * 20).partition(":")
    if not (index.isascii() and index.isdecimal() and len(index) <= 20):
        raise BadRequestError("Invalid after: use the cursor of the previous page")
    page = view.changes((-int(index), to_byte_key(key)), args.limit)
    return server.state.kv_history_read(value_or_lazy(page), args.key)


def diff(server: Context, args: DiffQuery, authz: Authorizer) -> Read:
    """``KVS.Diff``: return a page of the keys that differ between two points."""
    view = _readable_view(server, args, authz)
    _check_point(server, view, args.old)
    _check_point(server, view, args.new)
    new = None if args.old_only else args.new
    page = view.differences(args.old, new, args.after, args.limit)
    return server.state.kv_history_read(value_or_lazy(page), args.key)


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
        _view(server, authz, args.key, False)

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
    return server.kv_history.run(_roll_back(server, args, view))


def _plan(
    view: HistoryView, at: Point
) -> SlicedWork[tuple[list[Difference], list[str]]]:
    """Return the keys to change, and those whose earlier value is unknown."""
    plan, unknown = list[Difference](), list[str]()

    def add(difference: Difference | None) -> None:
        if difference is not None and difference.unknown:
            unknown.append(difference.key)
        elif difference is not None:
            plan.append(difference)

    yield from for_each(view.each_difference(at, Point()), add)
    return plan, unknown


async def _roll_back(
    server: Context, args: RollbackRequest, view: HistoryView
) -> RollbackResult:
    plan, unknown = await await_sliced(_plan(view, args.at))
    if unknown and not args.skip_unknown:
        others = f" and {len(unknown) - 1} more keys" if len(unknown) > 1 else ""
        raise BadRequestError(
            f'The history no longer has the value of "{unknown[0]}"{others} at that '
            f"point, so {NOT_ROLLED_BACK}. Choose a later point, or use skip-unknown"
        )
    total, written, deleted = len(plan), 0, 0
    until = server.now() + _CALL_S
    while plan and server.now() < until:
        ops = [*_next_batch(server, plan, stamp_of(server, args.token))]
        try:
            command = commands.encode_txn(TxnRequest(ops=[TxnOp(kv=op) for op in ops]))
            result = await server.log.propose(command)
            if not isinstance(result, TxnResponse) or result.errors:
                raise ConsulError(f"unexpected transaction result: {result!r}")
        except ConsulError as error:
            raise ConsulError(
                f"{INCOMPLETE}: at least {written + deleted} of {total} keys were "
                f"changed; repeat it to change the rest: {error}"
            ) from None
        count = sum(op.verb == SET for op in ops)
        written, deleted = written + count, deleted + len(ops) - count
    return RollbackResult(
        written=written, deleted=deleted, skipped=len(unknown), remaining=len(plan)
    )


def _next_batch(
    server: Context, plan: list[Difference], stamp: Stamp | None
) -> Iterator[TxnKVOp]:
    """Remove the keys of one transaction from ``plan``, and yield their operations."""
    size = 0
    for _ in range(min(len(plan), _BATCH_KEYS)):
        difference = plan.pop()
        key, old, current = difference.key, difference.old, difference.new
        if old is None:
            yield TxnKVOp(verb=DELETE, dir_ent=DirEntry(key=key, stamp=stamp))
        else:
            entry = DirEntry(
                key=key,
                value=old.value,
                flags=old.flags,
                ttl=old.ttl,
                lock_index=current.lock_index if current else 0,
            )
            yield TxnKVOp(verb=SET, dir_ent=stamped(server, entry, stamp))
        size += len(key) + (len(old.value) if old else 0)
        if size > _BATCH_BYTES:
            return


HANDLERS = {
    "KVS.Diff": diff,
    "KVS.History": changes,
    "KVS.HistoryConfigure": configure,
    "KVS.HistoryPrefixes": prefixes,
    "KVS.HistoryPurge": purge,
    "KVS.Rollback": rollback,
}
