"""Run the probes of health checks."""

from __future__ import annotations

from random import Random

from pyconsul.agent.checks.runner import Probe, ProbeLimiter, TimedRunner
from pyconsul.agent.checks.status import Thresholds


def ignore(status: str, output: str) -> None:
    """Take a result nobody looks at."""


async def once(probe: Probe) -> tuple[str, str]:
    """Return what a runner makes of one probe."""
    runner = TimedRunner(
        "c", probe, 1.0, Thresholds(), lambda _, __: None, ProbeLimiter(), Random(1)
    )
    status, output, _ = await runner.probe()
    return status, output
