"""Which failed servers the leader remembers, and when it forgets them."""

import asyncio

import pytest
from endpoints_fakes import run
from endpoints_pool import Fleet, node_id, peers, server

from pyconsul.doctor.lost_servers import KEY, decode, dismiss, read_lost
from pyconsul.serf.member import Status
from pyconsul.types.errors import NotFoundError


class Servers(Fleet):
    def __init__(self, count, **tags):
        self.tags = tags
        super().__init__(*(server(number, **tags) for number in range(2, count + 1)))
        self.log.configuration = peers(*range(1, count + 1))
        self.well(*range(2, 10))
        self.log.lead(True)

    async def lose(self, *numbers):
        """Fail the servers, and let autopilot remove them."""
        self.tell("failed", *(server(n, Status.FAILED, **self.tags) for n in numbers))
        await asyncio.sleep(11)
        assert {f"n{number}" for number in numbers} <= set(self.pool.gone)
        assert not {f"n{number}" for number in numbers} & set(await self.lost())
        self.tell("leave", *(server(n, Status.LEFT, **self.tags) for n in numbers))
        await asyncio.sleep(3)

    async def join(self, number, **tags):
        self.tell("join", server(number, **self.tags, **tags))
        await asyncio.sleep(15)

    async def lost(self):
        return [failed.name for failed in await read_lost(self.server)]


def test_each_new_server_replaces_one_lost_server():
    async def main():
        fleet = Servers(5, expect="3")
        await fleet.lose(4)
        await fleet.lose(5)
        assert await fleet.lost() == ["n4", "n5"]
        await fleet.join(6)
        assert await fleet.lost() == ["n5"]
        await fleet.join(7)
        assert fleet.state.get_key(KEY) is None

    run(main)


@pytest.mark.parametrize("new_id", [node_id(5), node_id(55)])
def test_a_server_that_returns_replaces_only_itself(new_id):
    async def main():
        fleet = Servers(5)
        await fleet.lose(4, 5)
        await fleet.join(5, id=new_id)
        assert await fleet.lost() == ["n4"]

    run(main)


def test_a_dismissed_server_needs_no_replacement():
    async def main():
        fleet = Servers(5)
        await fleet.lose(4, 5)
        await dismiss(fleet.server, "n4", datacenter="dc1", token="")
        await asyncio.sleep(15)
        assert await fleet.lost() == ["n5"]
        with pytest.raises(NotFoundError, match="lost servers: n5"):
            await dismiss(fleet.server, "n4", datacenter="dc1", token="")
        await fleet.join(6)
        assert await fleet.lost() == []

    run(main)


def test_a_replacement_can_join_before_the_failed_server_is_removed():
    async def main():
        fleet = Servers(3)
        fleet.tell("failed", server(3, Status.FAILED))
        await asyncio.sleep(3)
        await fleet.join(4)
        await fleet.lose(3)
        assert fleet.state.get_key(KEY) is None

    run(main)


@pytest.mark.parametrize("delay_s", [0, 0.1, 1, 15])
@pytest.mark.parametrize(("size", "expect"), [(3, "0"), (3, "3"), (5, "3")])
def test_a_replacement_can_join_before_the_failure_is_detected(size, expect, delay_s):
    async def main():
        fleet = Servers(size, expect=expect)
        await asyncio.sleep(15)
        fleet.tell("join", server(size + 1, expect=expect))
        await asyncio.sleep(delay_s)
        await fleet.lose(3)
        assert await fleet.lost() == []
        fleet.tell("failed", server(2, Status.FAILED, expect=expect))
        await asyncio.sleep(11)
        assert [one.name for one in decode(fleet.state.get_key(KEY)).servers] == ["n2"]

    run(main)


def test_a_rolling_replacement_and_a_graceful_leave_lose_no_server():
    async def main():
        fleet = Servers(3, expect="3")
        await fleet.join(4)
        await fleet.lose(2)
        fleet.tell("leave", server(3, Status.LEFT))
        await asyncio.sleep(15)
        assert len(fleet.all_peers()) == 2
        assert fleet.state.get_key(KEY) is None

    run(main)


def test_the_old_servers_of_an_upgrade_migration_are_not_lost():
    async def main():
        fleet = Servers(3, pyconsul="0.3.0")
        fleet.tell("update", server(1, pyconsul="0.3.0"))
        fleet.tags = {"pyconsul": "0.2.0"}
        for number in (4, 5):
            await fleet.join(number)
        await fleet.lose(4)
        await fleet.lose(5)
        assert await fleet.lost() == []
        fleet.tags = {"pyconsul": "0.3.0"}
        await fleet.lose(3)
        assert await fleet.lost() == ["n3"]

    run(main)
