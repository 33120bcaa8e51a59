"""Seeded histories of contenders and outages, in virtual time."""

import asyncio
import random
from contextvars import ContextVar

import jumping_time
import msgspec
import pytest
from client_keys import Store
from scale import scaled

from pyconsul_client import ApiError, LockRules, LockTimeoutError, TransportError
from pyconsul_client.lock_keys import Holders, Mutex, Semaphore
from pyconsul_client.locks import Lock, Waiters

SEEDS = range(scaled(30, 1000, quick=10))
SEEN = ContextVar("What the responses have shown to this contender.")


class World:
    """A lock with ``limit`` slots, behind an agent with latency and faults."""

    def __init__(self, seed):
        self.rng, self.store, self.fault = random.Random(seed), Store(), None
        self.limit, self.queue = self.rng.choice([1, 1, 2, 3]), Waiters()
        self.now = asyncio.get_running_loop().time
        for api, names in (
            (self.store.kv, ("get", "list", "put", "delete")),
            (self.store.session, ("create", "renew", "destroy")),
        ):
            for name in names:
                setattr(api, name, self._remote(getattr(api, name)))

    def _remote(self, call):
        async def request(*args, **options):
            await asyncio.sleep(self.rng.uniform(0.001, 0.05))
            while self.fault == "frozen":  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            if self.fault == "down":
                raise TransportError("connection refused")
            if self.fault == "election":
                await asyncio.sleep(3)
                raise ApiError(500, "No cluster leader")
            result = await call(*args, **options)
            if self.fault == "reset":
                raise TransportError("connection reset")
            if call.__name__ in ("get", "list"):
                SEEN.get([]).append(self.holders())
            return result

        return request

    def holders(self):
        pair = self.store.pairs.get("l/.lock")
        if pair is None or self.limit == 1:
            return {pair.session} - {""} if pair else set()
        return set(msgspec.json.decode(pair.raw, type=Holders).holders)

    def lock(self, timeout):
        kv, limit = self.store.kv, self.limit
        return Lock(
            self.store.session,
            Mutex(kv, "l/.lock") if limit == 1 else Semaphore(kv, "l", limit),
            timeout=timeout,
            rules=LockRules(ttl=60, tidy=self.rng.random() < 0.5),
            clock=self.now,
            waiters=self.rng.choice([self.queue, None]),
        )

    async def outage(self):
        await asyncio.sleep(self.rng.uniform(0, 4))
        self.fault = self.rng.choice(["down", "election", "frozen", "reset"])
        await asyncio.sleep(self.rng.uniform(0.1, 12))
        self.fault = None


@pytest.mark.parametrize("has_outage", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_each_contender_reports_what_it_saw(seed, has_outage, caplog):
    inside = set()

    async def contend(world):
        SEEN.set(seen := [])
        await asyncio.sleep(world.rng.choice([0, world.rng.uniform(0, 6)]))
        try:
            async with world.lock(world.rng.choice([1e-9, 0.05, 2, 20])) as lock:
                inside.add(session := lock.session)
                assert len(inside) <= world.limit
                await asyncio.sleep(world.rng.choice([0, 0.5, 3]))
                inside.remove(session)
        except LockTimeoutError as error:
            cause = error.cause
        else:
            assert session not in world.holders()
            return
        if cause is None:
            assert any(len(holders) >= world.limit for holders in seen)
        else:
            assert has_outage
            assert "cannot acquire the lock" in caplog.text

    async def main():
        world = World(seed)
        jobs = [contend(world) for _ in range(world.rng.randint(1, 6))]
        async with asyncio.timeout(120):
            await asyncio.gather(*jobs, *([world.outage()] if has_outage else []))
        assert has_outage or not (world.store.sessions or caplog.text)

    jumping_time.run(main)


@pytest.mark.parametrize(
    ("fault", "text"), [("frozen", "did not respond"), ("delay", "lock delay")]
)
def test_a_lock_without_a_holder_names_the_cause(fault, text, caplog):
    async def main():
        world = World(0)
        world.limit, world.fault, world.store.refused = 1, fault, {"l/.lock"}
        lock = world.lock(None)
        assert not await lock.acquire(2)
        assert text in str(lock.cause)

    jumping_time.run(main)
    assert text in caplog.text


@pytest.mark.parametrize(("work_s", "end_s"), [(2, 22), (9, 6)])
def test_a_release_gives_up_and_sooner_if_cancelled(work_s, end_s, caplog):
    async def hold(world):
        async with world.lock(None):
            world.fault = "down"
            await asyncio.sleep(work_s)

    async def main():
        world = World(0)
        began, task = world.now(), asyncio.create_task(hold(world))
        if work_s > 5:
            asyncio.get_running_loop().call_later(5, task.cancel)
        await asyncio.wait([task])
        assert end_s < world.now() - began < end_s + 1

    jumping_time.run(main)
    assert "cannot release the lock" in caplog.text


def test_a_semaphore_is_acquired_after_its_contender_key_has_gone():
    async def main():
        world = World(0)
        world.limit = 2
        lock = world.lock(None)
        assert await lock.acquire(5)
        await lock.release()
        assert await lock.acquire(5)
        world.store.end(lock.session)
        assert await lock.acquire(5)

    jumping_time.run(main)


def test_a_lock_that_was_lost_in_an_outage_is_released_after_it():
    async def main():
        world = World(0)
        lock = world.lock(None)
        assert await lock.acquire()
        world.fault = "down"
        assert "not renewed" in await lock.watch()
        asyncio.get_running_loop().call_later(15, setattr, world, "fault", None)
        await lock.release()
        assert not world.holders()

    jumping_time.run(main)
