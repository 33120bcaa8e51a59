"""Reviews a run's drains before the run changes anything."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from pyconsul_support.system.terminal import printable

from .guard import Guard, RejectedError, outage
from .plan import Plan
from .report import Report
from .selection import Selection
from .survey import Target

PAUSE_S = 10.0
"""Seconds in which a person can cancel a run that drains the whole service."""


def review_earlier_drains(plan: Plan, selection: Selection, report: Report) -> None:
    """Name the drains of earlier runs."""
    for node, rules in sorted(selection.earlier_drains.items()):
        drained = f"An earlier run left {node} drained ({', '.join(rules)})"
        result = report.results.get(node)
        if result and node in selection.stranded:
            result.earlier_overrides = list(rules)
        if plan.drain is None:
            continue
        if result:
            departed = ", and lifts the drain if it has departed" * plan.skips_departed
            report.note(f"{drained}. This run resumes it if it passes{departed}.")
        else:
            delete = " && ".join(map(report.delete_command, rules))
            report.note(
                f"Warning: {drained}, and this run does not select it. Repair it with "
                f"-node as the only filter. If it will not return, run: {delete}"
            )


def review_match(plan: Plan, targets: Iterable[Target], report: Report) -> None:
    """Reject a drain of sidecars, which overrides match only by their destination."""
    for target in targets:
        if target.destination.lower() not in ("", plan.service.lower()):
            service = printable(target.destination)
            text = (
                f'A drain of "{plan.service}" would not match its instances, because '
                f"they are sidecars. Use -service-name={service}, which also drains "
                "and checks the sidecars."
            )
            if not plan.is_dry_run:
                raise RejectedError(text)
            report.note(f"Warning: The run would be rejected. {text}")
            return


async def review_batches(
    plan: Plan, nodes: list[str], size: int, guard: Guard, report: Report
) -> None:
    """Number the batches, and reject a run that cannot finish without an outage."""
    for number, batch in enumerate(guard.forecast(nodes, size), 1):
        for node in batch:
            report.results[node].batch = number
        if not plan.is_dry_run:
            guard.enforce(plan.service, batch)
        tags = guard.pools.emptied(batch)
        # The whole service includes its tags.
        for tag in [""] if "" in tags else tags:
            lost = outage(plan.service, tag)
            report.note(f"Warning: {lost} while batch {number} is drained.")
        if guard.violations(batch):
            report.note("Warning: The run would be rejected without -allow-outage.")
    is_implied = len(nodes) > 1 and not plan.is_batch_given and not plan.is_dry_run
    if is_implied and report.is_terminal and guard.is_whole_service(nodes):
        report.note(
            f"Warning: Without -batch, all {len(nodes)} nodes are drained at once. "
            f"The run starts in {PAUSE_S:g} seconds. Press Ctrl+C to cancel it."
        )
        await asyncio.sleep(PAUSE_S)
