"""The three guarantees of ``exec`` hold while hosts leave and lose power."""

import asyncio
import uuid
from functools import partial
from random import Random

import pytest
from exec_world import ONE_BY_ONE, ROLLING, Scene, fail_under_traffic, later, starts
from jumping_time import now, run
from scale import scaled

SKIPPING = {"skips_departed": True, **ONE_BY_ONE}


@pytest.fixture
def scene(monkeypatch, capsys):
    return Scene(monkeypatch, capsys)


def states(scene):
    return {node["Node"]: node["State"] for node in scene.report["Nodes"]}


def give_id(host):
    host.id = str(uuid.uuid4())
    host.set_status("passing")


@pytest.mark.parametrize("how", ["leave", "shut_down", "lose_power"])
@pytest.mark.parametrize(
    "at", [1, 6.5, 12, 25], ids=["drain", "command", "checks", "finished"]
)
def test_a_departure_in_any_phase_has_one_outcome_with_the_flag(scene, how, at):
    async def main():
        world = await scene.world(3)
        later(at, getattr(world.hosts["h0"], how))
        assert (await scene.call(**SKIPPING))[0] == 0
        assert states(scene) == {"h0": "departed", "h1": "ok", "h2": "ok"}
        assert world.read("overrides") == []

    run(main)


@pytest.mark.parametrize(
    ("how", "at", "state"),
    [
        ("lose_power", 1, "silent"),
        ("lose_power", 25, "unhealthy"),
        ("leave", 12, "unhealthy"),
    ],
)
def test_without_the_flag_the_message_names_the_remedies(scene, how, at, state):
    async def main():
        world = await scene.world(3)
        later(at, getattr(world.hosts["h0"], how))
        assert ((await scene.call(**ONE_BY_ONE))[0], states(scene)["h0"]) == (2, state)
        assert states(scene)["h2"] == "skipped"
        for remedy in "-skip-departed", "force-leave", "advertise_reconnect_timeout":
            assert remedy in scene.errors

    run(main)


@pytest.mark.parametrize("how", ["shut_down", "lose_power"])
@pytest.mark.parametrize("when", ["command", "traffic"])
def test_a_release_that_kills_its_hosts_stops_after_two_batches(scene, how, when):
    async def main():
        world = await scene.world(5)
        if when == "command":
            world.on_start = lambda host: later(2, getattr(host, how))
        else:
            for host in world.hosts.values():
                fail_under_traffic(world, host, getattr(host, how))
        # The drain is longer than gossip needs to detect a failure.
        assert (await scene.call(**SKIPPING | {"drain": 15}))[0] == 2
        assert starts(world) == [1, 1, 0, 0, 0]
        assert "might be killing the hosts" in scene.report["Error"]
        assert world.read("overrides") == []

    run(main)


@pytest.mark.parametrize("how", ["leave", "shut_down"])
@pytest.mark.parametrize("at", [30, 42, 50])
def test_one_scale_in_of_two_batches_does_not_stop_the_run(scene, how, at):
    async def main():
        world = await scene.world(4)
        later(at, getattr(world.hosts["h0"], how))
        later(at + 2, getattr(world.hosts["h1"], how))
        assert await scene.call(**SKIPPING) == (0, ["departed"] * 2 + ["ok"] * 2)

    run(main)


@pytest.mark.parametrize("how", ["leave", "shut_down"])
@pytest.mark.parametrize("delay", [1, 8, 16])
def test_a_release_whose_hosts_leave_after_they_pass_stops_the_run(scene, how, delay):
    async def main():
        world = await scene.world(5)
        for host in world.hosts.values():
            fail_under_traffic(world, host, partial(later, delay, getattr(host, how)))
        assert (await scene.call(**SKIPPING))[0] == 2
        assert starts(world)[3:] == [0, 0]
        assert "might be killing the hosts" in scene.report["Error"]

    run(main)


