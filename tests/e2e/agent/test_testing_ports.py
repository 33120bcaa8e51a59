"""Test clusters start although other processes also look for free ports."""

import contextlib
import socket
import sys

import pytest
from scale import sampled

from pyconsul.testing import Agent, run_cluster


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reserves the ports")
def test_ports_stay_reserved_before_a_start_and_until_the_end(monkeypatch):
    def is_free(port):
        with contextlib.suppress(OSError), socket.socket() as other:
            other.bind(("127.0.0.1", port))
            return True
        return False

    def launch(agent, launch=Agent.launch):
        free.extend(map(is_free, agent.ports.values()))
        launch(agent)

    free = []
    monkeypatch.setattr(Agent, "launch", launch)
    with run_cluster(1, 1) as cluster:
        cluster.clients[0].restart()
    assert free == [False] * 15
    assert any(is_free(agent.ports["dns"]) for agent in cluster.agents)


@pytest.mark.parametrize("process", [False, True])
@pytest.mark.parametrize(
    ("name", "port"),
    sampled(
        [("server-1", "serf_lan"), ("server-3", "serf_lan"), ("server-2", "dns")], 1
    ),
)
def test_a_cluster_gets_new_ports_if_one_is_taken(monkeypatch, name, port, process):
    def launch(agent, launch=Agent.launch):
        if agent.name == name and not taken:
            taken.append(agent.ports[port])
            other.bind(("127.0.0.1", taken[0]))
        launch(agent)

    taken = []
    monkeypatch.setattr(Agent, "launch", launch)
    with (
        socket.socket(type=socket.SOCK_DGRAM) as other,
        run_cluster(3, process=process) as cluster,
    ):
        assert taken[0] not in [agent.ports[port] for agent in cluster.agents]
        expected = {f"127.0.0.1:{agent.ports['server']}" for agent in cluster.agents}
        assert set(cluster.leader.request("GET", "/v1/status/peers")) == expected
