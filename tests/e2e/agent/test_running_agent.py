"""The test helper that starts an agent."""

import time
from datetime import datetime

import pytest
import running_agent
from cluster import Loopback, Namespaces, running
from polling import eventually


def test_an_agent_that_times_out_at_its_start_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(running_agent, "START_S", 0.1)
    agent = object.__new__(running_agent.RunningAgent)
    try:
        with pytest.raises(AssertionError, match="did not start"):
            agent.__init__(tmp_path, f"-data-dir={tmp_path}")  # It has no server.
        assert agent.process.poll() is not None
    finally:
        agent.stop()


@pytest.mark.parametrize("network", [Loopback, Namespaces])
def test_a_cluster_test_can_step_a_clock(tmp_path, monkeypatch, network):
    if network is Namespaces and not Namespaces.possible():
        pytest.skip("needs network namespaces")
    monkeypatch.delenv("PYCONSUL_TEST_FORKS", raising=False)

    def hours_ahead():
        eventually(lambda: server.request("PUT", "/v1/kv/k?ttl=1h")[0] == 200)
        expires = datetime.fromisoformat(server.get("/v1/kv/k")[0]["ExpiresAt"])
        return round((expires.timestamp() - time.time()) / 3600) - 1

    with running(tmp_path, 1, network=network()) as cluster:
        [server] = cluster.servers
        server.step_clock(3 * 3600)
        assert hours_ahead() == 3
        server.kill()
        server.step_clock(3600)
        cluster.start()
        assert hours_ahead() == 4
