"""The guarantees of ``exec`` in batches, judged by what happens on the hosts."""

import asyncio
from random import Random

import pytest
from exec_world import ROLLING, Scene, later, starts
from jumping_time import now, run
from scale import scaled

from pyconsul.types.messages import SessionRequest
from pyconsul.types.records import Session


@pytest.fixture
def scene(monkeypatch, capsys):
    return Scene(monkeypatch, capsys)


def disturb(world):
    random = world.random
    world.reply_loss = random.choice((0, 0.05, 0.2))
    # Events are lost, repeated, or arrive around the time of the fence.
    world.delays = lambda host: [
        random.choice((random.random(), random.uniform(1.9, 2.1), random.uniform(0, 9)))
        for _ in range(random.choice((0, 1, 1, 2)))
    ]
    for host in world.hosts.values():
        host.code = int(random.random() < 0.1)
        host.seconds = random.choice((0, 0, 1, 3, 12))
        if random.random() < 0.2:
            host.checks += [(8, "critical"), (random.choice((9, 500)), "passing")]
        for fault in (host.pause, host.restart):
            if random.random() < 0.25:
                later(random.uniform(0, 30), fault, random.choice((1, 3, 10, 60)))
    end = 0
    for _ in range(random.randint(0, 2)):
        start = end + random.uniform(0, 20)
        end = start + random.uniform(0.5, random.choice((3, 20)))
        later(start, world.set_leader, False)
        later(end, world.set_leader, True)


