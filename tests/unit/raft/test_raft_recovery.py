"""A recovery with peers.json keeps the most complete log, also across restarts."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from polling import until_async
from raft_machines import PATIENT, cluster, go, leader, stop

from pyconsul.agent.cluster.older_recovery import match_peers
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul.types.operator import LogRulesStatus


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


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_older", [False, True])
def test_a_recovery_is_logged_if_a_peer_reports_an_older_release(
    tmp_path, is_older, restarts
):
    calls = []

    async def call(address, method, request, *, timeout_s):
        calls.append(address)
        if len(calls) == 1:
            raise ConsulError("connection refused")
        return Reply(LogRulesStatus(has_unlogged_recovery=not is_older))

    async def main():
        machines = await cluster(tmp_path, "abc", PATIENT)
        own, other, _ = machines.values()
        await leader(machines.values()).propose(b"acknowledged")
        await until_async(lambda: own.fsm.rows)
        await stop(machines)
        path = tmp_path / own.name / "peers.json"
        path.write_text(json.dumps([own.address, other.address]))
        await own.start(PATIENT, peers_file=path)
        if restarts:
            await own.stop()
            await own.start(PATIENT, peers_file=path)
        core = own.driver.core
        before = core.log.last_index
        await match_peers(own.driver, SimpleNamespace(call=call), "dc1")
        assert calls == [other.address] * 2
        assert core.log.last_index == before + is_older
        assert (core.log.last_term == core.term) == is_older
        await own.stop()

    go(main())
