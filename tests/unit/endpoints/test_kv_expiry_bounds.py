"""Key expiry is punctual, works in bounded batches, and survives failed writes."""

import asyncio

import pytest
from endpoints_fakes import settle
from kv_histories import TTL, expires_in, intercept, op, with_history, write

from pyconsul.endpoints.kv.expiry import KeyExpiry
from pyconsul.lib.cluster_clock import SETTLE_TIME
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.messages import TxnResponse
from pyconsul.types.records import TxnError


def expiry_of(cluster):
    return next(r for r in cluster.server.leader_routines if isinstance(r, KeyExpiry))


async def write_expiring(cluster, keys, ttl=TTL, age=0):
    expires_at = cluster.server.clock.now_ns() - age + ttl
    ops = (
        op("set", key, ttl=ttl, expires_at=expires_at + number)
        for number, key in enumerate(keys)
    )
    return await write(cluster, *ops)


@pytest.mark.parametrize(
    ("count", "length", "transactions"),
    [(250, 3, 1), (251, 3, 2), (3, 128 << 10, 1), (2, 256 << 10, 1), (2, 262_145, 2)],
)
def test_a_transaction_ends_at_250_keys_or_after_256_kib(count, length, transactions):
    @with_history
    async def test(cluster):
        keys = (str(number).zfill(length) for number in range(count))
        index = await write_expiring(cluster, keys)
        await asyncio.sleep(100.01)
        assert not len(cluster.state.expiring_keys)
        assert cluster.log.index == index + transactions

    test()


def test_keys_that_expire_close_together_share_a_transaction():
    @with_history
    async def test(cluster):
        for key, ms in (("a", 0), ("b", 10), ("c", 40), ("d", 500)):
            index = await write_expiring(cluster, [key], TTL + ms * 10**6)
        await asyncio.sleep(100.06)
        assert (cluster.state.kv_keys("").value, cluster.log.index) == (
            ["d"],
            index + 2,
        )
        await expires_in(cluster, 0.44, "d")

    test()


@pytest.mark.parametrize(
    "result", ["raises", None, TxnResponse(), TxnResponse(errors=[TxnError()])]
)
def test_a_failed_deletion_is_logged_and_retried_twice_a_second(result, caplog):
    @with_history
    async def test(cluster):
        await cluster.put("a", ttl=TTL)
        propose = cluster.log.propose
        if result == "raises":
            cluster.log.failures = 3
            await asyncio.sleep(101.25)
        else:
            proposals = intercept(cluster, result)
            await asyncio.sleep(101.25)
            assert len(proposals) == 3
        cluster.log.propose = propose
        await expires_in(cluster, 0.25)
        assert "failed to delete expired keys" in caplog.text

    test()


@pytest.mark.parametrize(
    ("has_contact", "ttl", "age_s", "uptime_s", "left_s"),
    [
        (True, TTL, 50, 30, 100),
        (False, TTL, 50, 30, 80),
        (False, TTL, -50, 30, 100),
        # The clock settles after 300 s, and an overdue key is checked every 10 s.
        (False, HOUR, 7200, 4, SETTLE_TIME / SECOND),
        (False, HOUR, 3630 - 294, 0, 304),
    ],
)
def test_only_a_replayed_write_is_compared_with_the_wall_time(
    has_contact, ttl, age_s, uptime_s, left_s
):
    @with_history
    async def test(cluster):
        await asyncio.sleep(uptime_s)
        cluster.log.has_leader_contact = has_contact
        await write_expiring(cluster, ["a"], ttl, age_s * SECOND)
        await expires_in(cluster, left_s)

    test()


def test_a_replayed_key_waits_again_if_the_clock_goes_back():
    @with_history
    async def test(cluster):
        await asyncio.sleep(100)
        cluster.log.has_leader_contact = False
        await write_expiring(cluster, ["a"], TTL, 90 * SECOND)
        cluster.server.clock.system.step(-0.5)
        await expires_in(cluster, 40.5)

    test()


def test_outdated_deadlines_are_dropped_each_time_they_exceed_their_bound():
    @with_history
    async def test(cluster):
        expiry = expiry_of(cluster)
        await write_expiring(cluster, "ab")
        for _ in range(2):
            await asyncio.sleep(1)
            await write_expiring(cluster, "a" * 1026)
            await settle()
            assert len(expiry._heap) == 2 * 2 + 1024
            await asyncio.sleep(1)
            await write_expiring(cluster, "a")
            await asyncio.sleep(1)
            assert len(expiry._heap) == 2
        await expires_in(cluster, 94, "b")

    test()


def test_a_snapshot_is_loaded_in_steps_until_the_next_one_replaces_it():
    @with_history
    async def test(cluster):
        expiry = expiry_of(cluster)
        empty = list(cluster.state.snapshot().chunks())
        await write_expiring(cluster, map(str, range(600)))
        entries = cluster.state.expiring_keys.values()
        assert [len(expiry._heap) for _ in expiry._prune()] == [100, 350, 600]
        cluster.state.restore(empty)
        expiry._heap.clear()
        loading = expiry._load(entries, expiry._generation)
        next(loading)
        assert len(expiry._heap) == 250
        cluster.state.restore(empty)
        assert (list(loading), len(expiry._heap)) == ([], 250)

    test()