@pytest.mark.parametrize("then", ["nothing", "maintenance", "replacement", "stop"])
def test_a_finished_host_that_fails_a_check_and_leaves_has_failed(scene, then):
    async def main():
        world = await scene.world(3)
        give_id(host := world.hosts["h0"])

        def on_start(one):
            if one.name == "h1" and then == "stop":
                later(1, host.set_status, "critical")
                later(4, host.deregister, "web")
                later(25, host.leave)
            elif one.name == "h1":
                later(1, host.shut_down)
                if then == "maintenance":
                    later(4, host.set_node_check, "_node_maintenance", "critical")
                elif then == "replacement":
                    later(10, lambda: give_id(world.join("h0")))

        world.on_start = on_start
        assert await scene.call(**ONE_BY_ONE) == (2, ["unhealthy", "ok", "skipped"])
        reason = "is missing" if then == "stop" else "the check up is critical"
        assert reason in scene.report["Nodes"][0]["Reason"]

    run(main)


@pytest.mark.parametrize(("seconds", "state"), [(8, "ok"), (35, "unhealthy")])
def test_an_orderly_stop_during_another_batch_has_30_seconds(scene, seconds, state):
    async def main():
        world = await scene.world(3)
        world.hosts["h1"].seconds = 40
        later(30, world.hosts["h0"].deregister, "web")
        later(30 + seconds, world.hosts["h0"].leave)
        assert (await scene.call(**ONE_BY_ONE))[1][0] == state

    run(main)


@pytest.mark.parametrize("leaves", [False, True])
def test_a_finished_host_that_recovers_during_a_batch_gets_a_warning(scene, leaves):
    async def main():
        world = await scene.world(3)
        later(29, world.hosts["h0"].set_status, "critical")
        later(32, world.hosts["h0"].set_status, "passing")
        if leaves:
            later(35, world.hosts["h0"].leave)
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"] * 3)
        assert scene.errors.count("Warning: h0 was down after it had passed") == 1

    run(main)


def test_a_run_whose_nodes_have_all_departed_says_why_it_fails(scene):
    async def main():
        world = await scene.world(1)
        later(12, world.hosts["h0"].leave)
        assert await scene.call(**SKIPPING) == (2, ["departed"])
        assert "needs at least one passing node" in scene.report["Error"]

    run(main)


def test_a_finished_host_that_fails_and_stays_stops_the_run_with_the_flag(scene):
    async def main():
        world, began = await scene.world(3), now()
        fail_under_traffic(world, world.hosts["h0"])
        assert await scene.call(**SKIPPING) == (2, ["unhealthy", "skipped", "skipped"])
        assert (now() - began < 60, world.drained()) == (True, set())

    run(main)


@pytest.mark.parametrize(
    ("status", "state"), [("passing", "ok"), ("critical", "unhealthy")]
)
def test_a_departed_host_that_returns_must_pass_its_checks(scene, status, state):
    async def main():
        world = await scene.world(3)
        later(12, world.hosts["h0"].leave)
        later(25, lambda: world.join("h0").set_status(status))
        assert ((await scene.call(**SKIPPING))[0] == 0) == (state == "ok")
        assert (states(scene)["h0"], world.hosts["h0"].starts) == (state, [])

    run(main)


@pytest.mark.parametrize(("at", "skips"), [(12, True), (25, True), (25, False)])
def test_a_new_host_with_the_name_of_a_departed_one_gets_the_command(scene, at, skips):
    async def main():
        world = await scene.world(3)
        give_id(world.hosts["h0"])
        later(at, world.hosts["h0"].leave)
        later(at + 10, lambda: give_id(world.join("h0")))
        assert await scene.call(skips_departed=skips, **ONE_BY_ONE) == (0, ["ok"] * 3)
        assert (starts(world), world.read("overrides")) == ([1, 1, 1], [])

    run(main)


@pytest.mark.parametrize("how", ["leave", "lose_power"])
def test_a_departed_host_loses_the_drain_of_an_earlier_run(scene, how):
    async def main():
        world = await scene.world(2)
        world.hosts["h0"].code = 1
        await scene.call(**ONE_BY_ONE)
        getattr(world.hosts["h0"], how)()
        await asyncio.sleep(20)
        await scene.call(is_dry_run=True, **SKIPPING)
        assert [node["Node"] for node in scene.report["Nodes"]] == ["h1"]
        assert len(world.read("overrides")) == 1
        assert await scene.call(**SKIPPING) == (0, ["departed", "ok"])
        assert "lifts the drain if it has departed" in scene.errors
        assert world.read("overrides") == []

    run(main)


