"""A leader that gets SIGTERM hands over, so writes do not wait for an election."""

from __future__ import annotations

import signal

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
