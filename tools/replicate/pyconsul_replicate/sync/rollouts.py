"""What ``kv sync`` shares with ``pyconsul rollout``: undo records and results."""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path

from pyconsul_client.api.txn import kv_op
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.options import Options
from pyconsul_client.records import KVPair
from pyconsul_support.formats.durations import parse_seconds
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.rollout.revert import Recorded, Restore
from pyconsul_toolkit.rollout.stamps import KeySource
from pyconsul_toolkit.rollout.waiting import Outcome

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


async def apply_revert(client: Client, restores: Sequence[Restore]) -> None:
    """Write the keys with check-and-set, in as few transactions as possible."""
    done = 0
    try:
        for datacenter, group in groupby(restores, lambda each: each.datacenter):
            by_key = {restore.key: restore for restore in group}
            operations = [*map(_operation, by_key.values())]
            for write in filter(too_large, operations):
                await _put(client, by_key[write.key])
                done += 1
            for batch in batches(each for each in operations if not too_large(each)):
                await _commit(client, [by_key[each.key] for each in batch], datacenter)
                done += len(batch)
    except ClientError as error:
        raise ClientError(
            f"Error: {error}; {done} of {len(restores)} keys were reverted"
        ) from error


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
        raise ClientError(f'{_CONFLICT} "{pair.key}"')


async def _commit(client: Client, batch: list[Restore], datacenter: str) -> None:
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
    for error in (await client.txn.apply(operations, datacenter)).errors or ():
        key = batch[error.op_index].key
        is_stale = "index is stale" in error.what
        raise ClientError(
            f'{_CONFLICT} "{key}"' if is_stale else f"{key}: {error.what}"
        )
