"""Several tools with one ``register`` ID leave the instance to its owner."""

import asyncio

import pytest
from jumping_time import run
from owner_world import BLUE, DRAIN_S, GREEN, TTL_S, Tool, World
from scale import scaled


def in_world(monkeypatch, scenario, seed=0):
    async def main():
        world = World(monkeypatch, seed)
        try:
            await scenario(world)
        finally:
            await world.close()
        assert not world.problems, "\n".join([*world.history, *world.problems[:3]])

    run(main)


async def serving(world, **options):
    tool = Tool(world, is_server=True, **options)
    tool.listen()
    await world.wait(2)
    return tool


def act(world):
    """Start a tool, or disturb a running one."""
    random, tools = world.random, world.running()
    if len(tools) < random.choice((1, 2, 4)):
        tool = Tool(
            world,
            is_server=random.random() < 0.5,
            once=random.random() < 0.4,
            port=random.choice((BLUE, BLUE, BLUE, GREEN)),
            scope=random.choice(("host", "host", f"container {len(world.tools)}")),
        )
        if random.random() < 0.6:
            asyncio.get_running_loop().call_later(random.uniform(0, 3), tool.listen)
        return f"start {tool}"
    tool = random.choice(tools)
    actions = {"kill": tool.kill, "lose the instance beside": world.lose_instance}
    if tool.awake.is_set():
        actions |= {name: getattr(tool, name) for name in ("stop", "exit", "crash")}
        actions |= {"hang": tool.hang, "heal the child of": tool.listen}
        actions["hang the child of"] = lambda: tool.listen(False)
    else:
        actions["resume"] = tool.resume
        actions["resume and exit"] = lambda: (tool.resume(), tool.exit())
    name = random.choice(sorted(actions))
    actions[name]()
    return f"{name} {tool}"


@pytest.mark.parametrize("seed", range(scaled(100, 3000, quick=10)))
def test_generated_histories(monkeypatch, seed):
    async def scenario(world):
        random = world.random
        world.delay_s = random.choice((0.005, 0.04))
        for _ in range(30):
            world.history.append(
                f"{asyncio.get_running_loop().time():.2f}: {act(world)}"
            )
            await world.wait(random.choice((0, 0.02, 0.3, 2, 4, TTL_S + 2)))
            if random.random() < (0.5 if world.tools[-1].was_alone else 0.15):
                await world.settle()
        await world.settle()

    in_world(monkeypatch, scenario, seed)


@pytest.mark.parametrize("once", [False, True])
def test_only_a_tool_without_once_lists_a_hanging_child(monkeypatch, once):
    async def scenario(world):
        tool = Tool(world, is_server=True, once=once)
        await world.wait(1)
        assert world.status == ("absent" if once else "critical")
        world.lose_instance()  # The agent does this after ten minutes.
        await world.wait(TTL_S / 3 + 1)
        assert world.status == ("absent" if once else "critical")
        tool.stop()
        await world.wait(1)
        assert world.status == "absent"

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize("once", [False, True])
def test_a_job_does_not_cancel_a_drain(monkeypatch, once):
    async def scenario(world):
        server = await serving(world)
        Tool(world, is_server=False, once=once)
        await world.wait(1)
        server.stop()
        await world.wait(DRAIN_S - 0.1)
        assert (world.owner, world.status) == (server, "critical")
        await world.wait(TTL_S)
        assert world.status == "absent"

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize("once", [False, True])
def test_a_job_does_not_erase_a_crash(monkeypatch, once):
    async def scenario(world):
        (await serving(world)).crash()
        await world.wait(1)
        job = Tool(world, is_server=False, once=once)
        await world.wait(1)
        job.exit()
        await world.wait(1)
        assert world.status == "critical"

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("cause", ["hang", "loss"])
def test_the_earlier_owner_takes_the_instance_back(monkeypatch, once, cause):
    async def scenario(world):
        server = await serving(world, once=once)
        server.hang()
        if cause == "loss":
            world.lose_instance()
        await world.wait(TTL_S if cause == "hang" else 0)
        job = Tool(world, is_server=False)
        await world.wait(2)
        assert world.owner is job
        await world.settle()
        job.exit()
        await world.wait(0.1)
        assert (world.owner, world.status) == (server, "passing")

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize("end", ["exit", "crash"])
def test_a_replaced_owner_leaves_the_instance_at_its_exit(monkeypatch, end):
    async def scenario(world):
        blue = await serving(world)
        blue.hang()
        green = await serving(world, port=GREEN)
        blue.resume()
        getattr(blue, end)()
        await world.wait(0.2)
        assert (world.owner, world.status) == (green, "passing")

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize(("scope", "is_prompt"), [("host", True), ("container", False)])
def test_a_killed_tool_is_replaced(monkeypatch, scope, is_prompt):
    async def scenario(world):
        (await serving(world)).kill()
        successor = await serving(world, scope=scope)
        assert (world.owner is successor) == is_prompt
        await world.wait(TTL_S)
        assert (world.owner, world.status) == (successor, "passing")

    in_world(monkeypatch, scenario)


