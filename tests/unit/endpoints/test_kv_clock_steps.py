"""A single server's clock steps: no read by time is wrong, and nothing is lost."""

import asyncio
from random import Random

import pytest
from endpoints_fakes import run
from kv_histories import History, op, with_history
from scale import scaled

from pyconsul.lib.cluster_clock import SETTLE_TIME
from pyconsul.state.store import StateStore
from pyconsul.state.tables.kv_dates import JUMPS_MAX, ClockJump, Dating
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.types.kv.history import Point, PointQuery, Retention, RetentionRequest
from pyconsul.types.messages import SessionRequest
from pyconsul.types.records import ClockReading, Session

YEAR_S = 365 * 86400
SETTLE_S = SETTLE_TIME / SECOND
SEEDS = scaled(2, 1000, quick=1)


def true_time(cluster):
    system = cluster.server.clock.system
    return system.wall_ns() - system.offset_ns


def set_error(cluster, seconds):
    cluster.server.clock.system.offset_ns = seconds * SECOND


@pytest.fixture(autouse=True)
def _rare_health_reports(monkeypatch):
    """Autopilot's reports would cost most of the CPU time of these simulated hours."""
    monkeypatch.setattr("pyconsul.endpoints.leader.autopilot.HEALTH_S", 60.0)


def reboot(cluster, error_s):
    """Return a new server with the same data, whose clock starts with an error."""
    cluster.server.stop()
    booted = History(error_s)
    booted.state.restore(list(cluster.state.snapshot().chunks()))
    booted.log.index = booted.log.applied_index = cluster.log.index
    booted.log.lead(True)
    return booted


async def values_at(cluster, **point):
    return {item.key: item.old.value for item in await cluster.at(Point(**point))}


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_read_by_time_is_right_or_fails(seed):
    """This holds if the clock was right at that time, or has been measured since."""

    async def main():
        random, cluster, error = Random(seed), History(), 0
        await cluster.enable(max_versions=1000)
        moments, answered = [], 0
        for step in range(60):
            await asyncio.sleep(random.choice([0.1, 2, 40]))
            if step > 3 and random.random() < 0.15:
                error = random.choice([0, 0, 0, -7200, -20, 20, 7200, YEAR_S])
                # Nothing reveals a boot whose clock is less slow than the pause.
                if seed % 2 and random.random() < 0.5 and error != -20:
                    cluster = reboot(cluster, error)
                    moments = [(*m[:4], False) for m in moments]
                set_error(cluster, error)
            key = f"a/{random.randrange(3)}"
            await cluster.txn(
                op(random.choice(["set", "set", "delete"]), key, b"%d" % step)
            )
            await asyncio.sleep(0.05)
            state = true_time(cluster), cluster.log.index, cluster.values()
            moments.append((*state, error == 0, True))
        set_error(cluster, 0)
        for time, index, values, was_right, is_measured in moments:
            assert await values_at(cluster, index=index) == values
            if was_right or is_measured:
                try:
                    assert await values_at(cluster, time=time) == values
                    answered += 1
                except BadRequestError as problem:
                    if "ambiguous" not in str(problem):
                        raise
        assert answered or seed % 2
        cluster.server.stop()

    run(main)


async def locate(cluster, user_error_s=0, **point):
    """Return the index of a point, as the CLI requests it."""
    now = true_time(cluster) + user_error_s * SECOND
    query = PointQuery(key="a/", recurse=True, client_time=now, **point)
    return (await cluster.ask("KVS.HistoryPoint", query)).value.index


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_duration_needs_no_right_clock_while_the_server_runs(seed):
    @with_history
    async def test(cluster):
        random, moments = Random(seed), []
        await cluster.enable(max_versions=1000)
        for step in range(40):
            if random.random() < 0.2:
                set_error(cluster, random.choice([0, -7200, -20, 20, 7200, YEAR_S]))
            await asyncio.sleep(random.choice([0.1, 2, 40]))
            verb = random.choice(["set", "set", "delete", "delete-tree"])
            await cluster.txn(op(verb, f"a/{random.randrange(3)}", b"%d" % step))
            await asyncio.sleep(0.05)
            moments.append((true_time(cluster), cluster.values()))
            await asyncio.sleep(0.05)
        for time, values in moments:
            user_error_s = random.choice([0, -3600, 3600])
            index = await locate(cluster, user_error_s, ago=true_time(cluster) - time)
            assert await values_at(cluster, index=index) == values

    test()


