"""A recovery with peers.json keeps the most complete log, also across restarts."""

from __future__ import annotations

import json

import pytest
from polling import until_async
from raft_machines import PATIENT, cluster, go, leader, stop


@pytest.mark.parametrize("has_uncommitted", [False, True])
def test_the_complete_log_wins_although_the_other_was_recovered_twice(
    tmp_path, has_uncommitted
):
    async def start(machine, members=()):
        path = tmp_path / machine.name / "peers.json"
        if members:
            path.write_text(json.dumps([member.address for member in members]))
        await machine.start(PATIENT, peers_file=path)
        assert not path.exists()

    async def main():
        machines = await cluster(tmp_path, "abcde", PATIENT)
        behind = machines.pop(leader(machines.values()).node_id)
        if has_uncommitted:
            await behind.transport.close()
            for _ in range(20):
                behind.driver.propose(b"failed").cancel()
            await until_async(lambda: behind.driver.core.log.stable > 20)
        await behind.stop()
        await until_async(lambda: leader(machines.values()))
        ahead = machines[leader(machines.values()).node_id]
        await ahead.driver.propose(b"acknowledged")
        await stop(machines)

        both = ahead, behind
        for machine in (behind, behind, behind, ahead):
            await start(machine, both)
            await machine.stop()
        for _ in range(2):
            for machine in both:
                await start(machine)
                assert machine.driver.peers() == [ahead.address, behind.address]
            await until_async(lambda: leader(both))
            await until_async(lambda: not [*tmp_path.glob("*/recovered-peers")])
            await until_async(lambda: behind.fsm.rows and ahead.fsm.rows)
            for machine in both:
                assert [*machine.fsm.rows] == ["acknowledged"]
                await machine.stop()

    go(main())
