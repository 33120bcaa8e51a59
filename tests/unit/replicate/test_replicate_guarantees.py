"""Single scenarios of the real replicator against in-memory servers."""

import asyncio
import hashlib
import json
from base64 import b64decode
from random import Random

import msgspec
import pytest
from jumping_time import run
from replicate_simulation import World

from pyconsul_replicate.blocks import BLOCK_BYTES, block_of

STATUSES = "kv/service/consul-replicate/statuses/"
both_modes = pytest.mark.parametrize("mode", ["-once=false", "-conflict=refuse"])


@pytest.fixture
def scenario(monkeypatch):
    """Run the decorated function after the keys 0 to 9 have been replicated."""

    def start(*flags, **options):
        async def main(body):
            async with World(monkeypatch, *flags, **options) as world:
                for number in range(10):
                    await world.source.put(number)
                assert await world.run("-once") == 0
                await body(world, *world.sites)

        return lambda body: run(lambda: main(body))

    return start


@pytest.mark.parametrize("count", [200, 20_000])
def test_a_block_is_bounded_and_covers_its_keys(count):
    keys = [f"app/{number}" for number in range(count)]
    blocked = set(Random(0).sample(keys, count // 3))
    block = block_of("why", blocked, keys)
    covered = set(filter(block.covers, keys))
    assert covered == blocked if count == 200 else covered > blocked
    assert len(msgspec.json.encode(block.ranges)) <= BLOCK_BYTES


@both_modes
def test_a_block_ends_by_return_or_acceptance(scenario, mode, capsys):
    @scenario(mode, "-max-deletes=3")
    async def _(world, source, destination):
        daemon = world.daemon("-reconcile-interval=0s")
        for number in range(5):
            await asyncio.sleep(3)
            await source.delete(number)
        await asyncio.sleep(600)
        assert await world.run("-once") == 14
        assert "refusing 2 deletes: the limit is 3" in daemon.health
        await source.put(3)
        await asyncio.sleep(3)
        await source.delete(3)
        await asyncio.sleep(3)
        assert await world.accept(is_confirmed=False) == 2
        assert "\n- backup/app/4\nNothing was deleted" in capsys.readouterr().out
        assert set(await destination.keys()) == set("456789")
        assert await world.accept() == 0
        await asyncio.sleep(5)
        assert (daemon.health, set(await destination.keys())) == ("ok", set("56789"))


@both_modes
def test_a_grace_period_does_not_conceal_an_emptied_source(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        world.daemon("-delete-after=30s")
        await source.delete("?recurse")
        await asyncio.sleep(5)
        await source.put("heartbeat")
        await asyncio.sleep(200)
        assert len(await destination.keys()) == 11


@both_modes
def test_the_last_key_is_deleted(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        daemon = world.daemon()
        for number in range(10):
            await source.delete(number)
            await asyncio.sleep(2)
        assert (daemon.health, await destination.keys()) == ("ok", {})


@both_modes
@pytest.mark.parametrize("size", [1, 450_000])
def test_changes_flow_past_an_unwritable_key(scenario, mode, size):
    @scenario(mode)
    async def _(world, source, destination):
        await destination.restrict("1", access="read")
        daemon = world.daemon()
        await source.put(1, "x" * size)
        for name in "new", "newer":
            await source.put(name)
            await asyncio.sleep(2)
            assert name in await destination.keys()
            assert 'needs key:write on "backup/app/1"' in daemon.health
        await destination.restrict()
        await asyncio.sleep(70)
        assert (daemon.health, await destination.keys()) == ("ok", await source.keys())


@both_modes
def test_a_released_lock_is_not_copied(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        session = (await source.call("PUT session/create", {}))["ID"]
        for verb in "acquire", "release":
            await source.put(f"lock?{verb}={session}", "holder")
        await world.run("-once")
        assert "lock" not in await destination.keys()
        await source.put("lock", "ordinary data")
        await world.run("-once")
        assert "lock" in await destination.keys()


@pytest.mark.parametrize(
    "flag", ["-exclude=/app/1", "-exclude-match=/app/1*", "-exclude-match=re:^/app/1"]
)
def test_an_exclude_can_have_a_leading_slash(scenario, flag):
    @scenario(flag)
    async def _(world, source, destination):
        assert set(await destination.keys()) == set("023456789")


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize("later", [0, 1])
def test_the_later_edit_wins_despite_different_clocks(scenario, later, has_history):
    @scenario("-conflict=last", has_history=has_history)
    async def _(world, source, destination):
        for side in 1 - later, later:
            await asyncio.sleep(8)
            await world.sites[side].put(1, f"side {side}")
        winner = await world.sites[later if has_history else 0].keys()
        assert await world.run("-once") == 0
        assert await source.keys() == await destination.keys() == winner
        assert ("cannot tell" in world.last_log) != has_history


@pytest.mark.parametrize("rule", ['session_prefix ""', "leader/"])
def test_a_standby_that_could_not_take_over_is_unhealthy(scenario, rule):
    @scenario()
    async def _(world, source, destination):
        world.daemon("-leader")
        await asyncio.sleep(2)
        standby = world.daemon("-leader")
        await asyncio.sleep(20)
        assert (standby.health, standby.counters.lag_seconds) == ("ok", 0)
        rules = destination.rules
        (line,) = (line for line in rules.splitlines() if rule in line)
        destination.rules = rules.replace(line, line.replace("write", "read"))
        await destination.restrict()
        await asyncio.sleep(40)
        assert "cannot take part in the leader election" in standby.health
        destination.rules = rules
        await destination.restrict()
        await asyncio.sleep(40)
        assert standby.health == "ok"


def test_a_wholly_hidden_source_is_an_error(scenario):
    @scenario("-allow-mass-delete")
    async def _(world, source, destination):
        daemon = world.daemon()
        await asyncio.sleep(2)
        source.rules += 'key_prefix "app/" { policy = "deny" }'
        await source.restrict()
        await source.put("new")
        await asyncio.sleep(2)
        assert 'needs key:read on "app/"' in daemon.health
        assert await world.run("-verify") == 14
        assert len(await destination.keys()) == 10


def test_an_earlier_status_key_without_a_datacenter_is_continued(scenario):
    @scenario("-conflict=refuse")
    async def _(world, source, destination):
        name = hashlib.md5(b"dc1\napp\n\nbackup/app").hexdigest()
        for site in world.sites:
            (row,) = await site.call(f"GET {STATUSES}?recurse")
            state = json.loads(b64decode(row["Value"]).replace(b'"dc2"', b'""'))
            for side in state["TwoWay"]["Mine"], state["TwoWay"]["Other"]:
                del side["StatusIndex"], side["Census"]
            await site.call(f"DELETE kv/{row['Key']}")
            await site.call(f"PUT {STATUSES}{name}", state)
        await source.put(1, "edited")
        await destination.delete(2)
        assert await world.run("-once") == 0
        assert await source.keys() == await destination.keys()
        assert "2" not in await source.keys()


@pytest.mark.parametrize(("seen", "status"), [(20, 0), (9000, 14)])
def test_an_earlier_one_way_status_key_is_continued(scenario, seen, status):
    @scenario()
    async def _(world, source, destination):
        stored = {
            "LastReplicated": seen, "Source": "app", "Destination": "backup/app",
            "Datacenter": "dc1", "Into": "", "SourceIndex": seen, "Cluster": "1",
            "Origin": False,
        }  # fmt: skip
        name = hashlib.md5(b"app-backup/app").hexdigest()
        await destination.call(f"PUT {STATUSES}{name}", stored)
        await source.delete(2)
        assert await world.run("-once") == status
        assert ("2" in await destination.keys()) == bool(status)
