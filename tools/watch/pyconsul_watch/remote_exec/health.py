"""Decides when a node's checks have passed for ``-healthy-for``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

from pyconsul_client.caller import Read
from pyconsul_client.errors import ClientError
from pyconsul_support.formats.durations import parse_seconds

from .collector import HELD_S
from .job import RETRY_S
from .plan import Plan
from .report import NodeResult
from .selection import Check, Selection, Target

_BLOCK_S = 1.0
_PAUSE_S = 0.02


def problem_of(target: Target, own_override: str = "") -> str:
    """Return why a node is not healthy apart from this run's drain, or ``""``."""
    problems: set[str] = set()
    for check in target.checks:
        if rules := check.overrides:
            others = (rule for rule in rules if rule.lower() != own_override.lower())
            problems.update(f"the override {rule} drains it" for rule in others)
        elif check.status != "passing":
            problems.add(f"the check {check.check_id} is {check.status}")
    return ", ".join(sorted(problems))


def review(targets: Mapping[str, Target], healthy_for: float) -> Iterator[str]:
    """Yield warnings; raise ClientError if a check might not run in ``healthy_for``."""
    checks = [check for target in targets.values() for check in target.checks]
    slowest = max(checks, key=_period, default=Check())
    if healthy_for < _period(slowest):
        raise ClientError(
            f"-healthy-for must be at least {_period(slowest):g}s, the interval plus "
            f"the timeout of the check {slowest.check_id} on {slowest.node}. Otherwise "
            "a result from before the command could count."
        )
    if _period(slowest):
        yield (
            "-healthy-for must also cover failures_before_critical and default check "
            "timeouts, which the catalog does not show."
        )
    if ttl := next((check for check in checks if check.type == "ttl"), None):
        yield f"-healthy-for must exceed the TTL of checks such as {ttl.check_id}."
    if not any(check.service_id for check in checks):
        yield "No selected instance has a check, so only node checks count."
    for node in sorted(targets):
        if problem := problem_of(targets[node]):
            yield f"{node} is already unhealthy: {problem}."


def _period(check: Check) -> float:
    defined = check.definition or {}
    interval = check.interval or defined.get("Interval") or "0s"
    timeout = check.timeout or defined.get("Timeout") or "0s"
    try:
        return parse_seconds(str(interval)) + parse_seconds(str(timeout))
    except ValueError:
        return 0.0  # The catalog accepts any text from an external registration.


async def await_health(
    selection: Selection,
    plan: Plan,
    results: Sequence[NodeResult],
    on_healthy: Callable[[NodeResult], Awaitable[None]],
) -> None:
    """Report each node that passes in time, and store the reason for the others."""
    assert plan.healthy_for is not None
    now = asyncio.get_running_loop().time
    waiting = {result.node: result for result in results}
    passing_since: dict[str, float] = {}
    index, seen_at, deadline = 0, now(), now() + plan.health_timeout
    while waiting and now() < deadline:
        due = min(passing_since.values(), default=deadline) + plan.healthy_for
        wait = min(_BLOCK_S, min(due, deadline) - now())
        try:
            how = Read(consistent=True, index=index, wait=max(wait, 0.0))
            found = await selection.current(waiting, how)
        except ClientError as error:
            if not error.retryable or now() + RETRY_S >= deadline:
                raise
            passing_since.clear()
            await asyncio.sleep(RETRY_S)
            continue
        if now() - seen_at > _BLOCK_S + HELD_S:
            # An election or a pause of this process might have hidden a failure.
            passing_since.clear()
        index, seen_at = found.index, now()
        for node, result in list(waiting.items()):
            target = found.value.get(node)
            if target is None or target.instances < selection.targets[node].instances:
                problem = "a registration is missing from the catalog"
            else:
                problem = problem_of(target, result.override)
            result.reason = problem
            if problem:
                passing_since.pop(node, None)
            elif seen_at - passing_since.setdefault(node, seen_at) >= plan.healthy_for:
                del waiting[node], passing_since[node]
                await on_healthy(result)
        await asyncio.sleep(_PAUSE_S)
