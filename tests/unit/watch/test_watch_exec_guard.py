"""``exec`` protects the whole service, judged by what a load balancer sees."""

import asyncio
import re
import sys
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
from jumping_time import now, run
from scale import scaled

from pyconsul_client.errors import TransportError

LOCK = "kv/_rexec/locks/web"


@pytest.fixture
def scene(monkeypatch, capsys):
    return Scene(monkeypatch, capsys)


async def strand(scene, world):
    """Leave h0 drained, with an instance that has left the catalog."""
    host = world.hosts["h0"]
    host.code, host.checks = 1, []
    assert (await scene.call(**ONE_BY_ONE))[0] == 2
    host.deregister("web")
    host.code, host.checks = 0, [(2, "passing")]


@pytest.mark.parametrize("seed", range(scaled(120, 3000, quick=30)))
def test_no_generated_run_causes_an_outage_or_hides_a_failure(scene, seed):
    random = Random(seed)

    async def main():
        world = await scene.world(random.randint(2, 5), seed)
        hosts = list(world.hosts.values())
        has_green, held, doomed = random.random() < 0.3, set(), set()
        for host in hosts:
            host.tags = ["blue"]
            host.set_status(random.choice(["passing"] * 4 + ["warning", "critical"]))
            if has_green and random.random() < 0.7:
                host.register("green", ["green"])
            kind = random.choice([""] * 7 + ["maint", "own", "earlier", "traffic"])
            if kind == "maint":
                await world.client.override.set(host.name, node=host.name, drain=True)
            elif kind == "own":
                host.set_node_check("_node_maintenance", "critical")
            elif kind == "earlier":
                rule = {"service": "web", "node": host.name, "drain": True}
                await world.client.override.set(f"exec:{host.name}:1", **rule)
            elif kind == "traffic":
                fail_under_traffic(world, host)
                doomed.add(host.name)
            if kind in ("maint", "own"):
                held.add(host.name)
        for _ in range(random.randint(0, 2)):
            start = random.uniform(0, 90)
            later(start, world.set_leader, False)
            later(start + random.uniform(0.5, 8), world.set_leader, True)
        world.reply_loss = random.choice((0, 0.05))
        lost = [outages(world), outages(world, "green")]

        async def call(delay):
            await asyncio.sleep(delay)
            size = random.randint(1, len(hosts) - 1)
            flags = {"tag": "blue", "max_failures": random.choice((0, 0, 1))}
            flags |= ROLLING | {"health_timeout": 90, "batch": str(size)}
            status, states = await scene.call(**flags)
            assert (status == 0) == (set(states) == {"ok"})
            for node in scene.report["Nodes"]:
                name, host = node["Node"], world.hosts[node["Node"]]
                if node["State"] == "ok":
                    assert host.statuses[-1][1] == "passing"
                    is_serving = name in world.serving("blue")
                    # A second run might already have drained it again.
                    assert second or is_serving == (name not in held)
            return status

        second = [random.uniform(0, 40)] * (not doomed and random.random() < 0.4)
        statuses = await asyncio.gather(*map(call, [0, *second]))
        assert lost == [[], []]
        assert max(starts(world)) <= len(statuses)
        assert held.isdisjoint(world.serving())
        assert set(statuses) <= {0, 2}
        if doomed or not (held or has_green):
            assert set(statuses) == {2 if doomed else 0}
        # No node stays drained by a run that did not change it.
        for rule in world.read("overrides"):
            assert rule["Name"] in (rule["Node"], f"exec:{rule['Node']}:1")
        await asyncio.sleep(300)
        assert world.read("session/list") == []

    run(main)


@pytest.mark.parametrize(
    ("name", "tolerated", "states"),
    [
        ("h0", 0, "unhealthy skipped skipped"),
        ("h0", 1, "unhealthy ok ok"),
        ("h2", 0, "ok ok unhealthy"),
    ],
)
def test_a_release_that_fails_under_traffic(scene, name, tolerated, states):
    async def main():
        world = await scene.world(3)
        fail_under_traffic(world, world.hosts[name])
        result = await scene.call(max_failures=tolerated, **ONE_BY_ONE)
        assert (result, world.drained()) == ((2, states.split()), set())
        assert f"{name}: it passed at first, but then the check up is" in scene.errors

    run(main)


