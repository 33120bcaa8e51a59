"""A leader that gets SIGTERM hands over, so writes do not wait for an election."""

from __future__ import annotations

import contextlib
import os
import signal

import polling
from cluster import follower, running
from planned_restart import DEFAULT_TIMINGS, restart_leader
from scale import scaled

ELECTION_TIMEOUT_S = 5


def test_writes_and_locks_survive_a_restart_of_the_leader(tmp_path):
    with running(tmp_path, settings=DEFAULT_TIMINGS) as cluster:
        cluster.wait_voters(3)
        for number in range(scaled(3, 20, quick=1)):
            holder, key = follower(cluster), f"/v1/kv/lock-{number}"
            holder.eventually(
                f"/v1/health/node/{holder.name}",
                lambda checks: [check["Status"] for check in checks] == ["passing"],
            )
            session = holder.put("/v1/session/create", {"TTL": "60s"})["ID"]
            assert holder.put(f"{key}?acquire={session}", b"") is True
            # The unit tests check the limit of one second, in virtual time.
            assert restart_leader(cluster) < ELECTION_TIMEOUT_S - 1
            assert holder.get(key)[0]["Session"] == session

        leader = cluster.leader()
        for node in cluster.servers:
            if node is not leader:
                node.signal(signal.SIGSTOP)
        leader.signal(signal.SIGTERM)
        assert leader.process.wait(30) == 1
        assert "failed to transfer leadership" in leader.output()


def test_a_check_script_that_gets_the_same_signal_releases_no_lock(tmp_path):
    settings = DEFAULT_TIMINGS | {"enable_script_checks": True}
    with running(tmp_path, settings=settings) as cluster:
        cluster.wait_voters(3)
        leader, other, pid = cluster.leader(), follower(cluster), tmp_path / "pid"
        script = ["sh", "-c", 'echo $$ >"$0"; exec sleep 120', str(pid)]
        check = {"Name": "slow", "Status": "passing", "Interval": "1s", "Timeout": "2m"}
        leader.put("/v1/agent/check/register", check | {"Args": script})
        polling.until(lambda: pid.exists() and pid.read_text())
        other.eventually(
            f"/v1/health/node/{leader.name}",
            lambda checks: "slow" in [check["CheckID"] for check in checks],
        )
        session = leader.put("/v1/session/create", {"NodeChecks": ["slow"]})["ID"]
        assert leader.put(f"/v1/kv/lock?acquire={session}", b"") is True

        # Like systemd, signal the main process and then the rest of its unit.
        leader.signal(signal.SIGTERM)
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid.read_text()), signal.SIGTERM)
        assert leader.process.wait(60) == 1
        other.eventually("/v1/kv/lock", lambda keys: keys[0].get("Session") == session)
