"""``pyconsul-replicate accept-deletes``: show the blocked deletes, and apply them.

The command deletes only the versions that it has shown. It needs neither the leader
lock nor the status key, because a block ends when its keys no longer exist.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_client.errors import ClientError
from pyconsul_support.system.terminal import printable

from .base_job import BaseJob, BlockedDeletes
from .batches import batches
from .errors import is_unwritable, write_error
from .sync.terminal import Terminal


async def accept_deletes(jobs: Sequence[BaseJob], *, is_confirmed: bool) -> bool:
    """Return whether no blocked delete is left; raises ClientError."""
    terminal = Terminal()
    groups: list[BlockedDeletes] = []
    for job in jobs:
        await job.check()
        for group in await job.blocked_deletes():
            groups.append(group)
            lines = [f"# {job.name}: {group.reason}"]
            lines += sorted(f"- {delete.key}" for delete in group.deletes)
            terminal.show("\n".join(map(printable, lines)))
    if not (total := sum(len(group.deletes) for group in groups)):
        terminal.show("No deletes are blocked.")
        return True
    if not is_confirmed and not await terminal.confirm(f"Delete {total} keys?"):
        terminal.show(f"Nothing was deleted. Add -yes to delete these {total} keys.")
        return False
    deleted = sum([await _delete(group) for group in groups])
    terminal.show(f"Deleted {deleted} keys.")
    if deleted < total:
        raise ClientError(
            f"{total - deleted} keys were kept, because they have changed or the token "
            "cannot read their originals"
        )
    return True


async def _delete(group: BlockedDeletes) -> int:
    deleted = 0
    confirmed, _ = await group.guard.confirm(group.deletes)
    for batch in batches(confirmed):
        while batch and (failed := (await group.store.commit(batch))[1]):
            for at, reason in failed.items():
                if is_unwritable(reason):
                    raise write_error(batch[at].key, reason)
            batch = [delete for at, delete in enumerate(batch) if at not in failed]
        deleted += len(batch)
    return deleted
