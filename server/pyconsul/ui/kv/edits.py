"""Apply the UI's KV edits in check-and-set transactions, and roll them back on failure.

Edits that do not fit in one transaction are split into several transactions. If a
transaction fails, the earlier transactions are rolled back. If the rollback also fails,
the error reports how many edits remain applied.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from pyconsul.acl.denials import is_missing_permission
from pyconsul.http.routes.txn import MAX_OPERATIONS
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import TxnKVOp, TxnOp, TxnResponse
from pyconsul.types.records import DirEntry
from pyconsul.ui.page import DeniedError, PageRequest

_OP_OVERHEAD = 100
"""Upper estimate of an operation's size in bytes, excluding its key and value."""


@dataclass(frozen=True, slots=True)
class Edit:
    """A change to one KV key, given as its entry ``before`` and ``after`` the change.

    ``before`` is ``None`` for a new key, and ``after`` is ``None`` for a deletion.
    """

    key: str
    before: DirEntry | None
    after: DirEntry | None

    def operation(self) -> TxnOp:
        """Return the check-and-set transaction operation that applies this edit."""
        index = self.before.modify_index if self.before else 0
        if self.after is None:
            gone = DirEntry(key=self.key, modify_index=index)
            return TxnOp(kv=TxnKVOp(verb="delete-cas", dir_ent=gone))
        entry = DirEntry(
            key=self.key,
            value=self.after.value,
            flags=self.after.flags,
            ttl=self.after.ttl,
            modify_index=index,
        )
        return TxnOp(kv=TxnKVOp(verb="cas", dir_ent=entry))


class StaleError(ConsulError):
    """A KV write failed because another client changed the keys after the read.

    Nothing was written.
    """

    def __init__(self, keys: Sequence[str]) -> None:
        names = ", ".join(keys[:3]) + (" and others" if len(keys) > 3 else "")
        super().__init__(f"Another client changed {names}. Nothing was saved")
        self.keys = keys


class WriteDeniedError(DeniedError):
    """The user's token lacks permission to write the keys; nothing was written."""

    def __str__(self) -> str:
        return f"Your token needs this rule: {self.rule}"


def rule(key: str, policy: str = "write") -> str:
    """Return the text of the ACL rule that grants access to a key or prefix.

    ``policy`` is the access level, such as ``read`` or ``write``.
    """
    kind = "key_prefix" if not key or key.endswith("/") else "key"
    name = key.replace("\\", "\\\\").replace('"', '\\"')
    return f'{kind} "{name}" {{ policy = "{policy}" }}'


def split_into_transactions(
    edits: Sequence[Edit], most_bytes: int
) -> Iterator[Sequence[Edit]]:
    """Split edits into batches that each fit in one transaction."""
    start = size = 0
    for at, edit in enumerate(edits):
        own = (
            _OP_OVERHEAD + len(edit.key) + (len(edit.after.value) if edit.after else 0)
        )
        if at > start and (at - start >= MAX_OPERATIONS or size + own > most_bytes):
            yield edits[start:at]
            start, size = at, 0
        size += own
    if start < len(edits):
        yield edits[start:]


async def apply_edits(visit: PageRequest, edits: Sequence[Edit]) -> Sequence[Edit]:
    """Apply KV edits, all or none, and return the edits that would undo them.

    Raise ``StaleError`` if another client has changed one of the keys since it was
    read. If rolling back a partly applied set of edits fails, raise a ``ConsulError``
    that reports how many edits remain applied.
    """
    back: list[Edit] = []
    for batch in split_into_transactions(edits, visit.options.txn_max_req_len):
        try:
            back[:0] = await apply_transaction(visit, batch)
        except ConsulError as error:
            if back:
                await _roll_back(visit, back, len(edits), error)
            raise
    return back


async def _roll_back(
    visit: PageRequest, back: Sequence[Edit], total: int, why: ConsulError
) -> None:
    left = len(back)
    try:
        for batch in split_into_transactions(back, visit.options.txn_max_req_len):
            await apply_transaction(visit, batch)
            left -= len(batch)
    except ConsulError:
        raise ConsulError(
            f"Only {left} of {total} changes were applied, and they could not be "
            f"rolled back ({why}). Check the keys, then try again"
        ) from why


async def apply_transaction(
    visit: PageRequest, edits: Sequence[Edit]
) -> Sequence[Edit]:
    """Apply edits in one transaction and return the edits that undo them."""
    response: TxnResponse = await visit.write(
        "Txn.Apply", ops=[edit.operation() for edit in edits]
    )
    if response.errors:
        stale = [edits[txn_error.op_index].key for txn_error in response.errors]
        for failure in response.errors:
            if is_missing_permission(failure.what):
                raise WriteDeniedError(rule(edits[failure.op_index].key))
            if "index is stale" not in failure.what:
                raise ConsulError(f"{failure.what}. Nothing was changed")
        raise StaleError(stale)
    stored = {
        result.kv.key: result.kv for result in response.results if result.kv is not None
    }
    return [
        Edit(edit.key, stored.get(edit.key), edit.before) for edit in reversed(edits)
    ]


async def delete_tree(
    visit: PageRequest, folder: str, back: Sequence[Edit]
) -> Sequence[Edit]:
    """Delete all KV keys under the prefix ``folder`` atomically.

    ``back`` lists the existing keys, each as an ``Edit`` that would recreate the key.
    Return the edits that undo the deletion.

    If the keys fit in one transaction, each is deleted with check-and-set. A larger
    prefix is deleted with the ``delete-tree`` operation, which also deletes any keys
    that were written after the caller read the prefix.
    """
    if len(back) <= MAX_OPERATIONS:
        return await apply_edits(
            visit, [Edit(edit.key, edit.after, None) for edit in back]
        )
    tree = TxnOp(kv=TxnKVOp(verb="delete-tree", dir_ent=DirEntry(key=folder)))
    response: TxnResponse = await visit.write("Txn.Apply", ops=[tree])
    if response.errors:
        raise WriteDeniedError(rule(folder))
    return back