def test_the_flag_spares_the_last_peer_of_a_host_that_died_during_the_run(scene):
    async def main():
        world = await scene.world(2)
        world.on_start = lambda host: later(2, host.lose_power)
        assert await scene.call(**SKIPPING) == (2, ["departed", "skipped"])
        assert world.serving() == {"h1"}

    run(main)


def test_a_percentage_counts_only_live_nodes(scene):
    async def main():
        world = await scene.world(8)
        for number, host in enumerate(world.hosts.values()):
            host.code = 1
            if number > 2:
                host.lose_power(0)
        await asyncio.sleep(1)
        status, _ = await scene.call(batch="25%", **ROLLING)
        assert (status, sum(starts(world))) == (2, 1)

    run(main)


@pytest.mark.parametrize("code", [0, 1])
@pytest.mark.parametrize("count", [1, 3])
def test_a_whole_service_serves_again_as_soon_as_its_checks_pass(scene, count, code):
    async def main():
        world = await scene.world(count)
        for host in world.hosts.values():
            host.code, host.checks = code, []
        call = asyncio.create_task(scene.call(**ROLLING))
        await asyncio.sleep(10)
        assert world.serving() == world.hosts.keys()
        assert (await call)[0] == 2 * code

    run(main)


def test_the_only_live_instance_serves_again_beside_an_idle_colour(scene):
    async def main():
        world = await scene.world(2)
        world.hosts["h0"].tags = ["blue"]
        world.hosts["h0"].set_status("passing")
        await world.client.override.set("l", service="web", tag="blue", add_tags=["l"])
        call = asyncio.create_task(scene.call(tag="blue", **ROLLING))
        await asyncio.sleep(11)
        assert (world.serving("l"), (await call)[0]) == ({"h0"}, 0)

    run(main)


@pytest.mark.parametrize("seed", range(scaled(100, 2000, quick=12)))
def test_the_guarantees_hold_while_generated_hosts_depart(scene, seed):
    random, skips = Random(seed), bool(seed % 2)

    async def main():
        world = await scene.world(random.randint(1, 6), seed)
        hosts, harm = list(world.hosts.values()), []
        victims = random.sample(hosts, random.randint(0, min(2, len(hosts))))
        for host in victims:
            how = random.choice((host.leave, host.shut_down, host.lose_power))
            later(random.uniform(0, 18 * len(hosts)), how)
        for host in hosts:
            host.code = int(random.random() < 0.1)

        def on_start(_):
            for one in hosts:
                is_earlier = one.ended_at and now() - one.ended_at > 5
                if is_earlier and one.code and not (skips and one.is_gone):
                    harm.append(f"a batch started after {one.name} had failed")

        async def observe():
            idle_s = 0
            while True:
                await asyncio.sleep(1)
                is_idle = not world.serving() and any(
                    one.ended_at
                    and not one.is_gone
                    and one.statuses[-1][1] == "passing"
                    for one in hosts
                )
                idle_s = (idle_s + 1) * is_idle
                if idle_s > 3:
                    harm.append("a passing instance stayed drained during an outage")

        world.on_start, observer = on_start, asyncio.create_task(observe())
        batch = random.choice(("1", "2", "50%", "100%"))
        status, _ = await scene.call(batch=batch, skips_departed=skips, **ROLLING)
        observer.cancel()
        assert (harm, max(starts(world)) <= 1) == ([], True)
        found = states(scene)
        if status == 0:
            live = [host for host in hosts if not host.is_gone]
            assert all(one.has_passed_for(10) and not one.code for one in live)
            assert world.read("overrides") == []
        drained = {rule["Node"] for rule in world.read("overrides")}
        assert "departed" not in {found[name] for name in drained}
        if skips and len(victims) < 2 < len(hosts) and not any(h.code for h in hosts):
            assert status == 0

    run(main)
