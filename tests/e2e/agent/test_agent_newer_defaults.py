"""The version, defaults and join behaviour of current Consul, with real processes."""

import json
import signal

from polling import eventually
from running_agent import free_port

from pyconsul import __version__


def server(agents, tmp_path, node, *flags, **settings):
    settings["performance"] = {"raft_multiplier": 1, "leave_drain_time": "1ms"}
    flags += ("-server", "-bootstrap", f"-data-dir={tmp_path / node}")
    return agents(*flags, f"-hcl={json.dumps(settings)}", node=node)


def test_both_versions_are_reported(agents, tmp_path):
    agent = server(agents, tmp_path, "n1", "-ui", version="1.20.3")
    own = agent.get("/v1/agent/self")
    assert own["Config"]["Version"] == own["Meta"]["consul-version"] == "1.20.3"
    assert own["Config"]["Pyconsul"] == __version__
    assert own["Member"]["Tags"]["build"] == "1.20.3:"
    assert own["Member"]["Tags"]["grpc_port"] == str(agent.ports["grpc"])
    assert agent.get("/v1/agent/version")["HumanVersion"] == "1.20.3"
    agent.eventually("/v1/catalog/nodes?node-meta=consul-version:1.20.3", bool)
    assert f"pyconsul={__version__}" in agent.run("members", "-detailed").stdout
    assert f"Started pyconsul: version={__version__}" in agent.output()
    both = f"1.20.3 (pyconsul {__version__})"
    agent.eventually("/ui/dc1/cluster", lambda page: both in page)
    agent.eventually(
        "/v1/operator/raft/configuration", lambda raft: raft["Servers"][0]["LastIndex"]
    )
    assert "'/v1/'" in agent.request("GET", "/kv/a")[1]


def test_join_is_retried_and_a_secondary_gets_a_ca_by_default(agents, tmp_path):
    wan = free_port()
    second = server(
        agents,
        tmp_path,
        "west",
        f"-join-wan=127.0.0.1:{wan}",
        datacenter="dc2",
        primary_datacenter="dc1",
        retry_interval_wan="200ms",
    )
    assert "Join cluster failed, will retry" in second.output()
    first = server(agents, tmp_path, "east", f"-serf-wan-port={wan}")
    leaf = "/v1/agent/connect/ca/leaf/web"
    eventually(lambda: second.request("GET", "/v1/connect/ca/roots")[0] == 200)
    domain = first.get("/v1/connect/ca/roots")["TrustDomain"]
    assert domain in second.get(leaf)["ServiceURI"]

    second.stop(signal.SIGKILL)
    assert "No node found" in first.run("force-leave", "-wan", "east").stderr
    assert first.run("force-leave", "-wan", "-prune", "west.dc2").returncode == 0
