"""Split KV writes and deletes into transactions, and encode the transactions.

A transaction has at most 64 operations and half a megabyte. Replicated keys are written
and deleted conditionally (``cas``, ``delete-cas``). A destination key is therefore not
overwritten if it was changed or locked after it was read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from pyconsul_replicate.errors import decode_reply

from .plan import Delete, Write

MAX_OPERATIONS = 64
MAX_BODY = 500_000
"""Maximum transaction size in bytes; the server's default limit is 524,288."""
OVERHEAD = 120
"""Bytes per operation in addition to its key and value."""
Operation = Write | Delete


class UnconditionalWrite(msgspec.Struct, frozen=True):
    """A KV write without check-and-set.

    Two-way replication uses it to back up the value that loses a conflict.
    """

    key: str
    value: str
    """The value, base64-encoded."""
    flags: int = 0


class Fence(msgspec.Struct, frozen=True):
    """The key and session of the leader lock, used as a fencing token.

    A transaction that includes it commits only if the session still holds the lock.
    """

    key: str
    session: str


class _Kv(msgspec.Struct, rename="pascal", omit_defaults=True, gc=False):
    verb: str
    key: str
    value: str = ""
    flags: int = 0
    index: int | None = None
    session: str = ""
    ttl: str = msgspec.field(default="", name="TTL")


class _Op(msgspec.Struct, gc=False):
    KV: _Kv


class _Result(msgspec.Struct, rename="pascal", gc=False):
    key: str
    modify_index: int


class _ResultOp(msgspec.Struct, gc=False):
    KV: _Result | None = None


class _Error(msgspec.Struct, rename="pascal", gc=False):
    op_index: int
    what: str = ""


class _Reply(msgspec.Struct, rename="pascal", gc=False):
    results: list[_ResultOp] | None = None
    errors: list[_Error] | None = None


_ENCODER = msgspec.json.Encoder()
_DECODER = msgspec.json.Decoder(_Reply)


def size_of(operation: Operation | UnconditionalWrite) -> int:
    """Return an estimated upper bound of an operation's encoded size in bytes."""
    value = "" if isinstance(operation, Delete) else operation.value
    key = operation.key
    # JSON may need six bytes for a character of the key.
    ttl = len(operation.ttl) if isinstance(operation, Write) else 0
    return OVERHEAD + len(value) + ttl + (len(key) if key.isascii() else 6 * len(key))


def too_large(operation: Operation) -> bool:
    """Return whether an operation is too big for a transaction and needs a PUT."""
    return size_of(operation) > MAX_BODY


def batches(
    operations: Iterable[Operation], most: int = MAX_OPERATIONS
) -> Iterator[list[Operation]]:
    """Split KV operations into batches that each fit into one Consul transaction.

    A batch has at most ``most`` operations. The caller must first remove any operation
    that exceeds the size limit of a transaction by itself (see ``too_large``).
    """
    batch: list[Operation] = []
    size = 0
    for operation in operations:
        more = size_of(operation)
        if batch and (len(batch) == most or size + more > MAX_BODY):
            yield batch
            batch, size = [], 0
        batch.append(operation)
        size += more
    if batch:
        yield batch


def fits(batch: Sequence[Operation], mark: Write, most: int = MAX_OPERATIONS) -> bool:
    """Return whether one more KV write fits into the transaction ``batch``.

    That write, ``mark``, updates the key that records the replication progress. A
    transaction must stay within the size limit and have at most ``most`` operations.
    """
    size = sum(size_of(operation) for operation in batch) + size_of(mark)
    return len(batch) < most and size <= MAX_BODY


def encode(
    batch: Sequence[Operation | UnconditionalWrite], fence: Fence | None = None
) -> bytes:
    """Return the body of ``PUT /v1/txn`` for a batch of KV operations.

    With ``fence``, a last operation checks that this replicator holds the leader lock.
    """
    ops = [_Op(_kv(operation)) for operation in batch]
    if fence is not None:
        ops.append(_Op(_Kv("check-session", fence.key, session=fence.session)))
    return _ENCODER.encode(ops)


def indexes(body: bytes) -> dict[str, int]:
    """Return the new index of each key that a transaction wrote."""
    results = decode_reply(_DECODER, body, "/v1/txn").results or []
    return {op.KV.key: op.KV.modify_index for op in results if op.KV is not None}


def conflicts(body: bytes) -> dict[int, str]:
    """Return the errors of a transaction's failed operations, by operation index."""
    return {
        error.op_index: error.what
        for error in decode_reply(_DECODER, body, "/v1/txn").errors or []
    }


def _kv(operation: Operation | UnconditionalWrite) -> _Kv:
    if isinstance(operation, UnconditionalWrite):
        return _Kv("set", operation.key, operation.value, operation.flags)
    if isinstance(operation, Delete):
        return _Kv("delete-cas", operation.key, index=operation.index)
    return _Kv(
        "cas",
        operation.key,
        operation.value,
        operation.flags,
        operation.index,
        ttl=operation.ttl,
    )