@pytest.mark.parametrize("user_error_s", [0, 300])
@pytest.mark.parametrize("error_s", [0, -7200, -300, 600, 7200])
def test_a_point_is_right_or_fails_after_a_boot_with_a_wrong_clock(
    error_s, user_error_s
):
    async def main():
        cluster, moments = History(), []
        await cluster.enable()
        for step in range(12):
            if step == 8:
                cluster.server.stop()
                await asyncio.sleep(400)
                moments.append(
                    (true_time(cluster) - 50 * SECOND, cluster.values(), True)
                )
                cluster = reboot(cluster, error_s)
            await asyncio.sleep(50)
            await cluster.put(f"a/{step}")
            moments.append((true_time(cluster) + SECOND, cluster.values(), step < 8))
            await asyncio.sleep(50)
        for time, values, is_before_boot in moments:
            points = [{"ago": true_time(cluster) - time}]
            if not (error_s and user_error_s):
                points.append({"time": time + user_error_s * SECOND})
            for point in points:
                may_fail = (error_s or user_error_s) and (
                    is_before_boot or "time" in point
                )
                if error_s and user_error_s and is_before_boot:
                    continue  # Neither clock knows how long the server was stopped.
                try:
                    index = await locate(cluster, user_error_s, **point)
                except BadRequestError as problem:
                    if not may_fail or "ambiguous" not in str(problem):
                        raise
                else:
                    assert await values_at(cluster, index=index) == values
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize("error", [-YEAR_S, -7200, 7200, YEAR_S])
def test_times_before_and_after_a_wrong_write_stay_readable(error):
    @with_history
    async def test(cluster):
        await cluster.enable()
        times = []
        for value, seconds in ((b"1", 0), (b"2", error), (b"3", 0), (b"4", 0)):
            set_error(cluster, seconds)
            await cluster.put("a/b", value)
            await asyncio.sleep(10)
            times.append(true_time(cluster))
            await asyncio.sleep(10)
        assert await values_at(cluster, time=times[0]) == {"a/b": b"1"}
        assert await values_at(cluster, time=times[2]) == {"a/b": b"3"}
        newest, _, wrong, _ = await cluster.changes()
        assert abs(newest.stamp.time - (times[3] - 10 * SECOND)) < SECOND
        for time in (times[1], wrong.stamp.time):
            with pytest.raises(BadRequestError, match=r"ambiguous|starts at index"):
                await cluster.roll_back(time=time)
        assert cluster.values() == {"a/b": b"4"}

    test()


def test_a_read_notices_a_jump_that_no_write_has_recorded():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await asyncio.sleep(100.5)
        await cluster.put("a/b")
        await asyncio.sleep(100)
        set_error(cluster, -150)
        with pytest.raises(BadRequestError, match='ambiguous for "a/b"'):
            await cluster.roll_back(time=true_time(cluster) - 160 * SECOND)

    test()


def test_a_jump_is_recorded_without_a_write_and_old_jumps_are_forgotten():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await asyncio.sleep(5)
        time = true_time(cluster)
        for number in range(1, JUMPS_MAX + 3):
            await asyncio.sleep(5)
            set_error(cluster, number % 2 * 7200)
        await asyncio.sleep(5)
        assert len(cluster.state.kv_history.dating.jumps) == JUMPS_MAX
        with pytest.raises(BadRequestError, match="ambiguous"):
            await cluster.at(Point(time=time))

    test()


