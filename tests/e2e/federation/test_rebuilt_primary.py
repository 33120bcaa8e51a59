"""A primary datacenter without ``retry_join_wan`` that loses its data."""

import contextlib
import json

from foreign import eventually
from running_agent import RunningAgent

FAST = '-hcl=performance { leave_drain_time = "10ms" }'


def warned(agent):
    checks = json.loads(agent.run("doctor", "-format=json").stdout)["Checks"]
    return [finding["Nodes"] for finding in checks["wan-join"]["Findings"]]


def test_doctor_warns_and_the_secondary_finds_the_rebuilt_primary(tmp_path):
    with contextlib.ExitStack() as stack:
        primary = RunningAgent(tmp_path, "-dev", FAST)
        stack.callback(primary.stop)
        assert "LacksWANJoin" not in primary.get("/v1/operator/diagnostics")["n1"]
        secondary = RunningAgent(
            tmp_path,
            "-dev",
            "-datacenter=dc2",
            '-hcl=primary_datacenter = "dc1"',
            f"-retry-join-wan=127.0.0.1:{primary.ports['serf_wan']}",
            "-retry-interval-wan=1s",
            "-retry-max-wan=1",
            node="n2",
        )
        stack.callback(secondary.stop)
        secondary.put("/v1/kv/app", b"remote")
        primary.eventually("/v1/catalog/datacenters", lambda names: "dc2" in names)
        primary.put("/v1/agent/leave")  # Gossip does not reconnect after this.
        primary.process.wait(60)
        eventually(lambda: secondary.output().count("Failed to join") > 2)
        primary.start()
        primary.eventually("/v1/catalog/datacenters", lambda names: "dc2" in names)
        assert primary.get("/v1/kv/app?raw&dc=dc2") == "remote"
        secondary.eventually("/v1/catalog/datacenters", lambda names: "dc1" in names)
        assert (warned(primary), warned(secondary)) == ([["n1"]], [])
