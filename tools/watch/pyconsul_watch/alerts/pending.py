"""Store when unreported failures began, so that a restart does not reset ``-for``."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import anyio
import msgspec

from pyconsul_client.errors import ClientError

from .core import Pending
from .delivery import SAVE_TIMEOUT_S, Store
from .source import Source

INTERVAL_S = 1.0


async def resume_pending(
    store: Store, sources: Sequence[Source], warn: Callable[[str], None]
) -> None:
    """Give the stored failures to the trackers of a process that has just started."""
    while True:
        try:
            data = await store.read() or b"{}"
            stored = msgspec.json.decode(data, type=dict[str, Pending])
            break
        except msgspec.MsgspecError as error:
            warn(f"ignoring the state in {store.name}: {error}")
            return
        except ClientError:
            await anyio.sleep(INTERVAL_S)  # The cluster alert reports an outage.
    for source in sources:
        for id, pending in stored.items():
            if id.partition("/")[0] in source.kinds:
                source.tracker.resume(id, pending)


async def save_pending(
    store: Store, sources: Sequence[Source], warn: Callable[[str], None]
) -> None:
    """Keep the store current until cancelled."""
    stored: dict[str, Pending] | None = None
    has_warned = False
    while True:
        await anyio.sleep(INTERVAL_S)
        # Most failures are brief, and are not worth a write.
        latest = time.time() - INTERVAL_S
        current = {
            id: pending
            for source in sources
            for id, pending in source.tracker.pending.items()
            if pending.since <= latest or id in (stored or ())
        }
        if current == stored:
            continue
        try:
            with anyio.fail_after(SAVE_TIMEOUT_S):
                await store.write(msgspec.json.encode(current))
            stored, has_warned = current, False
        except (ClientError, OSError) as error:
            if not has_warned:
                warn(f"cannot write {store.name}: {str(error) or 'timed out'}")
            stored, has_warned = None, True
