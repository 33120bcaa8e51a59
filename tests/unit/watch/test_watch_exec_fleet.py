"""``exec`` follows a fleet that changes during the run."""

import asyncio
from random import Random

import pytest
from exec_world import (
    ONE_BY_ONE,
    ROLLING,
    Scene,
    fail_under_traffic,
    later,
    order,
    outages,
    starts,
)
from jumping_time import run
from scale import scaled

from pyconsul_toolkit.registration import DRAINING


@pytest.fixture
def scene(monkeypatch, capsys):
    return Scene(monkeypatch, capsys)


def tag(world, tags):
    for host, one in zip(world.hosts.values(), tags.split(), strict=True):
        host.tags = [one]
        host.set_status("passing")


@pytest.mark.parametrize("at", [3, 50], ids=["first batch", "last observation"])
def test_a_host_that_joins_gets_the_command(scene, at):
    async def main():
        world = await scene.world(2)
        later(at, world.join, "a")
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"] * 3)
        assert order(world) == "h0 h1 a"

    run(main)


def test_without_healthy_for_the_nodes_are_listed_once(scene):
    async def main():
        world = await scene.world(2)
        later(1, world.join, "a")
        assert await scene.call(batch="1") == (0, ["ok"] * 2)

    run(main)


def test_a_run_at_most_doubles(scene):
    async def main():
        world = await scene.world(2)
        world.on_start = lambda host: world.join(host.name + "x")
        assert await scene.call(**ONE_BY_ONE) == (2, ["ok"] * 4 + ["skipped"] * 2)

    run(main)


def test_a_rejected_instance_stays_unselected(scene):
    async def main():
        world = await scene.world(3)
        tag(world, "blue blue green")
        later(3, tag, world, "blue blue blue")
        later(4, world.join, "z", ["green"])
        assert await scene.call(tag="blue", **ONE_BY_ONE) == (0, ["ok"] * 2)

    run(main)


@pytest.mark.parametrize(
    ("name", "at", "status", "states"),
    [
        ("h1", 3, 0, "left ok ok"),
        ("h0", 3, 0, "left ok ok"),
        ("h0", 12, 2, "skipped skipped unhealthy"),
        ("h0", 25, 0, "ok ok ok"),
    ],
    ids=["waiting", "drained", "unproven", "passed"],
)
def test_a_host_that_leaves(scene, name, at, status, states):
    async def main():
        world = await scene.world(3)
        later(at, world.hosts[name].leave)
        result, found = await scene.call(**ONE_BY_ONE)
        assert (result, sorted(found)) == (status, states.split())
        assert bool(world.read("overrides")) == bool(status)
        assert scene.errors.count("Warning: h0 left the cluster") == (at == 25)

    run(main)


@pytest.mark.parametrize(
    ("leaves", "result"),
    [(True, (0, ["ok"] * 3)), (False, (2, ["unhealthy", "skipped", "skipped"]))],
)
def test_a_finished_host_stops_its_service_before_it_leaves(scene, leaves, result):
    async def main():
        world, seen = await scene.world(3), []
        host = world.hosts["h0"]

        def shut_down():
            host.register("web", [], "critical", DRAINING)
            later(3, lambda: seen.append(world.serving()))
            later(5, host.deregister, "web")
            if leaves:
                later(8, host.leave)

        fail_under_traffic(world, host, shut_down)
        assert (await scene.call(**ONE_BY_ONE), seen) == (result, [{"h1", "h2"}])

    run(main)


def restart_under_traffic(world, back_s, first=DRAINING):
    """Restart the first host's child as a rollout does, during the next drain."""
    host = world.hosts["h0"]

    def restart():
        host.register("web", [], "critical", first)
        later(5, host.register, "web", [], "critical", "the child is starting")
        later(back_s, host.set_status, "passing")

    fail_under_traffic(world, host, restart)


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize(
    ("first", "back_s", "timeout_s", "is_ok"),
    [
        (DRAINING, 8, 60, True),
        (DRAINING, 55, 60, True),
        (DRAINING, 65, 60, False),
        (DRAINING, 20, 15, False),
        ("the TCP probe failed", 8, 60, False),
    ],
)
def test_a_finished_host_drains_and_passes_again(
    scene, first, back_s, timeout_s, is_ok, skips
):
    async def main():
        world = await scene.world(3)
        restart_under_traffic(world, back_s, first)
        options = ONE_BY_ONE | {"health_timeout": timeout_s, "skips_departed": skips}
        failed = (2, ["unhealthy", "skipped", "skipped"])
        assert await scene.call(**options) == ((0, ["ok"] * 3) if is_ok else failed)
        assert starts(world) == ([1, 1, 1] if is_ok else [1, 0, 0])
        passed_at = world.hosts["h0"].statuses[-1][0]
        assert all(at > passed_at for at in world.hosts["h1"].starts)

    run(main)


@pytest.mark.parametrize("end", ["leaves late", "reboots"])
def test_a_drain_excuses_no_departure_of_a_finished_host(scene, end):
    async def main():
        world = await scene.world(3)
        host = world.hosts["h0"]

        def go_down():
            host.register("web", [], "critical", DRAINING)
            if end == "leaves late":
                later(45, host.leave)
            else:
                later(10, host.set_node_check, "serfHealth", "critical")
                later(20, host.set_node_check, "serfHealth", "passing")
                later(22, host.set_status, "passing")

        fail_under_traffic(world, host, go_down)
        result = await scene.call(**ONE_BY_ONE | {"health_timeout": 60})
        assert result == (2, ["unhealthy", "skipped", "skipped"])

    run(main)


