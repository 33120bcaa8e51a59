"""A few seeds of each autopilot scenario; ``make soak`` runs 1,000."""

from __future__ import annotations

import pytest
from autopilot_sim import SCENARIOS, simulate
from msgspec.structs import replace

from pyconsul.endpoints.leader.autopilot_plan import plan


@pytest.mark.parametrize("name", SCENARIOS)
def test_the_quorum_survives_a_crash_at_any_step(name):
    simulate(name, range(6))


def test_promoting_before_demoting_the_dead_voter_is_detected():
    def promote_first(servers, config):
        planned = plan(servers, config)
        return replace(planned, demote_dead=()) if planned.promote else planned

    with pytest.raises(AssertionError, match="the quorum is lost"):
        simulate("zones", range(1000), promote_first)


def test_holding_back_a_server_that_was_upgraded_in_place_is_detected():
    def hold_back(servers, config):
        planned = plan(servers, config)
        is_waiting = planned.status == "await-new-voters"
        return replace(planned, promote=(), demote_dead=()) if is_waiting else planned

    with pytest.raises(AssertionError):
        simulate("in_place", range(1000), hold_back)
