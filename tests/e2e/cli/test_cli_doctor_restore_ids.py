"""The doctor reports two clusters that run under the name of one datacenter."""

import json

from polling import until

from pyconsul.doctor.checks import CHECKS


def findings(agent):
    others = ",".join(name for name in CHECKS if name != "restore-ids")
    done = agent.run("doctor", f"-skip={others}", "-format=json")
    [check] = json.loads(done.stdout)["Checks"].values()
    return done.returncode, [one["Message"] for one in check.get("Findings") or ()]


def test_a_restored_copy_fails_the_doctor_of_every_datacenter(agents, tmp_path):
    old, copy, secondary = servers = [
        agents("-dev", f"-datacenter={dc}", node=name)
        for name, dc in (("old", "dc1"), ("copy", "dc1"), ("far", "dc2"))
    ]
    archive = str(tmp_path / "old.snap")
    assert old.run("snapshot", "save", archive).returncode == 0
    assert copy.run("snapshot", "restore", archive).returncode == 0
    address = f"127.0.0.1:{secondary.ports['serf_wan']}"
    copy.put(f"/v1/agent/join/{address}?wan=1")
    secondary.eventually("/v1/operator/identities", lambda found: len(found) == 2)
    assert findings(secondary) == (0, [])

    old.put(f"/v1/agent/join/{address}?wan=1")
    restore_id = copy.get("/v1/status/identity")["RestoreID"]
    for server in servers:
        server.eventually("/v1/operator/identities", lambda found: len(found) == 3)
        status, [message] = findings(server)
        assert status == 2
        assert f"copy ({restore_id}); old (never restored)" in message

    old.stop()
    until(lambda: findings(secondary) == (0, []), "the finding to end")
