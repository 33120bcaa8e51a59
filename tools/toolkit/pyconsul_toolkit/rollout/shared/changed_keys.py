"""Find out which keys a rollout has changed, when, and with which token."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec import Struct

from .keys import Backend
from .stamps import KeySource, Mark, key_source


class ChangedKey(Struct, frozen=True, rename="pascal"):
    """The last change of a key. Only KV history knows the time and the token."""

    key: str
    """A key, or the name of a source if its changed keys are unknown."""
    operation: str = "changed"
    """``set``, ``delete``, ``delete-tree``, or ``changed`` for a source."""
    index: int = 0
    time: str | None = None
    accessor_id: str = msgspec.field(name="AccessorID", default="")


async def changed_keys(
    keys: Backend, prefix: str, sources: Mapping[str, Mark | None]
) -> list[ChangedKey]:
    """Return the keys that have changed since each source's mark, sorted by name.

    Only the source is named if ACLs deny it or its datacenter is unreachable.
    """
    found: dict[str, ChangedKey] = {}
    for name, before in sources.items():
        changes: list[ChangedKey] = []
        if before is not None and (source := key_source(name)):
            try:
                changes = await _since(keys, prefix, source, before.index)
            except Exception as error:
                if not (keys.is_denial(error) or source.datacenter):
                    raise
        for change in changes or [ChangedKey(name)]:
            found.setdefault(change.key, change)
    return [found[key] for key in sorted(found)]


async def _since(
    keys: Backend, prefix: str, source: KeySource, index: int
) -> list[ChangedKey]:
    """Return the changes of a source after ``index``, newest first."""
    changes = [
        ChangedKey(each.key, each.operation, each.index, each.time, each.accessor_id)
        for each in await keys.changes(source, index) or ()
        if not each.key.startswith(f"{prefix}/")
    ]
    # The history can be absent, or can have started after some of the writes.
    pairs = source.without_records((await keys.current(source)).value, prefix)
    written = (pair for pair in pairs if pair.modify_index > index)
    return changes + [ChangedKey(p.key, "set", p.modify_index) for p in written]
