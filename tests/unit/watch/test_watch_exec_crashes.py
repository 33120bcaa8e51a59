"""A finished node that crashes and recovers stops a run, but other outages do not."""

from functools import partial
from random import Random

import pytest
from exec_world import Scene, fail_under_traffic, later, starts
from jumping_time import run
from scale import scaled

from pyconsul_toolkit.registration import DRAINING

GUIDE = {"batch": "1", "drain": 10, "healthy_for": 30, "health_timeout": 90}
SETTLED_S = 18
"""Seconds after a command's start at which its node has passed for ``-drain``."""


@pytest.fixture
def scene(monkeypatch, capsys):
    return Scene(monkeypatch, capsys)


def after_start(world, name, seconds, *actions):
    """Call each action that long after the command has started on a host."""

    def on_start(host):
        for action in actions if host.name == name else ():
            later(seconds, action)

    world.on_start = on_start


def interrupt(host, *phases):
    """Take a host through phases of three seconds, after which it passes again."""
    steps = {
        "critical": partial(host.set_status, "critical"),
        "warning": partial(host.set_status, "warning"),
        "missing": partial(host.deregister, "web"),
        "stopping": partial(host.register, "web", [], "critical", DRAINING),
        "left": host.deregister,
        "dead": partial(host.set_node_check, "serfHealth", "critical"),
        "alive": partial(host.set_node_check, "serfHealth", "passing"),
        "maint": partial(host.set_node_check, "_node_maintenance", "critical"),
        "no-maint": partial(host.deregister, check="_node_maintenance"),
        "passing": partial(host.set_status, "passing"),
    }
    for number, phase in enumerate((*phases, "passing")):
        for name in phase.split("+"):
            later(3 * number, steps[name])


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("phases", ["critical", "missing", "warning critical"])
def test_a_crash_during_another_batch_stops_the_run(scene, phases, skips):
    async def main():
        world = await scene.world(3)
        crash = partial(interrupt, world.hosts["h0"], *phases.split())
        after_start(world, "h1", SETTLED_S, crash)
        found = await scene.call(skips_departed=skips, **GUIDE)
        assert found == (2, ["unhealthy", "ok", "skipped"])
        assert "it crashed and recovered" in scene.report["Nodes"][0]["Reason"]
        assert ("Waiting for h0" in scene.errors) == skips
        assert ("rebooted" in scene.errors, world.drained()) == (False, set())

    run(main)


@pytest.mark.parametrize(
    ("phases", "is_reboot"),
    [
        ("warning", False),
        ("stopping missing critical", False),
        ("maint critical no-maint", False),
        ("critical left critical", True),
        ("dead alive+critical", True),
        ("critical dead alive", True),
    ],
)
def test_another_outage_only_gets_a_warning(scene, phases, is_reboot):
    async def main():
        world = await scene.world(3)
        outage = partial(interrupt, world.hosts["h0"], *phases.split())
        after_start(world, "h1", SETTLED_S, outage)
        assert await scene.call(**GUIDE) == (0, ["ok"] * 3)
        assert scene.errors.count("Warning: h0 was down after it had passed") == 1
        assert ("rebooted" in scene.errors) == is_reboot

    run(main)


def test_a_crash_only_gets_a_warning_without_a_drain(scene):
    async def main():
        world = await scene.world(3)
        crash = partial(interrupt, world.hosts["h0"], "critical")
        after_start(world, "h1", SETTLED_S, crash)
        assert await scene.call(**GUIDE | {"drain": None}) == (0, ["ok"] * 3)
        assert "Its problem was: the check up is critical." in scene.errors

    run(main)


@pytest.mark.parametrize(
    ("drain", "start_s", "delay_s"),
    [(10, 2, 1), (10, 2, 12), (10, 25, 24), (0, 0, 2.5)],
)
def test_a_restart_can_make_its_peers_critical(scene, drain, start_s, delay_s):
    async def main():
        world = await scene.world(4)
        for host in world.hosts.values():
            # Without a result, the check from before the command still passes.
            host.checks = [(0.5, "critical"), (start_s, "passing")] * bool(start_s)

        def on_start(host):
            for peer in set(world.hosts.values()) - {host}:
                later(delay_s, interrupt, peer, "critical")

        world.on_start = on_start
        assert await scene.call(**GUIDE | {"drain": drain}) == (0, ["ok"] * 4)

    run(main)


def test_an_outage_of_the_servers_can_make_the_instances_critical(scene):
    async def main():
        world = await scene.world(3)

        def outage():
            world.set_leader(False)
            later(8, interrupt, world.hosts["h0"], "critical")
            later(9, world.set_leader, True)

        after_start(world, "h1", SETTLED_S, outage)
        assert await scene.call(**GUIDE) == (0, ["ok"] * 3)

    run(main)


def test_a_departure_from_the_current_batch_hides_no_crash(scene):
    async def main():
        world = await scene.world(6)
        h0, h1, h2, *_ = world.hosts.values()
        crashes = [
            partial(later, SETTLED_S, interrupt, h, "critical") for h in (h0, h1)
        ]
        after_start(world, "h2", 5, h2.leave, *crashes)
        status, _ = await scene.call(skips_departed=True, **GUIDE | {"batch": "2"})
        assert (status, starts(world)[4:]) == (2, [0, 0])

    run(main)


@pytest.mark.parametrize(("count", "status"), [(2, 0), (3, 2)])
def test_a_quarter_of_the_finished_nodes_can_flap(scene, count, status):
    async def main():
        world = await scene.world(8)
        hosts = list(world.hosts.values())[:count]
        flaps = (partial(interrupt, host, "critical") for host in hosts)
        after_start(world, "h4", SETTLED_S, *flaps)
        assert (await scene.call(**GUIDE | {"batch": "4"}))[0] == status

    run(main)


@pytest.mark.parametrize("seed", range(scaled(20, 500, quick=4)))
def test_a_generated_release_that_keeps_crashing_never_succeeds(scene, seed):
    random = Random(seed)
    period_s = random.uniform(15, 60)

    def crash(host):
        interrupt(host, "critical", "critical")
        later(period_s + 6, crash, host)

    async def main():
        world = await scene.world(random.randint(4, 8), seed)
        for host in world.hosts.values():
            fail_under_traffic(world, host, partial(later, period_s, crash, host))
        assert (await scene.call(**GUIDE | {"batch": "25%"}))[0] == 2

    run(main)
