"""A primary datacenter without ``retry_join_wan`` that loses its data."""

import contextlib
import json

from polling import eventually
from running_agent import RunningAgent

FAST = '-hcl=performance { leave_drain_time = "10ms" }'
IDENTITY = "/v1/status/identity"
ENTRIES = "/v1/config/service-defaults?stale"


def findings(agent, check):
    checks = json.loads(agent.run("doctor", "-format=json").stdout)["Checks"]
    return checks[check]["Findings"]


def warned(agent):
    return [finding["Nodes"] for finding in findings(agent, "wan-join")]


def test_doctor_warns_and_the_secondary_keeps_its_data_until_the_join(tmp_path):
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
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": "db"})
        secondary.eventually(ENTRIES, bool)
        backup = str(tmp_path / "backup.snap")
        assert primary.run("snapshot", "save", backup).returncode == 0
        primary.put("/v1/agent/leave")  # Gossip does not reconnect after this.
        primary.process.wait(60)
        primary.start()
        assert primary.get("/v1/catalog/datacenters") == ["dc1"]
        assert primary.run("snapshot", "restore", backup).returncode == 0
        primary.put(f"/v1/agent/join/127.0.0.1:{secondary.ports['serf_wan']}?wan=1")
        primary.eventually("/v1/catalog/datacenters", lambda names: "dc2" in names)
        assert primary.get("/v1/kv/app?raw&dc=dc2") == "remote"
        secondary.eventually("/v1/catalog/datacenters", lambda names: "dc1" in names)
        assert [entry["Name"] for entry in secondary.get(ENTRIES)] == ["db"]
        assert (warned(primary), warned(secondary)) == ([["n1"]], [])


def test_a_secondary_that_reaches_the_empty_primary_waits_for_the_restore(tmp_path):
    with contextlib.ExitStack() as stack:
        primary = RunningAgent(tmp_path, "-dev", FAST)
        stack.callback(primary.stop)
        secondary = RunningAgent(
            tmp_path,
            "-dev",
            "-datacenter=dc2",
            '-hcl=primary_datacenter = "dc1"',
            node="n2",
        )
        stack.callback(secondary.stop)
        join = f"/v1/agent/join/127.0.0.1:{secondary.ports['serf_wan']}?wan=1"
        primary.put(join)
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": "db"})
        secondary.eventually(ENTRIES, bool)
        eventually(lambda: 'replicated: what="authority"' in secondary.output())
        first = secondary.get(f"{IDENTITY}?dc=dc1")
        assert (first["RestoreID"], first["FromScratch"]) == ("", True)
        assert secondary.get(IDENTITY)["Primary"] == f"dc1/{first['DatacenterID']}"
        roots = secondary.get("/v1/connect/ca/roots")
        backup = str(tmp_path / "backup.snap")
        assert primary.run("snapshot", "save", backup).returncode == 0

        primary.process.kill()
        primary.process.wait(60)
        primary.start()
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": "unrelated"})
        primary.put(join)

        def report():
            return secondary.run("operator", "replication").stdout

        eventually(lambda: report().count("is a new cluster") == 3)
        assert [entry["Name"] for entry in secondary.get(ENTRIES)] == ["db"]
        assert secondary.get("/v1/connect/ca/roots") == roots
        for agent in (primary, secondary):
            [finding] = findings(agent, "replication")
            assert "dc2 has paused" in finding["Message"]
            assert primary.get(IDENTITY)["DatacenterID"] in finding["Fix"]
            assert agent.run("operator", "replication", "-format=json").returncode == 1

        restore_ids = {""}
        for _ in range(2):
            assert primary.run("snapshot", "restore", backup).returncode == 0
            assert primary.get(IDENTITY)["DatacenterID"] == first["DatacenterID"]
            restore_ids.add(primary.get(IDENTITY)["RestoreID"])
        assert len(restore_ids) == 3
        primary.put("/v1/config", {"Kind": "service-defaults", "Name": "web"})
        secondary.eventually(ENTRIES, lambda entries: len(entries) == 2)
        assert [entry["Name"] for entry in secondary.get(ENTRIES)] == ["db", "web"]
        eventually(lambda: "is a new cluster" not in report())
        assert not findings(primary, "replication")
        for agent in (primary, secondary):
            assert agent.run("operator", "replication").returncode == 0