@pytest.mark.parametrize(
    ("change", "states"),
    [
        (lambda host: host.deregister(), "ok ok ok"),
        (lambda host: host.set_node_check("_node_maintenance", "critical"), "ok ok ok"),
        (lambda host: host.deregister("web"), "unhealthy skipped skipped"),
        (
            lambda h: (h.set_status("warning"), later(1, h.set_status, "passing")),
            "unhealthy skipped skipped",
        ),
    ],
    ids=["leaves", "maintenance", "loses its instance", "fails briefly"],
)
def test_what_counts_as_the_failure_of_a_finished_node(scene, change, states):
    async def main():
        world = await scene.world(3)
        host = world.hosts["h0"]
        fail_under_traffic(world, host, lambda: change(host))
        assert (await scene.call(**ONE_BY_ONE))[1] == states.split()

    run(main)


def test_an_instance_in_maintenance_does_not_hide_its_neighbours_failure(scene):
    async def main():
        world = await scene.world(2)
        world.hosts["h0"].register("spare", [])
        rule = {"service": "web", "node": "h0", "service_id": "spare", "drain": True}
        await world.client.override.set("spare", **rule)
        fail_under_traffic(world, world.hosts["h0"])
        assert await scene.call(**ONE_BY_ONE) == (2, ["unhealthy", "skipped"])

    run(main)


def test_without_a_drain_finished_nodes_are_checked_but_nothing_is_locked(scene):
    async def main():
        world = await scene.world(3)
        first, second, _ = world.hosts.values()
        requests = []
        world.on_request = lambda method, target: requests.append(target)
        world.on_start = lambda host: host is second and first.set_status("critical")
        result = await scene.call(batch="1", healthy_for=10)
        assert result == (2, ["unhealthy", "ok", "skipped"])
        assert [target for target in requests if LOCK in target] == []

    run(main)


@pytest.mark.parametrize(
    ("statuses", "flags", "status", "expected"),
    [
        ("passing critical", {}, 0, "h1 h0"),
        ("passing warning", {}, 0, "h1 h0"),
        ("warning critical", {}, 0, "h1 h0"),
        ("critical critical", {}, 0, "h0 h1"),
        ("passing passing critical", {}, 0, "h2 h0 h1"),
        ("passing critical", {"node": "h0"}, 2, ""),
        ("passing critical", {"node": "h0", "allows_outage": True}, 0, "h0"),
        ("passing critical critical", {"node": "h[01]", "batch": "2"}, 0, "h1 h0"),
        ("passing", {}, 0, "h0"),
        ("passing passing", {"batch": "100%"}, 0, "h0 h1"),
    ],
)
def test_the_last_healthy_instance_stays(scene, statuses, flags, status, expected):
    async def main():
        world = await scene.world(len(statuses.split()))
        world.delays = lambda host: [int(host.name[1]) / 10]
        for host, one in zip(world.hosts.values(), statuses.split(), strict=True):
            host.set_status(one)
        await scene.call(is_dry_run=True, **ONE_BY_ONE | flags)
        preview = " ".join(node["Node"] for node in scene.report["Nodes"])
        assert ("would be rejected" in scene.errors) == bool(status)
        assert (await scene.call(**ONE_BY_ONE | flags))[0] == status
        assert (order(world), world.drained()) == (expected, set())
        assert ("-allow-outage" in scene.report["Error"]) == bool(status)
        assert status or preview == expected

    run(main)


@pytest.mark.parametrize(
    ("count", "batch", "status"), [(1, "1", 2), (2, "100%", 0), (2, "1", 0)]
)
def test_a_drain_spares_the_last_unselected_version(scene, count, batch, status):
    async def main():
        world = await scene.world(count)
        for host in world.hosts.values():
            host.register("green", ["green"])
            host.tags = ["blue", host.name]
            host.set_status("passing")
        lost = outages(world, "green")
        assert (await scene.call(tag="blue", batch=batch, **ROLLING))[0] == status
        assert (lost, starts(world)) == ([], [int(not status)] * count)

    run(main)