def test_a_ready_child_at_another_port_takes_over_permanently(monkeypatch):
    async def scenario(world):
        blue = await serving(world)
        job = Tool(world, is_server=False)
        green = Tool(world, is_server=True, port=GREEN)
        await world.settle()
        assert world.owner is blue
        green.listen()
        await world.settle()
        job.exit()
        blue.stop()
        for _ in range(40):
            await world.wait(0.25)
            assert (world.owner, world.status) == (green, "passing")

    in_world(monkeypatch, scenario)


def test_a_failed_read_does_not_free_the_instance(monkeypatch):
    async def scenario(world):
        server = await serving(world)
        job = Tool(world, is_server=False)
        await world.wait(1)
        job.read_error = 500
        await world.settle()
        assert world.owner is server

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize("status", [403, 404, 503])
def test_a_proxy_that_forwards_only_writes_keeps_the_life_cycle(monkeypatch, status):
    async def scenario(world):
        tool = Tool(world, is_server=True)
        tool.read_error = status
        tool.listen()
        await world.settle()
        assert world.status == "passing"
        tool.stop()
        await world.wait(DRAIN_S + 1)
        assert world.status == "absent"

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize(("read_s", "write_s"), [(6, 6), (3600, 0), (2.5, 2.5)])
def test_slow_reads_do_not_hold_back_the_owners_heartbeats(
    monkeypatch, read_s, write_s
):
    async def scenario(world):
        tool = await serving(world)
        tool.latency_s = {"GET": read_s, "PUT": write_s}
        for _ in range(400):
            await asyncio.sleep(0.25)
            assert world.status == "passing"

    in_world(monkeypatch, scenario)


def test_an_owner_with_slow_writes_notices_a_takeover(monkeypatch):
    async def scenario(world):
        blue = await serving(world)
        blue.latency_s["PUT"] = 1.2
        await asyncio.sleep(TTL_S)
        green = Tool(world, is_server=True, port=GREEN)
        green.listen()
        await asyncio.sleep(2 * TTL_S)
        blue.stop()
        for _ in range(40):
            await asyncio.sleep(0.25)
            assert (world.owner, world.status) == (green, "passing")

    in_world(monkeypatch, scenario)


def test_a_slow_link_keeps_its_connection_and_reads_again_later(monkeypatch):
    async def scenario(world):
        tool, cancelled = await serving(world), []
        request = tool.request

        async def recording(method, *args, **options):
            try:
                return await request(method, *args, **options)
            except asyncio.CancelledError:
                cancelled.append(method)
                raise

        tool.request, tool.latency_s = recording, {"GET": 1.5, "PUT": 1.5}
        await asyncio.sleep(10 * TTL_S)
        assert len(cancelled) == 1
        tool.latency_s = {"GET": 0, "PUT": 0}
        await asyncio.sleep(TTL_S)
        green = Tool(world, is_server=True, port=GREEN)
        green.listen()
        await world.settle()
        green.listen(False)
        await world.settle()
        for _ in range(40):
            await asyncio.sleep(0.25)
            assert (world.owner, world.status) == (green, "critical")

    in_world(monkeypatch, scenario)


@pytest.mark.parametrize(("read_s", "write_s"), [(3600, 0), (2.5, 2.5)])
def test_slow_reads_keep_the_start_the_drain_and_the_stop(monkeypatch, read_s, write_s):
    async def scenario(world):
        tool = Tool(world, is_server=True)
        tool.latency_s = {"GET": write_s, "PUT": write_s}
        tool.listen()
        await asyncio.sleep(3 * TTL_S)
        assert world.status == "passing"
        tool.latency_s["GET"] = read_s
        tool.stop()
        drained_s = 0
        while tool.is_running:
            await asyncio.sleep(0.1)
            drained_s += 0.1 * (world.status == "critical")
        assert drained_s > DRAIN_S - write_s - 0.2
        await asyncio.sleep(5)
        assert world.status == "absent"

    in_world(monkeypatch, scenario)


def test_a_hanging_read_does_not_free_the_instance(monkeypatch):
    async def scenario(world):
        server = await serving(world)
        job = Tool(world, is_server=False)
        await world.wait(1)
        job.latency_s["GET"] = 3600
        await world.settle()
        assert world.owner is server

    in_world(monkeypatch, scenario)
