"""A transparent proxy misses no change, and pays only for those that affect it."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from random import Random

import mesh_histories
import pytest
from deployment.releases import PREVIOUS, RELEASES, ROOT, is_in_history
from mesh_histories import (
    Mesh,
    defaults,
    entry,
    intentions,
    observations,
    register,
    register_proxy,
    resources,
    simulate,
)
from msgspec.structs import replace
from scale import scaled

SEEDS = range(scaled(2, 100))
STEPS = 100
PATHS = ("server", "client", "support", "tools/toolkit", "tools/watch")
HELPERS = ("tests/support", "tests/unit/xds")


@pytest.mark.parametrize("permissions", [False, True], ids=["data", "permissions"])
@pytest.mark.parametrize("seed", SEEDS)
def test_after_generated_changes_a_proxy_equals_a_new_one(seed, permissions):
    async def main():
        mesh, random, states = await Mesh().start(), Random(seed), set()
        for step in range(STEPS):
            await mesh.change(random, permissions=permissions)
            for name, envoy in mesh.envoys.items():
                agent, new = await mesh.connect(name)
                agent.stop()
                assert resources(envoy) == resources(new), (step, name)
                states.add(str(resources(new)))
        assert len(states) > STEPS / 5

    simulate(main)


@pytest.fixture(scope="module")
def previous_release(tmp_path_factory):
    """Return the environment in which Python imports the previous release."""
    if not is_in_history(PREVIOUS):
        pytest.skip("the Git history lacks the previous release")
    directory = tmp_path_factory.mktemp("previous")
    words = ["git", "-C", ROOT, "archive", RELEASES[PREVIOUS], *PATHS, *HELPERS]
    archive = subprocess.run(words, capture_output=True, check=True).stdout
    subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)
    paths = [str(directory / name) for name in (*PATHS, *HELPERS)]
    return os.environ | {"PYTHONPATH": os.pathsep.join(paths), "PYTHONSAFEPATH": "1"}


@pytest.mark.parametrize("seed", SEEDS)
def test_resources_and_indexes_equal_those_of_the_previous_release(
    seed, previous_release
):
    script = Path(mesh_histories.__file__)
    words = [sys.executable, script, str(seed), str(STEPS)]
    output = subprocess.check_output(words, env=previous_release)
    source, expected = json.loads(output)
    assert not Path(source).is_relative_to(ROOT / "server")
    found = simulate(lambda: observations(seed, STEPS))
    for step, (ours, theirs) in enumerate(zip(found, expected, strict=True)):
        assert ours == theirs, step


def test_the_later_entry_decides_between_two_spellings_of_an_upstream():
    gateway = entry("terminating-gateway", "gate", Services=[{"Name": "D"}])
    resolver = entry("service-resolver", "d")

    async def upstreams(*writes):
        mesh = await Mesh().start()
        for write in (intentions("d", a="allow"), *writes):
            await mesh.ask(*write)
        await asyncio.sleep(10)
        return (await mesh.upstreams("a"))[0][0]

    assert simulate(lambda: upstreams(gateway, resolver)) == ["d"]
    assert simulate(lambda: upstreams(resolver, gateway)) == []


async def calling_c():
    """Return a mesh in which ``a`` may call ``c``, and nothing else is allowed."""
    mesh = await Mesh().start()
    await mesh.ask(*intentions("*", **{"*": "deny"}))
    await mesh.ask(*intentions("c", a="allow"))
    await mesh.ask(*register_proxy("x", "1", "c"))
    await asyncio.sleep(10)
    return mesh


UNRELATED = {
    "job": register("y", id="2", service="job"),
    "proxy": register_proxy("y", "2", "e"),
    "intention": intentions("e", other="allow"),
    "service-defaults": defaults("e", is_direct=False),
    "resolver": entry("service-resolver", "e"),
    "gateway": entry("terminating-gateway", "gate", Services=[{"Name": "e"}]),
    "destination": entry(
        "service-defaults", "e", Destination={"Addresses": ["10.9.9.9"], "Port": 1}
    ),
}


@pytest.mark.parametrize("write", UNRELATED)
def test_an_unrelated_write_evaluates_no_query(write):
    async def main():
        mesh, evaluated = await calling_c(), []
        evaluate = mesh.server.evaluate

        def record(method, *args, **options):
            evaluated.append(method)
            return evaluate(method, *args, **options)

        mesh.server.evaluate = record
        await mesh.ask(*UNRELATED[write])
        await asyncio.sleep(10)
        assert evaluated == []
        await mesh.ask(*intentions("c", a="deny"))
        await asyncio.sleep(10)
        assert "Internal.IntentionUpstreams" in evaluated

    simulate(main)


@pytest.mark.parametrize("is_older", [False, True], ids=["current", "older"])
def test_only_the_own_defaults_make_an_upstream_directly_dialed(is_older):
    async def main():
        mesh = await calling_c()
        call = mesh.server.call

        def without_the_field(method, args):
            if method == "ConfigEntry.List":
                args = replace(args, only_dialed_directly=False)
            return call(method, args)

        if is_older:
            mesh.server.call = without_the_field
        _, envoy = await mesh.connect("a")
        for name, is_direct, expected in (
            ("c", False, False),
            ("e", True, False),
            ("C", True, True),
            ("c", False, False),
        ):
            await mesh.ask(*defaults(name, is_direct))
            await asyncio.sleep(10)
            names = envoy.resources["clusters"]
            assert any(one.startswith("passthrough~c.") for one in names) == expected

    simulate(main)
