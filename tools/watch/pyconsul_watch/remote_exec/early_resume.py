"""Ends a batch's drains before ``-healthy-for`` if they would prolong an outage."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from pyconsul_client.caller import Read
from pyconsul_client.errors import ClientError

from .drains import Drains
from .guard import Guard
from .health import HealthWait
from .report import NodeResult, Report
from .selection import Selection

OUTAGE_POLL_S = 1.0
"""Seconds between reads of the whole service while a drained node's checks pass."""


async def resume_during_outage(
    batch: list[NodeResult],
    health: HealthWait,
    selection: Selection,
    drains: Drains,
    report: Report,
) -> None:
    """Resume the passing nodes of a batch whenever no other instance passes."""
    # A node with an earlier warning or in maintenance mode would still not pass.
    batch = [
        one
        for one in batch
        if not (one.baseline.warnings or one.baseline.is_in_maintenance)
    ]
    nodes = {one.node for one in batch}
    while drained := [one for one in batch if one.override]:
        await asyncio.sleep(OUTAGE_POLL_S)
        if not any(health.is_passing(one.node) for one in drained):
            continue
        with suppress(ClientError):  # The health wait reports a lasting error.
            found = await selection.survey(Read(consistent=True))
            if Guard(found.value).pools.passing() - nodes:
                continue
            for one in drained:
                if health.is_passing(one.node):
                    await drains.resume(one)
                    report.note(
                        f"==> {one.node}: resumed early, because no other "
                        "instance passes"
                    )
