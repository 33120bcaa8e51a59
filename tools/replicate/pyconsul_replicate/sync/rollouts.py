"""What ``kv sync`` shares with ``pyconsul rollout``: undo records and results."""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path

from pyconsul_client.api.txn import kv_op
from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.options import Options
from pyconsul_client.records import KVPair
from pyconsul_client.rollout.revert import Recorded, Restore
from pyconsul_client.rollout.stamps import KeySource
from pyconsul_client.rollout.waiting import Outcome
from pyconsul_support.formats.durations import parse_seconds
from pyconsul_support.system.terminal import printable

from ..batches import Operation, batches, too_large
from ..plan import Delete, Write
from . import undo

_CONFLICT = "another client has changed the key"


def report(outcome: Outcome) -> int:
    """Print the outcome of a wait, and return the exit status."""
    for text in outcome.message.split("\n"):
        print(printable(text), file=sys.stderr if outcome.result else sys.stdout)
    return outcome.result.value


def undone_states(options: Options, file: Path | None) -> Recorded:
    """Return a function that yields a source's keys before each recorded run."""
    named = [undo.read(file)] if file else []

    def states(source: KeySource, current: list[KVPair]) -> Iterator[list[KVPair]]:
        for record in named or _default_records(options, source, current):
            pairs = {pair.key: pair for pair in current}
            for key, change in record.changes.items():
                if change.before is None:
                    pairs.pop(key, None)
                elif source.covers(key):
                    pairs[key] = KVPair(
                        key=key,
                        value=b64decode(change.before),
                        flags=change.flags,
                        ttl=change.ttl,
                        modify_index=change.index,
                    )
            yield [*pairs.values()]

    return states


def _default_records(
    options: Options, source: KeySource, current: list[KVPair]
) -> Iterator[undo.Record]:
    """Yield the record of each synced prefix that can have keys of the source."""
    prefixes = {""}
    for name in {f"{source.path}/", *(p.key[: p.key.rfind("/") + 1] for p in current)}:
        prefixes.update(name[: at + 1] for at, mark in enumerate(name) if mark == "/")
    for prefix in sorted(prefixes):
        if (path := undo.default_path(options, prefix)).exists():
            yield undo.load(path, prefix)


class IncompleteRevertError(ClientError):
    """A revert has failed; the message says how many keys it has written."""

    def __init__(self, error: ClientError, done: int, total: int) -> None:
        # Without a response, the last transaction might have been applied.
        is_known = isinstance(error, _RejectedError) or (
            isinstance(error, ApiError) and error.status < 500
        )
        count = f"{done} of {total}" if is_known else f"at least {done} of {total}"
        super().__init__(f"Error: {error}; {count} keys were reverted")
        self.is_unchanged = is_known and not done


class _RejectedError(ClientError):
    """The servers have applied no part of a write."""


def transactions(restores: Sequence[Restore]) -> Iterator[list[Restore]]:
    """Split a revert into as few atomic writes as possible."""
    for _, group in groupby(restores, lambda each: each.datacenter):
        by_key = {restore.key: restore for restore in group}
        operations = [*map(_operation, by_key.values())]
        yield from ([by_key[write.key]] for write in filter(too_large, operations))
        for batch in batches(each for each in operations if not too_large(each)):
            yield [by_key[each.key] for each in batch]


async def apply_revert(client: Client, writes: Sequence[list[Restore]]) -> None:
    """Make the ``transactions`` with check-and-set; raise IncompleteRevertError."""
    done = 0
    for batch in writes:
        try:
            if too_large(_operation(batch[0])):
                await _put(client, batch[0])
            else:
                await _commit(client, batch)
        except ClientError as error:
            raise IncompleteRevertError(error, done, sum(map(len, writes))) from error
        done += len(batch)


def _operation(restore: Restore) -> Operation:
    if (pair := restore.released) is None:
        return Delete(restore.key, restore.index)
    return Write(restore.key, b64encode(pair.raw).decode(), pair.flags, restore.index)


async def _put(client: Client, restore: Restore) -> None:
    pair = restore.released
    assert pair is not None
    if not await client.kv.put(
        pair.key,
        pair.raw,
        flags=pair.flags,
        cas=restore.index,
        ttl=parse_seconds(pair.ttl) if pair.ttl else None,
        dc=restore.datacenter,
    ):
        raise _RejectedError(f'{_CONFLICT} "{pair.key}"')


async def _commit(client: Client, batch: list[Restore]) -> None:
    operations: list[dict[str, object]] = []
    for restore in batch:
        key, index = restore.key, restore.index
        if (pair := restore.released) is None:
            operations.append(kv_op("delete-cas", key, Index=index))
        else:
            ttl = {"TTL": pair.ttl} if pair.ttl else {}
            operations.append(
                kv_op("cas", key, pair.raw, Index=index, Flags=pair.flags, **ttl)
            )
    for error in (await client.txn.apply(operations, batch[0].datacenter)).errors or ():
        key = batch[error.op_index].key
        is_stale = "index is stale" in error.what
        raise _RejectedError(
            f'{_CONFLICT} "{key}"' if is_stale else f"{key}: {error.what}"
        )
