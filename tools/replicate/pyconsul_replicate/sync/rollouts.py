"""What ``kv sync`` shares with ``pyconsul rollout``: undo records and results."""

from __future__ import annotations

import sys
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path

from pyconsul_client.advice import CLI_SETTINGS
from pyconsul_client.errors import ApiError, ClientError
from pyconsul_client.options import Options
from pyconsul_client.records import KVPair
from pyconsul_support.system import file_types
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.rollout.shared.revert import Recorded, Restore
from pyconsul_toolkit.rollout.shared.stamps import KeySource
from pyconsul_toolkit.rollout.shared.waiting import Outcome

from ..agent_client import Agent
from ..batches import Operation, batches, too_large
from ..plan import Delete, Write
from ..store import Store
from . import undo

Transaction = tuple[str, list[Operation]]
"""A datacenter, and the operations of one atomic write."""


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
        if file_types.exists(path := undo.default_path(options, prefix)):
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


def transactions(restores: Sequence[Restore]) -> Iterator[Transaction]:
    """Split a revert into as few atomic writes as possible."""
    for datacenter, group in groupby(restores, lambda each: each.datacenter):
        operations = [*map(_operation, group)]
        yield from ((datacenter, [write]) for write in filter(too_large, operations))
        for batch in batches(each for each in operations if not too_large(each)):
            yield datacenter, batch


async def apply_revert(options: Options, writes: Sequence[Transaction]) -> None:
    """Make the ``transactions`` with check-and-set; raise IncompleteRevertError."""
    done, total = 0, sum(len(batch) for _, batch in writes)
    for datacenter, batch in writes:
        agent = Agent(options, datacenter or options.datacenter, settings=CLI_SETTINGS)
        try:
            await _commit(Store(agent), batch)
        except ClientError as error:
            raise IncompleteRevertError(error, done, total) from error
        finally:
            await agent.aclose()
        done += len(batch)


def _operation(restore: Restore) -> Operation:
    if (pair := restore.released) is None:
        return Delete(restore.key, restore.index)
    value = b64encode(pair.raw).decode()
    return Write(restore.key, value, pair.flags, restore.index, pair.ttl)


async def _commit(store: Store, batch: list[Operation]) -> None:
    if isinstance(first := batch[0], Write) and too_large(first):
        failed = {} if await store.write_large(first) else {0: "index is stale"}
    else:
        _, failed = await store.commit(batch)
    for at, reason in failed.items():
        key = batch[at].key
        if "index is stale" in reason:
            raise _RejectedError(f'another client has changed the key "{key}"')
        raise _RejectedError(f"{key}: {reason}")
