"""Write the transactions that give keys their earlier values."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.kv.timelines import HistoryView
from pyconsul.endpoints.kv.writes import stamp_of, stamped
from pyconsul.lib.timeslice import SlicedWork, await_sliced, for_each
from pyconsul.state import commands
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.kv.history import (
    DELETE,
    INCOMPLETE,
    NOT_ROLLED_BACK,
    SET,
    Difference,
    Point,
    RollbackRequest,
    RollbackResult,
)
from pyconsul.types.messages import TxnKVOp, TxnOp, TxnRequest, TxnResponse
from pyconsul.types.records import DirEntry

_BATCH_KEYS, _BATCH_BYTES = 250, 256 << 10
_CALL_S = 20.0
"""A rollback returns after this time, so that the RPC does not time out."""
_CONFLICTS_MAX = 50
_LOCKED_KEYS_NAMED = 10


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


async def roll_back(
    server: Context, args: RollbackRequest, view: HistoryView
) -> RollbackResult:
    """Roll back the keys of a view, for at most ``_CALL_S`` seconds."""
    plan, unknown = await await_sliced(_plan(view, args.at))
    if unknown and not args.skip_unknown:
        others = f" and {len(unknown) - 1} more keys" if len(unknown) > 1 else ""
        raise BadRequestError(
            f'The history no longer has the value of "{unknown[0]}"{others} at that '
            f"point, so {NOT_ROLLED_BACK}. Choose a later point, or use skip-unknown"
        )
    total, written, deleted, locked = len(plan), 0, 0, list[str]()
    until = server.now() + _CALL_S
    while plan and server.now() < until:
        batch = [*_next_batch(plan)]
        try:
            writes = await _write(server, args, batch)
        except ConsulError as error:
            raise ConsulError(
                f"{INCOMPLETE}: at least {written + deleted} of {total} keys were "
                f"changed; repeat it to change the rest: {error}"
            ) from None
        verbs, changed = [op.verb for op in writes], {op.dir_ent.key for op in writes}
        written, deleted = written + verbs.count(SET), deleted + verbs.count(DELETE)
        locked += (each.key for each in batch if each.key not in changed)
    return RollbackResult(
        written=written,
        deleted=deleted,
        skipped=len(unknown),
        locked=len(locked),
        locked_keys=sorted(locked)[:_LOCKED_KEYS_NAMED],
        remaining=len(plan),
    )


def _next_batch(plan: list[Difference]) -> Iterator[Difference]:
    """Remove the keys of one transaction from ``plan``, and yield them."""
    size = 0
    for _ in range(min(len(plan), _BATCH_KEYS)):
        difference = plan.pop()
        yield difference
        size += len(difference.key) + len(
            difference.old.value if difference.old else ""
        )
        if size > _BATCH_BYTES:
            return


async def _write(
    server: Context, args: RollbackRequest, batch: list[Difference]
) -> list[TxnKVOp]:
    """Commit a batch without its locked keys, and return the writes."""
    for _ in range(_CONFLICTS_MAX):
        checks, writes = _operations(server, args, batch)
        if not writes:
            return []
        request = TxnRequest(ops=[TxnOp(kv=op) for op in checks + writes])
        result = await server.log.propose(commands.encode_txn(request))
        if not isinstance(result, TxnResponse):
            raise ConsulError(f"unexpected transaction result: {result!r}")
        if not result.errors:
            return writes
    raise ConsulError("other clients keep locking, creating or deleting these keys")


def _operations(
    server: Context, args: RollbackRequest, batch: list[Difference]
) -> tuple[list[TxnKVOp], list[TxnKVOp]]:
    """Return the checks that fail if a session locks a key first, and the writes."""
    checks, writes = list[TxnKVOp](), list[TxnKVOp]()
    stamp = stamp_of(server, args.token)
    for difference in batch:
        key, old = difference.key, difference.old
        row = server.state.get_key(key)
        if not args.force:
            if replace(difference, new=row and row.record).is_locked:
                continue
            verb = "check-not-exists" if row is None else "check-session"
            checks.append(TxnKVOp(verb=verb, dir_ent=DirEntry(key=key)))
        if old is None:
            writes.append(TxnKVOp(verb=DELETE, dir_ent=DirEntry(key=key, stamp=stamp)))
            continue
        entry = DirEntry(
            key=key,
            value=old.value,
            flags=old.flags,
            ttl=old.ttl,
            lock_index=0 if row is None else row.record.lock_index,
        )
        writes.append(TxnKVOp(verb=SET, dir_ent=stamped(server, entry, stamp)))
    return checks, writes
