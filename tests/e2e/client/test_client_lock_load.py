"""Locks are kept under load, during a token rotation, and while their threads run."""

import asyncio
import threading

import anyio
import polling
import pytest
from client_agents import new_token, until
from scale import scaled
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul_client import Client, LockLostError, LockRules

pytestmark = pytest.mark.anyio
COUNT = scaled(220, 1000)
"""More than the agent accepts connections."""


async def renewed(lock):
    while True:
        left = lock.left
        await anyio.sleep(2)
        lock.check()
        if lock.left > left - 1:
            return


async def test_one_client_keeps_many_locks_and_serves_as_many_waiters(client):
    kept, served, release = [], [], anyio.Event()

    async def hold(number):
        async with client.lock(f"shards/{number}") as lock:
            for _ in range(scaled(1, 4)):
                await renewed(lock)
            kept.append(lock)
            await release.wait()

    async def wait(number):
        # Half of the waiters share one lock.
        async with client.lock(f"shards/{number % 2 * number}"):
            assert release.is_set()
            served.append(number)

    async with anyio.create_task_group() as group:
        for number in range(COUNT):
            group.start_soon(hold, number)

        async def are_all_held():
            return len((await client.kv.keys("shards/")).value) >= COUNT

        await polling.until_async(are_all_held, pause=0.2)
        for number in range(COUNT):
            group.start_soon(wait, number)
        await until(lambda: len(kept) == COUNT)
        with pytest.raises(LockLostError, match="no longer holds"):  # noqa: PT012
            async with client.lock("deleted"):
                await anyio.sleep(1)
                await client.kv.delete("deleted")
                await anyio.sleep(60)
        assert all(lock.held for lock in kept)
        release.set()
    assert len(served) == COUNT
    assert (await client.session.list()).value == []


async def test_a_cancelled_holder_keeps_its_lock_until_its_thread_ends(client):
    started, finish = threading.Event(), threading.Event()
    lock = client.lock("threaded", rules=LockRules(ttl=10))

    async def hold():
        async with lock:
            await lock.run_sync(lambda: (started.set(), finish.wait(100)))

    task = asyncio.create_task(hold())
    try:
        await until(started.is_set)
        for _ in range(2):
            task.cancel()
            await anyio.sleep(0.1)
        await renewed(lock)
        assert (await client.leader("threaded")).session == lock.session
    finally:
        finish.set()
        await asyncio.wait([task])
    assert task.cancelled()
    assert await client.leader("threaded") is None


async def test_locks_survive_a_token_that_is_replaced_late(server, client, tmp_path):
    rules = 'key_prefix "jobs/" { policy = "write" } session "n1" { policy = "write" }'
    old, new = new_token(server, rules), new_token(server, rules)
    (tmp_path / "token").write_text(old["SecretID"])
    strict = LockRules(retries=0, retry=0.05)
    async with (
        Client(server.address, token_file=tmp_path / "token") as job,
        job.lock("jobs/one", rules=strict),
        job.semaphore("jobs/two", 2, rules=strict),
    ):
        await client.acl.token.delete(old["AccessorID"])
        await client.kv.put("jobs/two/wake", "")
        await anyio.sleep(1)
        (tmp_path / "token").write_text(new["SecretID"])
    assert await client.leader("jobs/one") is None
