"""A server's staleness is measured by what it has applied, not by leader contact."""

from __future__ import annotations

import random
from unittest.mock import AsyncMock

import pytest
from polling import until_async
from raft_machines import PATIENT, Machine, cluster, go, leader, stop
from raft_membership import add_nonvoter

from pyconsul.raft.core import Raft
from pyconsul.raft.log import RaftLog
from pyconsul.raft.messages import (
    COMMAND,
    AppendRequest,
    Configuration,
    Entry,
    HeartbeatRequest,
    SnapshotMeta,
    SnapshotRequest,
)


class Follower(Raft):
    def __init__(self):
        super().__init__("a", RaftLog(None), rng=random.Random(1), now=0.0)

    def append(self, now, count, commit, term=1):
        last = self.log.last_index
        request = AppendRequest(
            sender="b",
            target="a",
            term=term,
            prev_index=last,
            prev_term=self.log.last_term,
            entries=[Entry(last + 1 + at, term, COMMAND, b"") for at in range(count)],
            commit=commit,
        )
        self.step(request, now)

    def heartbeat(self, now, commit=0, term=1):
        self.step(
            HeartbeatRequest(sender="b", target="a", term=term, commit=commit), now
        )

    def work(self):
        while (ready := self.ready()) is not None:
            self.persisted(ready)
            if ready.committed:
                self.applied_to(ready.committed[-1].index)


def current_follower():
    follower = Follower()
    follower.append(1.0, 5, commit=5)
    follower.work()
    assert follower.staleness(1.5) == 0.5
    return follower


def test_a_new_server_is_not_current_until_it_has_replayed_the_log():
    follower = Follower()
    follower.heartbeat(1.0)
    assert follower.staleness(1.0) is None
    follower.append(2.0, 10, commit=20)
    follower.work()
    follower.heartbeat(3.0)
    assert follower.staleness(3.0) is None
    follower.append(4.0, 10, commit=20)
    follower.work()
    assert follower.staleness(4.0) == 0


@pytest.mark.parametrize("has_commit", [False, True])
def test_heartbeats_count_only_while_the_follower_applies_entries(has_commit):
    follower = current_follower()
    follower.heartbeat(2.0, commit=5 * has_commit)
    follower.append(3.0, 1, commit=6)
    follower.heartbeat(30.0, commit=6 * has_commit)
    assert follower.staleness(30.0) == 28
    follower.work()
    assert follower.staleness(30.0) == 0


def test_a_heartbeat_reveals_entries_that_have_not_arrived():
    follower = current_follower()
    follower.heartbeat(9.0, commit=6)
    assert follower.staleness(9.0) == 8


def test_a_new_leaders_commit_index_counts_only_within_its_term():
    follower = current_follower()
    follower.heartbeat(8.0, commit=3, term=2)
    follower.append(9.0, 1, commit=5, term=2)
    follower.work()
    assert follower.staleness(9.0) == 8
    follower.heartbeat(10.0, commit=6, term=2)
    follower.append(10.0, 0, commit=6, term=2)
    follower.work()
    assert follower.staleness(10.0) == 0


def test_a_follower_that_is_always_one_entry_behind_is_as_old_as_that_entry():
    follower = current_follower()
    for step in range(1, 3000):
        follower.work()
        follower.append(1.0 + step, 1, commit=5 + step)
    assert follower.staleness(3000.0) == 1


def test_the_state_is_old_until_a_snapshot_is_installed():
    follower = current_follower()
    meta = SnapshotMeta(index=50, term=1, configuration=Configuration())
    follower.step(SnapshotRequest(sender="b", target="a", term=1, meta=meta), 2.0)
    follower.heartbeat(9.0)
    assert follower.staleness(9.0) == 8
    follower.work()
    assert follower.staleness(9.0) == 0


def test_servers_report_lag_and_recovery_over_the_wire():
    async def main():
        # Only the non-voter has short timeouts, so load cannot cause an election.
        machines = await cluster(None, settings=PATIENT)
        machines["d"] = slow = Machine("d", None)
        driver = await slow.start()
        changes = []
        driver.on_lag_change.append(lambda: changes.append(driver.is_lagging))
        driver.pause_applying()
        await add_nonvoter(leader(machines.values()), "d", slow.address)
        await until_async(lambda: driver.leader_address)
        assert not driver.has_leader_contact
        driver.resume_applying()
        await until_async(lambda: driver.has_leader_contact)
        driver.pause_applying()
        await leader(machines.values()).propose(b"unseen")
        await until_async(lambda: driver.is_lagging)
        assert driver.staleness_ms() >= 600
        driver.resume_applying()
        await until_async(lambda: "unseen" in slow.fsm.rows and not driver.is_lagging)
        assert changes[-2:] == [True, False]
        await stop(machines)

    go(main())


def test_a_snapshot_waits_until_a_new_server_can_apply_it():
    async def main():
        machines = await cluster(None, settings=PATIENT)
        first = leader(machines.values())
        for command in b"a", b"b":
            for _ in range(10):
                await first.propose(command)
            await first.snapshot()
        machines["d"] = new = Machine("d", None)
        driver = await new.start()
        driver.pause_applying()
        receive = driver.receive_snapshot = AsyncMock(wraps=driver.receive_snapshot)
        await add_nonvoter(first, "d", new.address)
        await until_async(lambda: receive.called)
        driver.resume_applying()
        await until_async(lambda: "b" in new.fsm.rows)
        assert receive.call_count == 1
        await stop(machines)

    go(main())
