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

from pyconsul.state.tables.kv import KVTable
from pyconsul_replicate.agent_client import Agent
from pyconsul_replicate.blocks import BLOCK_BYTES, block_of
from pyconsul_replicate.cli import REPLICATE
from pyconsul_replicate.config import load
from pyconsul_support.runtime.daemon import cancel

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
def test_a_key_is_copied_once_it_is_released(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        session = (await source.call("PUT session/create", {}))["ID"]
        for verb in "acquire", "release":
            await source.put(f"schema?{verb}={session}", verb)
            await world.run("-once")
            assert ("schema" in await destination.keys()) == (verb == "release")


async def wipe(world):
    await world.source.delete("?recurse")
    assert await world.run("-once") == 14


@both_modes
def test_a_block_ends_after_a_quiet_import_of_nine_tenths(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        for number in range(10, 20):
            await source.put(number)
        await world.run("-once")
        await wipe(world)
        daemon = world.daemon("-reconcile-interval=0s")
        for number, seconds in enumerate([0] * 16 + [300, 25, 25]):
            await source.put(number)
            await asyncio.sleep(seconds)
            assert not world.deleted
        await asyncio.sleep(7)
        assert (world.deleted, daemon.health) == ({"19"}, "ok")


@both_modes
@pytest.mark.parametrize(("limit", "status"), [(0, 14), (1, 0)])
def test_a_single_run_finishes_an_import_within_the_limit(
    scenario, mode, limit, status
):
    @scenario(mode, f"-max-deletes={limit}")
    async def _(world, source, destination):
        await wipe(world)
        for number in range(9):
            await source.put(number)
        assert await world.run("-once") == status
        assert len(world.deleted) == limit


def test_keys_that_a_restore_returns_release_nothing(scenario):
    @scenario()
    async def _(world, source, destination):
        source.save()
        await source.put("newer")
        await world.run("-once")
        await wipe(world)
        source.restore()
        world.daemon()
        await asyncio.sleep(200)
        await wipe(world)
        for number in range(9):
            await source.put(number)
        await asyncio.sleep(200)
        assert world.deleted == {"9"}


def test_deleted_copies_do_not_count_as_returned_keys(scenario):
    @scenario()
    async def _(world, source, destination):
        await wipe(world)
        for number in range(9):
            await destination.delete(number)
        assert (await world.run("-once"), world.deleted) == (14, set())


@both_modes
def test_a_higher_limit_releases_only_what_the_limit_blocked(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        for number in range(4):
            await source.delete(number)
        for limit, status in (2, 14), (3, 14), (4, 0):
            assert await world.run("-once", f"-max-deletes={limit}") == status
        await wipe(world)
        assert await world.run("-once", "-max-deletes=1000") == 14


@pytest.mark.parametrize("is_pyconsul", [True, False])
def test_a_delete_is_replicated_after_its_tombstone_expired(scenario, is_pyconsul):
    @scenario(is_pyconsul=is_pyconsul)
    async def _(world, source, destination):
        source.cluster.server.tombstones.start()
        await source.delete(9)
        await asyncio.sleep(3600)
        assert not source.cluster.state.tombstone_max()
        assert (await world.run("-once"), world.deleted) == (0, {"9"})


def test_a_reimport_without_ids_is_not_taken_for_a_restore(scenario, monkeypatch):
    # Consul's index of a prefix ignores the deletion of a tree that contains it.
    monkeypatch.setattr(KVTable, "_parent_deleted_at", lambda *_: 0)

    @scenario(is_pyconsul=False)
    async def _(world, source, destination):
        await source.delete(0)
        await source.put(10)
        assert await world.run("-once") == 0
        await source.call(f"DELETE kv/{source.tree[:-2]}?recurse")
        assert await world.run("-once") == 14
        for number in range(1, 10):
            await source.put(number)
        await world.run("-once")
        assert (await world.run("-once"), world.deleted) == (0, {"0", "10"})


async def lose_a_key(world, source, idle_s, *, write="unrelated", runs_once=True):
    """Copy a new key, and lose it in a restore after ``idle_s`` quiet seconds."""
    source.cluster.server.tombstones.start()
    source.save()
    await source.put("new")
    for pause_s in (idle_s, 600) if runs_once else (idle_s,):
        assert not runs_once or await world.run("-once") == 0
        await asyncio.sleep(pause_s)
    source.restore()
    await source.call(f"PUT kv/{write}", 1)


@pytest.mark.parametrize("idle_s", [0, 7200])
def test_a_restore_without_ids_is_detected_soon_after_a_pass(scenario, idle_s):
    @scenario(is_pyconsul=False)
    async def _(world, source, destination):
        await lose_a_key(world, source, idle_s)
        for _ in range(2):
            assert (await world.run("-once"), world.deleted) == (14, set())
            await asyncio.sleep(3600)


@pytest.mark.parametrize(
    ("is_daemon", "has_state"), [(True, False), (True, True), (False, True)]
)
def test_an_idle_source_without_ids_causes_no_writes(
    scenario, monkeypatch, tmp_path, is_daemon, has_state
):
    @scenario(is_pyconsul=False)
    async def _(world, source, destination):
        if has_state:
            monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
            # Each simulated process has another port.
            monkeypatch.setattr(Agent, "name", "agent")
        source.cluster.server.tombstones.start()
        source.save()
        await source.put("new")
        assert await world.run("-once") == 0
        before = await destination.call(f"GET {STATUSES}?recurse")
        daemon = is_daemon and world.daemon()
        for _ in range(3):
            await asyncio.sleep(400)
            assert daemon or await world.run("-once") == 0
        assert await destination.call(f"GET {STATUSES}?recurse") == before
        if daemon:
            await cancel(daemon.task)
        source.restore()
        await source.call("PUT kv/unrelated", 1)
        assert (await world.run("-once"), world.deleted) == (14, set())


@pytest.mark.parametrize("is_cut", [False, True])
def test_a_daemon_without_passes_detects_a_restore_without_ids(scenario, is_cut):
    @scenario("-reconcile-interval=0", is_pyconsul=False)
    async def _(world, source, destination):
        daemon = world.daemon()
        await lose_a_key(world, source, 1800, runs_once=False)
        if is_cut:
            source.partition()
            await asyncio.sleep(60)
            source.heal()
        await asyncio.sleep(60)
        assert "new" in await destination.keys()
        assert "was restored" in "".join(daemon.log)


def test_the_change_history_shows_a_restore_without_ids(scenario):
    @scenario()
    async def _(world, source, destination):
        world.missing_routes = ("/identity",)
        await lose_a_key(world, source, 0, write="app/other")
        assert (await world.run("-once"), world.deleted) == (14, set())


def test_a_delete_during_a_long_outage_is_no_restore(scenario):
    @scenario(is_pyconsul=False)
    async def _(world, source, destination):
        source.cluster.server.tombstones.start()
        world.daemon()
        await asyncio.sleep(10)
        source.partition()
        await source.delete(9)
        await asyncio.sleep(1000)
        assert not source.cluster.state.tombstone_max()
        source.heal()
        await asyncio.sleep(60)
        assert world.deleted == {"9"}


@both_modes
def test_replication_resumes_soon_after_a_long_outage(scenario, mode):
    @scenario(mode)
    async def _(world, source, destination):
        world.daemon()
        for site in world.sites:
            site.partition()
            await source.put(site.name)
            await asyncio.sleep(200)
            site.heal()
            await asyncio.sleep(3)
            assert site.name in await destination.keys()


@pytest.mark.parametrize("flag", ["-once", "-verify", "-dry-run"])
def test_a_comparison_leaves_the_pid_file_to_the_daemon(flag):
    config = load(REPLICATE.read(["-prefix=app@dc1", "-pid-file=r.pid", flag]), {})
    assert bool(config.pid_file) == (flag == "-once")


def test_an_exclude_without_a_name_excludes_nothing(scenario):
    @scenario("-exclude=/")
    async def _(world, source, destination):
        assert len(await destination.keys()) == 10


@pytest.mark.parametrize(
    "flag", ["-exclude=/app/1", "-exclude-match=/app/1*", "-exclude-match=re:^/app/1"]
)
def test_an_exclude_can_have_a_leading_slash(scenario, flag):
    @scenario(flag)
    async def _(world, source, destination):
        assert set(await destination.keys()) == set("023456789")


@pytest.mark.parametrize("is_pyconsul", [True, False])
@pytest.mark.parametrize("later", [0, 1])
def test_the_later_edit_wins_despite_different_clocks(scenario, later, is_pyconsul):
    @scenario("-conflict=last", is_pyconsul=is_pyconsul)
    async def _(world, source, destination):
        for side in 1 - later, later:
            await asyncio.sleep(8)
            await world.sites[side].put(1, f"side {side}")
        winner = await world.sites[later if is_pyconsul else 0].keys()
        assert await world.run("-once") == 0
        assert await source.keys() == await destination.keys() == winner
        assert ("cannot tell" in world.last_log) != is_pyconsul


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


async def hide(site, *names):
    await site.restrict(*names)
    for name in names:
        await site.put(name)


@both_modes
@pytest.mark.parametrize(
    ("hidden", "flags", "status"),
    [
        ("secret/a", "", 14),
        ("secret/a", "-exclude=app/tmp/", 14),
        ("secret/a secret/b/c", "-exclude=app/secret/ -exclude=app/tmp/", 0),
        ("secret/a", "-exclude=app/secret/a -exclude=app/sec", 0),
        ("secret/a", "-exclude-match=app/secret/*", 0),
        ("secret/a sé/a", "-exclude=app/secret/ -exclude=app/sé", 0),
        ("secret/a other/a", "-exclude=app/secret/", 14),
        ("secret/a secrets", "-exclude=app/secret/", 14),
        ("secret/a 1/a", "-exclude=app/secret/", 14),
    ],
)
def test_hidden_keys_fail_a_run_unless_excluded(scenario, mode, hidden, flags, status):
    @scenario(mode, *flags.split())
    async def _(world, source, destination):
        await hide(source, *hidden.split())
        await source.put("new")
        assert await world.run("-once") == status
        assert ("skip them with -exclude" in world.last_log) == bool(status)
        assert "new" in await destination.keys()
        assert await world.run("-verify") == (2 if status else 0)


@both_modes
def test_a_daemon_is_unhealthy_while_keys_are_hidden(scenario, mode):
    @scenario(mode, "-exclude=app/secret/")
    async def _(world, source, destination):
        daemon = world.daemon()
        await asyncio.sleep(2)
        await hide(source, "secret/a")
        await asyncio.sleep(2)
        assert (daemon.health, daemon.counters.partly_hidden) == ("ok", False)
        await hide(source, "secret/a", "forgotten")
        await asyncio.sleep(100)
        await source.put(1, "edited")
        await asyncio.sleep(2)
        assert 'ACLs hide keys under "app/"' in daemon.health
        assert (await destination.keys())["1"] == (await source.keys())["1"]
        await source.restrict("secret/a")
        await asyncio.sleep(100)
        assert daemon.health == "ok"
        assert "forgotten" in await destination.keys()


def test_two_way_replication_judges_both_sides_but_no_sibling(scenario):
    @scenario("-conflict=refuse", "-exclude=app/secret/")
    async def _(world, source, destination):
        await source.call("PUT kv/app2/unreadable", 1)
        await hide(destination, "secret/a")
        assert await world.run("-once") == 0
        await hide(destination, "secret/a", "forgotten")
        assert await world.run("-once") == 14


def test_neither_the_first_pass_nor_a_wait_is_a_fault(scenario):
    @scenario()
    async def _(world, source, destination):
        daemon = world.daemon("-wait=10m:20m")
        (row,) = json.loads(daemon.runner.page("/status")[2])
        assert (row["fault"], daemon.health[-6:]) == ("", "behind")
        await asyncio.sleep(2)
        await source.put("new")
        await asyncio.sleep(500)
        assert "new" not in await destination.keys()
        assert daemon.health == "ok"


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
