"""The test helper that starts an agent."""

import pytest
import running_agent


def test_an_agent_that_times_out_at_its_start_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(running_agent, "START_S", 0.1)
    agent = object.__new__(running_agent.RunningAgent)
    try:
        with pytest.raises(AssertionError, match="did not start"):
            agent.__init__(tmp_path, f"-data-dir={tmp_path}")  # It has no server.
        assert agent.process.poll() is not None
    finally:
        agent.stop()
