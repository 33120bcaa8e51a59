"""Events pass a backlog of membership messages, and hardly delay it."""

import pytest
from busy_pool import LONG_TAGS, USUAL, busy_pool, mean_times
from scale import soak_only

from pyconsul.serf import packet_share


def remove_the_share(monkeypatch):
    monkeypatch.setattr(packet_share, "BURST_BYTES", 0)


@pytest.mark.long
def test_an_event_passes_a_backlog_of_joins(monkeypatch):
    shared = busy_pool(0, LONG_TAGS, flood=False)
    remove_the_share(monkeypatch)
    plain = busy_pool(0, LONG_TAGS, flood=False)
    assert shared.event < 1.0 < 2.0 < plain.event
    assert shared.join < 1.1 * plain.join


@pytest.mark.long
def test_graceful_leaves_in_a_backlog_are_never_shown_as_failures():
    assert busy_pool(0, (50, 90, 120), flood=True, leavers=20).false_failures == 0


@pytest.mark.long
@soak_only()
@pytest.mark.parametrize("shape", [USUAL, LONG_TAGS])
def test_a_flood_of_events_delays_membership_by_under_a_tenth(monkeypatch, shape):
    # The time of one failure depends on the order of the probes, so this needs a mean.
    shared = mean_times(range(5), shape, flood=True)
    remove_the_share(monkeypatch)
    plain = mean_times(range(5), shape, flood=True)
    assert shared.join < 1.1 * plain.join
    assert shared.failure < 1.1 * plain.failure