@pytest.mark.parametrize(
    ("status", "state"), [("passing", "ok"), ("critical", "unhealthy")]
)
def test_a_finished_host_that_reboots_must_pass_again(scene, status, state):
    async def main():
        world = await scene.world(3)
        later(25, world.hosts["h0"].leave)
        later(40, lambda: world.join("h0").set_status("critical"))
        later(55, lambda: world.hosts["h0"].set_status(status))
        assert (await scene.call(**ONE_BY_ONE))[1][0] == state

    run(main)


def test_a_departure_that_empties_the_service_is_a_failure(scene):
    async def main():
        world = await scene.world(1)
        fail_under_traffic(world, world.hosts["h0"], world.hosts["h0"].leave)
        assert await scene.call(**ROLLING) == (2, ["unhealthy"])

    run(main)


def test_a_host_that_returns_gets_the_command(scene):
    async def main():
        world = await scene.world(3)
        later(3, world.hosts["h1"].leave)
        later(35, world.join, "h1")
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"] * 3)
        assert starts(world) == [1, 1, 1]

    run(main)


@pytest.mark.parametrize(
    ("at", "result"), [(1, (2, ["skipped", "left"])), (12, (0, ["ok", "left"]))]
)
def test_a_drain_ends_promptly_when_the_only_peer_leaves(scene, at, result):
    async def main():
        world, seen = await scene.world(2), []
        later(at, world.hosts["h1"].leave)
        later(at + 2, lambda: seen.append(world.serving()))
        assert await scene.call(**ONE_BY_ONE) == result
        await asyncio.sleep(2)
        assert seen == [{"h0"}]

    run(main)


def test_the_ways_past_a_permanently_broken_host(scene):
    async def main():
        world = await scene.world(3)
        world.hosts["h1"].checks = []
        world.hosts["h1"].set_status("critical")
        for flags, status, states in (
            ({}, 2, "unhealthy skipped skipped"),
            ({"max_failures": 1}, 2, "unhealthy ok ok"),
            ({"filter": 'Node.Node != "h1"'}, 0, "ok ok"),
        ):
            assert await scene.call(**flags, **ONE_BY_ONE) == (status, states.split())
        await world.client.override.set("repair", node="h1", drain=True)
        assert await scene.call(**ONE_BY_ONE) == (2, ["ok", "ok", "unhealthy"])

    run(main)


def test_a_crashed_agent_goes_last(scene):
    async def main():
        world = await scene.world(3)
        world.hosts["h0"].receive = lambda _: None
        world.hosts["h0"].set_node_check("serfHealth", "critical")
        assert await scene.call(**ONE_BY_ONE) == (2, ["ok", "ok", "silent"])

    run(main)


@pytest.mark.parametrize(
    ("tags", "flags", "lost"),
    [
        ("blue blue green green", {"batch": "2"}, 0),
        ("blue blue green", {"tag": "blue"}, 0),
        ("blue green", {"batch": "1"}, 1),
    ],
)
def test_a_tag_of_an_override_is_guarded_if_two_hosts_have_it(scene, tags, flags, lost):
    async def main():
        world = await scene.world(len(tags.split()))
        tag(world, tags)
        await world.client.override.set(
            "l", service="web", tag="blue", add_tags=["Live"]
        )
        found = outages(world, "Live")
        assert ((await scene.call(**flags, **ROLLING))[0], len(found)) == (0, lost)

    run(main)


def test_during_an_outage_only_the_first_repaired_host_is_resumed_early(scene):
    async def main():
        world, seen = await scene.world(2), []
        for host in world.hosts.values():
            host.set_status("critical")
        world.on_start = lambda _: later(6, lambda: seen.append(world.serving()))
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"] * 2)
        assert seen == [{"h0"}, {"h0"}]

    run(main)


@pytest.mark.parametrize(
    ("status", "state"), [("passing", "unknown"), ("critical", "unhealthy")]
)
def test_a_cancelled_run_calls_only_a_failing_node_unhealthy(scene, status, state):
    async def main():
        world = await scene.world(2)
        world.hosts["h0"].checks = [(1, status)]
        later(12, lambda: scene.work.cancel())
        assert await scene.call(**ONE_BY_ONE) == (1, [state, "skipped"])
        assert world.drained() == {"h0"}

    run(main)


@pytest.mark.parametrize("seed", range(scaled(60, 1000, quick=6)))
def test_random_scaling_causes_no_outage_and_no_false_success(scene, seed):
    async def main():
        random = Random(seed)
        world = await scene.world(count := random.randint(3, 6), seed)
        lost = outages(world)

        async def scale():
            for number in range(100):
                await asyncio.sleep(random.uniform(2, 60))
                if random.random() < 0.6:
                    world.join(f"x{number}")
                else:
                    random.choice(list(world.hosts.values())).leave()

        task = asyncio.create_task(scale())
        status, _ = await scene.call(batch=random.choice("12"), **ROLLING)
        task.cancel()
        assert lost == []
        assert max(starts(world)) <= 1
        assert sum(starts(world)) <= 2 * count
        assert status == 2 or all(world.hosts[name].starts for name in world.serving())

    run(main)
