"""A leader hands over before a planned stop, within a time limit."""

from __future__ import annotations

import asyncio

import pytest
from polling import until_async
from raft_machines import PATIENT, cluster, go, leader, stop

from pyconsul.net.raft.hand_over import hand_over


@pytest.mark.parametrize("silent", [(), (0,), (1,), (0, 1)])
@pytest.mark.parametrize("writes", [0, 50])
def test_a_voter_that_still_writes_takes_over(silent, writes):
    async def main():
        machines = await cluster(None, settings=PATIENT)
        old = leader(machines.values())
        await until_async(lambda: len(old.core.leadership.successors()) == 2)
        others = [m.driver for m in machines.values() if m.driver is not old]
        for position in silent:
            others[position].store.submit = lambda *_: None  # Its disk hangs.
        clock, term = asyncio.get_running_loop().time, old.term
        began, pending = clock(), [old.propose(b"%d" % n) for n in range(writes)]

        assert await hand_over(old, 1.5) is (len(silent) < 2)
        if len(silent) < 2:
            await until_async(lambda: leader(machines.values()))
            await leader(machines.values()).propose(b"next")
            await asyncio.gather(*pending)
            assert clock() - began < 1
            assert old.term == term + 1
        else:
            assert clock() - began < 2
        await stop(machines)
        await asyncio.gather(*pending, return_exceptions=True)

    go(main())


@pytest.mark.parametrize("departing", [(0,), (1,), (0, 1)])
@pytest.mark.parametrize("by_operator", [False, True])
def test_a_departing_server_rejects_the_leadership(departing, by_operator):
    async def main():
        machines = await cluster(None, settings=PATIENT)
        old = leader(machines.values())
        await until_async(lambda: len(old.core.leadership.successors()) == 2)
        others = [m.driver for m in machines.values() if m.driver is not old]
        for position in departing:
            assert not await hand_over(others.pop(position % len(others)), 1.5)
        clock = asyncio.get_running_loop().time
        began = clock()
        if by_operator:
            old.transfer_leadership()
        else:
            assert await hand_over(old, 1.5) is bool(others)
        new = others[0] if others else old
        await until_async(lambda: new.is_leader)
        await until_async(lambda: not new.core.leadership.transfer_target)
        await new.propose(b"next")
        assert clock() - began < 1
        await stop(machines)

    go(main())


def test_a_server_that_stops_during_its_election_passes_the_leadership_on():
    async def main():
        machines = await cluster(None, settings=PATIENT)
        old = leader(machines.values())
        await until_async(lambda: len(old.core.leadership.successors()) == 2)
        target = machines[old.transfer_leadership()].driver
        await until_async(lambda: target.term > old.term, pause=0)
        assert await hand_over(target, 1.5)
        await stop(machines)

    go(main())


@pytest.mark.parametrize("departing", [(0,), (1,), (0, 1)])
def test_a_departing_server_is_the_last_to_campaign(departing):
    async def main():
        machines = await cluster(None, settings=PATIENT)
        old = leader(machines.values())
        await old.propose(b"x")
        await asyncio.sleep(0.5)
        others = [m.driver for m in machines.values() if m.driver is not old]
        for position in departing:
            await hand_over(others[position], 1.5)
        await stop({old.node_id: machines.pop(old.node_id)})
        new = await until_async(lambda: leader(machines.values()), pause=0.2)
        assert new.core.is_departing is (len(departing) == 2)
        await stop(machines)

    go(main())