def test_a_deletion_by_a_session_keeps_the_time_from_before_a_jump():
    @with_history
    async def test(cluster):
        await cluster.enable()
        await cluster.node()
        create = SessionRequest(
            op="create", session=Session(node="n1", behavior="delete")
        )
        session = (await cluster.ask("Session.Apply", create)).value
        await cluster.put("a/b", op="lock", session=session)
        destroy = SessionRequest(op="destroy", session=Session(id=session))
        await cluster.ask("Session.Apply", destroy)
        set_error(cluster, 7200)
        await asyncio.sleep(2)
        assert 0 < (await cluster.changes())[0].stamp.time <= true_time(cluster)

    test()


@pytest.mark.parametrize("reboots", [False, True])
def test_a_fast_clock_does_not_trim_the_history(reboots):
    async def main():
        cluster = History()
        await cluster.enable(max_age=HOUR)
        for value in (b"1", b"2"):
            await cluster.put("a/b", value)
        if reboots:
            cluster = reboot(cluster, YEAR_S)
        set_error(cluster, YEAR_S)
        await asyncio.sleep(SETTLE_S - 10 if reboots else 1000)
        await cluster.put("a/c")
        set_error(cluster, 0)
        await asyncio.sleep(1000)
        assert len(await cluster.changes()) == 3
        await asyncio.sleep(2700)
        assert len(await cluster.changes()) == 2
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize(
    ("at_boot", "later"), [(7200, 0), (0, 7200), (-7200, 0), (0, -7200), (0, 0)]
)
def test_a_key_outlives_a_wrong_clock_at_or_after_a_boot(at_boot, later):
    async def main():
        cluster = History()
        await cluster.put("a", ttl=HOUR)
        await asyncio.sleep(1000)
        cluster = reboot(cluster, at_boot)
        await asyncio.sleep(SETTLE_S - 10)
        set_error(cluster, later)
        cluster.server.clock.now_ns()  # An agent looks at its clock every second.
        await asyncio.sleep(3599 - 1000 - (SETTLE_S - 10))
        assert cluster.state.get_key("a") is not None
        await asyncio.sleep(1002 if min(at_boot, later) < 0 else 45)
        assert cluster.state.get_key("a") is None
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize("errors", [(-7200, 0), (0, -7200, 0), (0, 7200, 0)])
def test_a_restart_remembers_the_corrections_of_the_clock(errors):
    async def main():
        cluster = History(errors[0])
        for error in errors:
            set_error(cluster, error)
            await asyncio.sleep(1)
            cluster.server.clock.now_ns()
            await asyncio.sleep(1)
            await cluster.put(f"a/{len(cluster.values())}", ttl=HOUR)
        await asyncio.sleep(1000)
        cluster = reboot(cluster, 0)
        await asyncio.sleep(2590)
        assert len(cluster.values()) == len(errors)
        await asyncio.sleep(50)
        # A key that was written under a fast clock gets its whole TTL again.
        assert [*cluster.values()] == ["a/1"] * (7200 in errors)
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize("error", [-600, -4, 4, 10, 600])
def test_a_duration_is_right_or_fails_if_only_the_correction_was_measured(error):
    async def main():
        cluster, moments = History(), []
        await cluster.enable()
        for step in range(20):
            if step in (8, 16):
                cluster = reboot(cluster, error if step == 8 else 0)
            elif step == 12:
                set_error(cluster, 0)
            await asyncio.sleep(4)
            await cluster.put("a/b", b"%d" % step)
            moments.append((true_time(cluster) + SECOND, cluster.values(), step > 16))
            await asyncio.sleep(2)
        for time, values, is_measured in moments:
            try:
                index = await locate(cluster, ago=true_time(cluster) - time)
            except BadRequestError as problem:
                if is_measured or "ambiguous" not in str(problem):
                    raise
            else:
                assert await values_at(cluster, index=index) == values
        cluster.server.stop()

    run(main)