@pytest.mark.parametrize("seed", range(scaled(200, 5000, quick=40)))
def test_the_guarantees_hold_in_generated_histories(scene, seed):
    random = Random(seed)
    size, tolerated = random.randint(1, 3), random.choice((0, 1, 9))
    is_rolling = random.random() < 0.5
    flags = {"batch": str(size), "max_failures": tolerated} | (
        ROLLING if is_rolling else {}
    )
    ending = random.choice(("", "", "", "interrupt", "kill"))

    async def main():
        world = await scene.world(random.randint(1, 6), seed)
        hosts = list(world.hosts.values())
        drained_at, announced, harm, unused = {}, {}, [], set()
        began_at = {}

        def is_needed(host):
            """Return whether only the hosts of its own batch serve."""
            return all(
                abs(began_at.get(name, -9) - began_at[host.name]) < 5
                for name in world.serving()
            )

        def observe(*_):
            drained = world.drained()
            for name in drained:
                began_at[name] = drained_at.setdefault(name, now())
            for name in drained_at.keys() - drained:
                del drained_at[name]
                host = world.hosts[name]
                if not host.starts:
                    unused.add(name)
                elif (host.code or not host.has_passed_for(10)) and not is_needed(host):
                    harm.append(f"{name} was resumed too early")

        def on_start(host):
            if is_rolling and now() - drained_at.get(host.name, now()) < 4.99:
                harm.append(f"{host.name} was restarted under traffic")
            earlier = hosts[: hosts.index(host) // size * size]
            if is_rolling:
                # The guard can change the order, so the drains identify the batches.
                began = drained_at.get(host.name, now())
                earlier = [
                    one
                    for one in hosts
                    if one.name in unused or min(one.starts, default=began) < began
                ]
            if any(one.starts and one.ended_at is None for one in earlier):
                harm.append(f"{host.name} overlapped with an earlier batch")
            failures = sum(
                bool(one.code or not one.starts or one.name in drained_at)
                for one in earlier
            )
            if failures > tolerated:
                harm.append(f"{host.name} started after {failures} failures")

        def delays(host):
            announced[host.name] = now()
            return lossy(host)

        disturb(world)
        lossy, world.delays, world.on_start = world.delays, delays, on_start
        apply = world.log._commit
        world.on_commit(observe)
        call = asyncio.create_task(
            scene.call(timeout=random.choice((None, 8)), **flags)
        )
        await asyncio.wait([call], timeout=random.uniform(0, 30) if ending else 2000)
        stopped_at = now()
        world.is_caller_dead = ending == "kill" and not call.done()
        if ending == "interrupt":
            scene.work.cancel()
        await asyncio.sleep(300)

        assert harm == []
        assert max(starts(world)) <= 1
        assert max(announced.values(), default=0) <= stopped_at
        assert world.read("session/list") == []
        if world.is_caller_dead:
            world.is_caller_dead = False
            call.cancel()
            await asyncio.wait([call])
        else:
            check_report(world, scene.report, *call.result())

        # After the repair, the same command succeeds and lifts all old drains.
        world.log._commit, world.on_start = apply, lambda host: None
        world.reply_loss, world.delays = 0, lambda host: [0.1]
        await asyncio.sleep(500)
        for host in hosts:
            host.code, host.checks = 0, [(0.5, "critical"), (2, "passing")]
        before = starts(world)
        assert await scene.call(batch=str(size), **ROLLING) == (0, ["ok"] * len(hosts))
        assert starts(world) == [count + 1 for count in before]
        assert world.read("overrides") == []

    run(main)


def check_report(world, report, status, states):
    assert (status == 1) == bool(
        report["Error"] and "No healthy" not in report["Error"]
    )
    assert status == 1 or (status == 0) == (set(states) == {"ok"})
    names = sorted(node["Node"] for node in report["Nodes"])
    assert names == list(world.hosts) or (status, names, any(starts(world))) == (
        1,
        [],
        0,
    )
    rules = {rule["Node"]: rule["Name"] for rule in world.read("overrides")}
    for node in report["Nodes"]:
        host = world.hosts[node["Node"]]
        if node["State"] in ("silent", "skipped"):
            assert host.starts == []
        elif node["State"] in ("ok", "failed", "unhealthy"):
            assert (node["Output"], node["ExitCode"]) == (host.name, host.code)
            assert (node["State"] == "failed") == bool(host.code)
        if host.name in rules:
            assert node["Resume"] == f"pyconsul override delete {rules[host.name]}"
            assert node["State"] != "ok" or status == 1


@pytest.mark.parametrize("seed", range(scaled(10, 200, quick=4)))
def test_two_lost_events_and_lost_replies_fail_no_node(scene, seed):
    async def main():
        world = await scene.world(4, seed)
        copies = {name: [[0.1], [], []] for name in world.hosts}
        world.delays = lambda host: (copies[host.name] or [[0.1]]).pop()
        world.reply_loss = 0.2
        assert await scene.call(batch="50%", wait=9, **ROLLING) == (0, ["ok"] * 4)
        assert (starts(world), world.drained()) == ([1] * 4, set())

    run(main)


def test_a_node_that_acknowledges_around_the_deadline_runs_once(scene):
    async def main():
        world = await scene.world(1)
        for count in range(1, 21):
            copies = [[0.1], [1.9 + count / 100]]
            world.delays = lambda host, copies=copies: copies.pop()
            assert (await scene.call(), starts(world)) == ((0, ["ok"]), [count])

    run(main)


def test_more_silent_nodes_than_fit_in_a_transaction(scene):
    async def main():
        world = await scene.world(140)
        world.delays = lambda host: []
        assert await scene.call() == (2, ["silent"] * 140)

    run(main)


@pytest.mark.parametrize(
    ("fault", "tolerated", "states"),
    [
        ({"code": 3}, 0, "failed skipped"),
        ({"code": 3}, 1, "failed ok"),
        ({"paused_until": 1e9}, 0, "silent skipped"),
        ({"paused_until": 1e9}, 1, "silent ok"),
        ({"checks": [(9, "warning")]}, 0, "unhealthy skipped"),
        ({"seconds": 200}, 1, "timeout skipped"),
        ({"execute": lambda results: asyncio.sleep(1e9)}, 1, "unknown skipped"),
    ],
)
def test_a_node_that_might_have_changed_stays_drained(scene, fault, tolerated, states):
    async def main():
        world = await scene.world(3)
        vars(world.hosts["h0"]).update(fault)
        flags = {
            "node": "h[01]",
            "batch": "1",
            "max_failures": tolerated,
            "timeout": 150,
        }
        assert await scene.call(**flags, **ROLLING) == (2, states.split())
        assert world.drained() == (set() if "silent" in states else {"h0"})

    run(main)


@pytest.mark.parametrize("seconds", [8, 9, 10, 11, 12, 13, 16, 25, 1000])
@pytest.mark.parametrize("status", ["critical", "passing"])
def test_the_old_result_of_a_paused_agent_does_not_count(scene, seconds, status):
    async def main():
        world = await scene.world(3)
        host = world.hosts["h0"]
        # The agent is paused just after the command, and later runs its check again.
        host.checks = [(0.5 + seconds + 2, status)]
        world.on_start = lambda one: one is host and later(1.5, host.pause, seconds)
        is_ok = status == "passing" and seconds < 30
        assert (await scene.call(node="h[01]", **ROLLING))[1] == [
            "ok" if is_ok else "unhealthy",
            "ok",
        ]
        assert world.drained() == (set() if is_ok else {"h0"})
        assert (starts(world), world.read("session/list")) == ([1, 1, 0], [])
        reason = scene.report["Nodes"][0]["Reason"]
        assert (reason == "its agent does not respond") == (seconds > 30)

    run(main)


@pytest.mark.parametrize("is_dry_run", [True, False])
@pytest.mark.parametrize(
    ("batch", "tags", "status", "lost"),
    [
        ("1", [], "passing", ""),
        ("2", [], "passing", '"web"'),
        ("1", [], "critical", '"web"'),
        ("1", ["Live"], "passing", '"web" with the tag "live"'),
    ],
)
def test_draining_the_last_instance_warns(scene, is_dry_run, batch, tags, status, lost):
    async def main():
        world = await scene.world(2)
        world.hosts["h0"].tags = tags
        world.hosts["h0"].set_status("passing")
        world.hosts["h1"].set_status(status)
        flags = {"batch": batch, "is_dry_run": is_dry_run, "allows_outage": True}
        assert (await scene.call(**flags, **ROLLING))[0] == 0
        ends = [" while batch 1 is drained."] + ["."] * (not is_dry_run)
        assert [line for line in scene.errors.splitlines() if "No healthy" in line] == [
            f"Warning: No healthy instance of {lost} remains{end}"
            for end in ends
            if lost
        ]

    run(main)


def test_repeated_failures_leave_one_rule_that_the_resume_command_lifts(scene):
    async def main():
        world = await scene.world(3)
        await world.client.override.set("repair", node="h0", drain=True)
        for host in world.hosts.values():
            host.code = 1
        for _ in range(3):
            await scene.call(node="h[01]", **ROLLING)
        world.delays = lambda host: []
        assert await scene.call(node="h[01]", **ROLLING) == (2, ["silent"] * 2)
        assert "agent might be down or paused" in scene.errors
        for node in scene.report["Nodes"]:
            assert f"To resume it: {node['Resume']}\n" in scene.errors
            name = node["Resume"].removeprefix("pyconsul override delete ")
            await world.client.override.delete(name)
        assert [rule["Name"] for rule in world.read("overrides")] == ["repair"]

    run(main)


@pytest.mark.parametrize(("new_id", "state"), [("", "unhealthy"), ("web-2", "ok")])
def test_an_instance_must_register_again_under_some_id(scene, new_id, state):
    async def main():
        world = await scene.world(1)

        async def execute(results):
            await world.client.catalog.deregister("h0", service_id="web")
            if new_id:
                service = {"ID": new_id, "Service": "web"}
                node = {"Node": "h0", "Address": "127.0.0.1", "Service": service}
                await world.client.catalog.register(node)
                assert world.drained() == {"h0"}
            return 0

        world.hosts["h0"].execute = execute
        assert (await scene.call(**ROLLING))[1] == [state]

    run(main)


def test_time_without_a_leader_does_not_count_as_healthy(scene):
    async def main():
        world = await scene.world(1)
        # The agent can report the failure only after the election.
        world.hosts["h0"].checks = [(14, "critical")]
        later(12, world.set_leader, False)
        later(18, world.set_leader, True)
        assert await scene.call(**ROLLING) == (2, ["unhealthy"])

    run(main)


def test_a_node_is_not_silent_because_its_ack_ended_with_the_job(scene):
    async def main():
        world = await scene.world(1)
        world.delays = lambda host: []

        def end_the_job(method, target):
            for one in world.read("session/list") if target == "/v1/txn" else ():
                if one["Name"] == "Remote Exec":
                    request = SessionRequest(
                        op="destroy", session=Session(id=one["ID"])
                    )
                    world.call("Session.Apply", request)

        world.on_request = end_the_job
        assert await scene.call() == (1, ["unknown"])

    run(main)
