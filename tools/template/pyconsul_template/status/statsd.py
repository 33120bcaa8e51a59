"""Send metrics to a statsd address over UDP at a fixed interval."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable

from pyconsul_support.runtime.statsd import send
from pyconsul_template.settings.schema import TelemetryBlock
from pyconsul_template.status.report import Status, metrics

_INVALID_CHARS = re.compile(r"[^A-Za-z0-9_.-]+")


def lines_of(status: Status, prefix: str, last: dict[str, float]) -> list[str]:
    """Format the tool's metrics as statsd lines.

    A counter is reported as its increase since the previous call. ``last`` holds the
    previous counter values and is updated in place.
    """
    lines: list[str] = []
    for name, kind, _, value, pairs, _ in metrics(status):
        labels = dict(pairs)
        parts = [prefix, name]
        if "template" in labels:
            parts.append(
                _INVALID_CHARS.sub("_", labels["destination"] or labels["template"])
            )
        if subject := labels.get("child") or labels.get("path"):
            parts.append(_INVALID_CHARS.sub("_", subject))
        full = ".".join(part.strip("_") for part in parts)
        if kind == "counter":
            lines.append(f"{full}:{value - last.get(full, 0.0):g}|c")
            last[full] = value
        else:
            lines.append(f"{full}:{value:.10g}|g")
    return lines


async def report_metrics(
    block: TelemetryBlock, status: Callable[[], Status | None]
) -> None:
    """Send the metrics periodically until cancelled."""
    every = max(block.interval, 1.0)
    last: dict[str, float] = {}
    while True:
        await asyncio.sleep(every)
        now = status()
        if now is not None:
            lines = lines_of(now, block.metrics_prefix, last)
            # Lost metrics must not interrupt rendering.
            with contextlib.suppress(OSError):
                await send(block.statsd_address, lines)