def test_a_key_outlives_a_restart_just_after_all_clocks_stepped_forward():
    def confirm(cluster):
        clock = cluster.server.clock
        for peer in ("b", "c"):
            clock.add_sample(
                peer, clock.system.wall_ns(), HOUR, clock.system.monotonic_ns()
            )

    async def main():
        cluster = History()
        confirm(cluster)
        await cluster.put("a/b", ttl=HOUR)
        set_error(cluster, 7200)
        assert abs(cluster.server.clock.now_ns() - true_time(cluster)) < SECOND
        await asyncio.sleep(1)
        cluster = reboot(cluster, 7200)
        confirm(cluster)
        await asyncio.sleep(3590)
        assert cluster.values()
        await asyncio.sleep(20)
        assert not cluster.values()
        cluster.server.stop()

    run(main)


def test_a_key_that_expired_during_an_outage_waits_for_the_clock_to_settle():
    async def main():
        cluster = History()
        await cluster.put("a", ttl=HOUR)
        cluster.server.stop()
        await asyncio.sleep(7200)
        cluster = reboot(cluster, 0)
        await asyncio.sleep(SETTLE_S + 11)
        assert cluster.state.get_key("a") is None
        cluster.server.stop()

    run(main)


def test_a_history_that_the_original_rule_misdated_is_readable_by_index(monkeypatch):
    @with_history
    async def test(cluster):
        older = cluster.server.older_servers
        monkeypatch.setattr(older, "without", lambda f, *_: f.level > 3 or None)
        await cluster.enable()
        states = {}
        for number, error in enumerate((0, YEAR_S, 0, 0)):
            set_error(cluster, error)
            await cluster.put(f"a/{number}")
            await cluster.put(f"a/{number}", ttl=HOUR)
            await asyncio.sleep(0.1)
            states[cluster.log.index] = cluster.values()
        misdated = true_time(cluster)
        changes = await cluster.changes()
        assert len(changes) == 4
        assert changes[0].stamp.time > misdated + 364 * 24 * HOUR
        assert cluster.state.kv_history.dating is None

        monkeypatch.undo()
        await asyncio.sleep(30)
        await cluster.put("a/new")
        await asyncio.sleep(30)
        for index, values in states.items():
            assert await values_at(cluster, index=index) == values
        with pytest.raises(BadRequestError, match="ambiguous"):
            await cluster.roll_back(time=misdated)
        assert await values_at(cluster, time=true_time(cluster)) == cluster.values()

    test()


def test_a_history_that_starts_again_ignores_the_times_of_the_last_one():
    @with_history
    async def test(cluster):
        set_error(cluster, YEAR_S)
        await cluster.enable()
        await cluster.put("a/b")
        disable = RetentionRequest(retention=Retention(prefix="a/"), disable=True)
        await cluster.ask("KVS.HistoryConfigure", disable)
        assert cluster.state.kv_history.dating is None
        set_error(cluster, 0)
        replica = StateStore()
        replica.restore(list(cluster.state.snapshot().chunks()))
        apply = cluster.state.apply
        cluster.state.apply = lambda *entry: (replica.apply(*entry), apply(*entry))[1]
        await cluster.enable()
        await asyncio.sleep(10)
        assert replica.kv_history.dating == cluster.state.kv_history.dating
        assert await values_at(cluster, time=true_time(cluster)) == {"a/b": b"v"}

    test()


def test_the_stored_form_of_a_jump_opens():
    history = StateStore().kv_history
    jump = {"Index": 7, "Before": 9, "After": 2, "Began": 8, "IsMeasured": False}
    clock = {"ID": 1, "Shift": 3, "IsSettled": True}
    history.load(
        {
            "Retention": {"Prefix": "a/", "MaxVersions": 1, "MaxAge": 1, "MaxBytes": 1},
            "Since": {},
            "Last": {},
            "Gaps": [],
            "Dating": {"Clock": clock, "FirstIndex": 4, "Began": 5, "Jumps": [jump]},
        }
    )
    assert history.dating == Dating(
        clock=ClockReading(id=1, shift=3, is_settled=True),
        first_index=4,
        began=5,
        jumps=[ClockJump(index=7, before=9, after=2, began=8, is_measured=False)],
    )
