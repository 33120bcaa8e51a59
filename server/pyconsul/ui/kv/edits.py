"""Changes of keys: by check-and-set, in transactions, and the way back.

More keys than a transaction takes are written in several. If one of them fails, those
before it are taken back; what could not be taken back is said.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from pyconsul.http.routes.txn import MAX_OPERATIONS
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import TxnKVOp, TxnOp, TxnRequest, TxnResponse
from pyconsul.types.records import DirEntry
from pyconsul.ui.page import DeniedError, PageRequest

_HEAD = 100
"""Bytes of an operation beside its key and value, generously."""


@dataclass(frozen=True, slots=True)
class Edit:
    """A key as it was read, and as it shall be; None: there is none."""

    key: str
    before: DirEntry | None
    after: DirEntry | None

    def operation(self) -> TxnOp:
        """Return what does it unless somebody else wrote the key meanwhile."""
        index = self.before.modify_index if self.before else 0
        if self.after is None:
            gone = DirEntry(key=self.key, modify_index=index)
            return TxnOp(kv=TxnKVOp(verb="delete-cas", dir_ent=gone))
        entry = DirEntry(
            key=self.key,
            value=self.after.value,
            flags=self.after.flags,
            modify_index=index,
        )
        return TxnOp(kv=TxnKVOp(verb="cas", dir_ent=entry))


class StaleError(ConsulError):
    """Somebody else wrote these keys meanwhile; nothing was changed."""

    def __init__(self, keys: Sequence[str]) -> None:
        names = ", ".join(keys[:3]) + (" and others" if len(keys) > 3 else "")
        super().__init__(f"Somebody else has written {names}. Nothing was changed")
        self.keys = keys


class RefusedError(DeniedError):
    """The visitor's token may not write these keys; nothing was changed."""

    def __str__(self) -> str:
        return f"Your token lacks this rule: {self.rule}"


def rule(key: str, policy: str = "write") -> str:
    """Return the rule that a token needs for a key, or for a folder."""
    kind = "key_prefix" if not key or key.endswith("/") else "key"
    name = key.replace("\\", "\\\\").replace('"', '\\"')
    return f'{kind} "{name}" {{ policy = "{policy}" }}'


def steps(edits: Sequence[Edit], most_bytes: int) -> Iterator[Sequence[Edit]]:
    """Yield the edits of one transaction after the other."""
    start = size = 0
    for at, edit in enumerate(edits):
        own = _HEAD + len(edit.key) + (len(edit.after.value) if edit.after else 0)
        if at > start and (at - start >= MAX_OPERATIONS or size + own > most_bytes):
            yield edits[start:at]
            start, size = at, 0
        size += own
    if start < len(edits):
        yield edits[start:]


async def carry_out(visit: PageRequest, edits: Sequence[Edit]) -> Sequence[Edit]:
    """Make all edits or none; return those that take them back.

    Raises ``StaleError`` where somebody else was first, and an error that says how far
    it came where neither went on nor back.
    """
    back: list[Edit] = []
    for some in steps(edits, visit.options.txn_max_req_len):
        try:
            back[:0] = await _step(visit, some)
        except ConsulError as error:
            if back:
                await _take_back(visit, back, len(edits), error)
            raise
    return back


async def _take_back(
    visit: PageRequest, back: Sequence[Edit], total: int, why: ConsulError
) -> None:
    left = len(back)
    try:
        for some in steps(back, visit.options.txn_max_req_len):
            await _step(visit, some)
            left -= len(some)
    except ConsulError:
        raise ConsulError(
            f"{left} of {total} changes are made, the others are not, and they could "
            f"not be taken back ({why}). Look at the keys, then do it again"
        ) from why


async def _step(visit: PageRequest, edits: Sequence[Edit]) -> Sequence[Edit]:
    """Make the edits of one transaction; return those that take them back."""
    response: TxnResponse = await visit.write(
        "Txn.Apply", TxnRequest, ops=[edit.operation() for edit in edits]
    )
    if response.errors:
        stale = [edits[one.op_index].key for one in response.errors]
        for one in response.errors:
            if one.what == "Permission denied":
                raise RefusedError(rule(edits[one.op_index].key))
            if "index is stale" not in one.what:
                raise ConsulError(f"{one.what}. Nothing was changed")
        raise StaleError(stale)
    stored = {one.kv.key: one.kv for one in response.results if one.kv is not None}
    return [Edit(one.key, stored.get(one.key), one.before) for one in reversed(edits)]


async def delete_tree(
    visit: PageRequest, folder: str, back: Sequence[Edit]
) -> Sequence[Edit]:
    """Delete a folder at once, however large; return ``back``, which writes it again.

    Up to a transaction's size each key is checked. A larger folder goes as a whole,
    with what was written there since it was read, which is just before.
    """
    if len(back) <= MAX_OPERATIONS:
        return await carry_out(visit, [Edit(one.key, one.after, None) for one in back])
    tree = TxnOp(kv=TxnKVOp(verb="delete-tree", dir_ent=DirEntry(key=folder)))
    response: TxnResponse = await visit.write("Txn.Apply", TxnRequest, ops=[tree])
    if response.errors:
        raise RefusedError(rule(folder))
    return back