def test_a_peer_that_enters_maintenance_during_the_drain_stops_the_run(scene):
    async def main():
        world = await scene.world(2)
        later(3, world.hosts["h1"].set_node_check, "_node_maintenance", "critical")
        assert await scene.call(**ONE_BY_ONE) == (2, ["skipped"] * 2)
        assert world.serving() == {"h0"}

    run(main)


def test_a_failed_node_without_an_instance_does_not_exempt_its_peer(scene):
    async def main():
        world = await scene.world(2)
        host = world.hosts["h0"]
        host.checks, world.on_start = [], lambda _: host.deregister("web")
        result = await scene.call(max_failures=1, **ONE_BY_ONE)
        assert (result, world.serving()) == ((2, ["unhealthy", "skipped"]), {"h1"})

    run(main)


@pytest.mark.parametrize(
    ("check", "status", "is_earlier", "state"),
    [
        ("disk", "warning", True, "ok"),
        ("disk", "warning", False, "unhealthy"),
        ("disk", "critical", True, "unhealthy"),
        ("_node_maintenance", "critical", True, "ok"),
        ("_node_maintenance", "critical", False, "unhealthy"),
    ],
)
def test_only_what_preceded_the_command_is_excused(
    scene, check, status, is_earlier, state
):
    async def main():
        world = await scene.world(1)
        world.on_start = lambda host: host.set_node_check(check, status)
        if is_earlier:
            world.on_start(world.hosts["h0"])
        assert (await scene.call(**ROLLING))[1] == [state]

    run(main)


def test_only_a_draining_run_lifts_earlier_drains_and_only_those_of_runs(scene):
    async def main():
        world = await scene.world(3)
        world.hosts["h0"].code = 1
        await scene.call(**ONE_BY_ONE)
        await world.client.override.set("repair", node="h0", drain=True)
        world.hosts["h0"].code = 0
        assert await scene.call(healthy_for=10) == (0, ["ok"] * 3)
        assert "h0 stays drained" in scene.errors
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"] * 3)
        assert "An earlier run left h0 drained (exec:h0:" in scene.errors
        assert [rule["Name"] for rule in world.read("overrides")] == ["repair"]

    run(main)


@pytest.mark.parametrize("is_in_maintenance", [False, True])
def test_a_drained_node_whose_instance_has_left_is_repaired(scene, is_in_maintenance):
    async def main():
        world = await scene.world(3)
        await strand(scene, world)
        lost = outages(world)
        if is_in_maintenance:
            await world.client.override.set("repair", node="h0", drain=True)
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"] * 3)
        assert scene.report["Nodes"][-is_in_maintenance]["Node"] == "h0"
        assert (lost, "h0" in world.serving()) == ([], not is_in_maintenance)
        assert len(world.read("overrides")) == is_in_maintenance

    run(main)


def test_a_pattern_can_select_such_a_node_together_with_its_only_peer(scene):
    async def main():
        world = await scene.world(2)
        await strand(scene, world)
        lost = outages(world)
        assert await scene.call(node="^h", **ONE_BY_ONE) == (0, ["ok"] * 2)
        assert (lost, world.drained()) == ([], set())

    run(main)


@pytest.mark.parametrize("has_left", [True, False])
def test_a_drained_node_whose_agent_is_gone_only_causes_a_warning(scene, has_left):
    async def main():
        world = await scene.world(2)
        await strand(scene, world)
        world.hosts["h0"].set_node_check("serfHealth", "critical")
        if has_left:
            world.hosts["h0"].deregister()
        assert await scene.call(**ONE_BY_ONE) == (0, ["ok"])
        assert "this run does not select it" in scene.errors
        assert await scene.call(node="h0") == (2, [])

    run(main)


