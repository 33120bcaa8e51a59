"""``exec`` checks the sidecars of the instances that it changes."""

import pytest
from exec_world import ONE_BY_ONE, Scene, fail_under_traffic, later, order, starts
from jumping_time import run

WITHOUT_DRAIN = {"healthy_for": 10, "health_timeout": 30}


@pytest.fixture
def scene(monkeypatch, capsys):
    return Scene(monkeypatch, capsys)


async def mesh(scene, statuses):
    world = await scene.world(len(statuses.split()))
    for host, status in zip(world.hosts.values(), statuses.split(), strict=True):
        host.set_sidecar(status)
    return world


@pytest.mark.parametrize(
    ("flags", "states"),
    [(ONE_BY_ONE, "unhealthy skipped"), (WITHOUT_DRAIN, "unhealthy unhealthy")],
)
@pytest.mark.parametrize(
    "harm",
    [lambda host: host.set_sidecar("critical"), lambda host: host.deregister("proxy")],
    ids=["critical", "deregistered"],
)
def test_a_broken_sidecar_fails_every_run_until_it_passes(scene, flags, states, harm):
    async def main():
        world = await mesh(scene, "passing passing")
        world.on_start = harm
        for _ in range(2):
            assert await scene.call(**flags) == (2, states.split())
        assert "pyconsul kv delete _rexec/sidecars/web/h0" in scene.errors
        world.on_start = lambda host: host.set_sidecar("passing")
        assert await scene.call(**flags) == (0, ["ok"] * 2)
        assert (await world.client.kv.keys("_rexec/sidecars/")).value == []

    run(main)


def test_a_sidecar_that_fails_under_traffic_also_fails_the_next_run(scene):
    async def main():
        world = await mesh(scene, "passing passing passing")
        host = world.hosts["h0"]
        fail_under_traffic(world, host, lambda: host.set_sidecar("critical"))
        for _ in range(2):
            assert await scene.call(**ONE_BY_ONE) == (
                2,
                ["unhealthy", "skipped", "skipped"],
            )
        assert starts(world) == [2, 0, 0]

    run(main)


def test_a_short_period_still_waits_for_the_sidecars_next_check(scene):
    async def main():
        world = await mesh(scene, "passing passing")
        world.on_start = lambda host: later(10.5, host.set_sidecar, "critical")
        assert await scene.call(batch="1", healthy_for=2, health_timeout=20) == (
            2,
            ["unhealthy", "skipped"],
        )

    run(main)


@pytest.mark.parametrize(
    ("statuses", "status", "expected"),
    [
        ("critical critical", 0, "h0 h1"),
        ("passing passing critical", 0, "h2 h0 h1"),
        ("passing critical", 2, "h1"),
    ],
)
def test_a_sidecar_that_never_passed_is_excused_but_does_not_serve(
    scene, statuses, status, expected
):
    async def main():
        world = await mesh(scene, statuses)
        assert ((await scene.call(**ONE_BY_ONE))[0], order(world)) == (status, expected)
        assert "is already failing" in scene.errors

    run(main)


def test_a_drain_of_the_sidecars_names_the_service(scene):
    async def main():
        world = await mesh(scene, "passing passing")
        assert (await scene.call(service="web-proxy", **ONE_BY_ONE))[0] == 2
        assert "Use -service-name=web," in scene.report["Error"]
        assert (starts(world), world.read("overrides")) == ([0, 0], [])
        assert await scene.call(service="web-proxy", **WITHOUT_DRAIN) == (0, ["ok"] * 2)

    run(main)


@pytest.mark.parametrize("subsets", [{}, {"v1": {"Filter": "Service.Meta.v == 1"}}])
def test_subsets_cause_a_warning(scene, subsets):
    async def main():
        world = await mesh(scene, "passing passing")
        resolver = {"Kind": "service-resolver", "Name": "web", "Subsets": subsets}
        await world.client.config.put(resolver)
        assert (await scene.call(is_dry_run=True, **ONE_BY_ONE))[0] == 0
        assert ("has subsets" in scene.errors) == bool(subsets)

    run(main)
