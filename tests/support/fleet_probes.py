"""Evaluate a rollout's fleet-wide probe once."""

import asyncio

from pyconsul_toolkit.rollout.fleet_probe import NoResultError, fleet_problem
from pyconsul_toolkit.workload_settings import FleetProbeBlock


def outcome(**keys):
    try:
        return asyncio.run(fleet_problem(FleetProbeBlock(keys))) or "passed"
    except NoResultError as error:
        return f"holds: {error}"