@pytest.mark.parametrize("fault", ["none", "election", "restart", "serfHealth"])
def test_runs_take_turns_through_a_restart_of_the_servers(scene, fault):
    async def main():
        world = await scene.world(2)
        lost, began = outages(world), now()

        def refuse(method, target):
            if 8 < now() - began < 30:
                raise TransportError("connection refused")

        if fault == "election":
            later(8, world.set_leader, False)
            later(33, world.set_leader, True)
        elif fault == "restart":
            world.on_request = refuse
        flags = ROLLING | {"drain": 60}
        first = asyncio.create_task(scene.call(node="h0", **flags))
        await asyncio.sleep(1)
        if fault == "serfHealth":
            check = {"CheckID": "serfHealth", "Name": "Serf", "Status": "critical"}
            node = {"Node": "n1", "Address": "127.0.0.1", "Check": check}
            await world.client.catalog.register(node)
        second = asyncio.create_task(scene.call(node="h1", **flags))
        if fault == "serfHealth":
            await asyncio.sleep(5)
            await world.node()
        assert await first == (0, ["ok"])
        assert "Waiting for another run, which holds _rexec/locks/web" in scene.errors
        assert (await second, lost) == ((0, ["ok"]), [])

    run(main)


@pytest.mark.parametrize(("delay", "states"), [(2, "skipped"), (10, "ok")])
def test_no_command_starts_after_the_lock_is_lost(scene, delay, states):
    async def main():
        world = await scene.world(2)
        call = asyncio.create_task(scene.call(**ONE_BY_ONE))
        await asyncio.sleep(delay)
        await world.client.session.destroy(world.read(LOCK)[0]["Session"])
        assert (await call, world.drained()) == ((1, [states, "skipped"]), set())
        assert "lost the lock" in scene.report["Error"]

    run(main)


def test_a_waiting_run_replaces_its_lost_session(scene):
    async def main():
        world = await scene.world(2)
        calls = [asyncio.create_task(scene.call(**ONE_BY_ONE)) for _ in range(2)]
        await asyncio.sleep(2)
        sessions = {one["ID"] for one in world.read("session/list")}
        (waiter,) = sessions - {world.read(LOCK)[0]["Session"]}
        await world.client.session.destroy(waiter)
        assert await asyncio.gather(*calls) == [(0, ["ok"] * 2)] * 2

    run(main)


@pytest.mark.parametrize("delay", [2, 6.5, 12])
def test_a_hangup_finishes_the_current_batch(scene, delay):
    async def main():
        world = await scene.world(2)
        call = asyncio.create_task(scene.call(**ONE_BY_ONE))
        await asyncio.sleep(delay)
        assert scene.caller.hang_up()
        assert (await call, world.drained()) == ((1, ["ok", "skipped"]), set())

    run(main)


@pytest.mark.parametrize(
    ("is_terminal", "flags", "waits"),
    [
        (True, {}, True),
        (False, {}, False),
        (True, {"is_batch_given": True}, False),
        (True, {"node": "h0"}, False),
    ],
)
def test_only_a_person_gets_time_to_cancel(
    scene, monkeypatch, is_terminal, flags, waits
):
    async def main():
        world = await scene.world(2)
        monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
        call = asyncio.create_task(scene.call(**ROLLING, **flags))
        await asyncio.sleep(4 + 5.9 * waits)
        assert bool(world.drained()) != waits
        assert ((await call)[0], "Ctrl+C" in scene.errors) == (0, waits)

    run(main)


def test_the_progress_line_names_the_check_without_a_warning(scene, monkeypatch):
    async def main():
        world = await scene.world(2)
        world.hosts["h0"].checks = [(0.5, "critical"), (8, "passing")]
        monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
        monkeypatch.setenv("COLUMNS", "80")
        assert (await scene.call(is_batch_given=True, **ONE_BY_ONE))[0] == 0
        for text, limit in (
            ("draining", 5),
            ("h0: the check up is critical", 30),
            ("h0: the check up must keep passing", 13),
        ):
            found = re.findall(rf"Batch 1/2 \((\d+)s left\): {text}", scene.errors)
            left = set(map(int, found))
            assert len(left) > 2, scene.errors
            assert limit - 2 <= max(left) <= limit
        assert "Warning" not in scene.errors

    run(main)
