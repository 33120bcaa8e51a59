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
