"""A blocking query sees the next write, whatever happened to the leadership."""

import asyncio
import os
from random import Random

import pytest
from endpoints_fakes import Cluster, blocked, settle, waits

SEEDS = int(os.environ.get("ELECTION_SEEDS", "30"))


async def run_steps(steps):
    cluster = Cluster()
    log, queries = cluster.log, []
    await cluster.put("k", b"old")
    index = log.index
    for step in steps:
        if step == "query":
            queries.append(waits(cluster.call("KVS.Get", blocked("k", index, 300))))
        elif step == "cancel" and len(queries) > 1:
            queries.pop(0).cancel()
        elif step == "lease":
            log.lease = not log.lease
        elif step == "election":
            log.lead(not log.is_leader)
        await settle()
    if not log.is_leader:
        log.lead(True)
    await cluster.put("k", b"new")
    try:
        for _ in range(10 * len(steps)):
            await settle()
        assert all(query.done() and query.result().index > index for query in queries)
        assert len(cluster.server.read_coalescer) == len(cluster.server.blocking) == 0
    finally:
        cluster.server.stop()


@pytest.mark.parametrize("steps", ["election query election election", "lease query"])
def test_a_forwarded_query_does_not_wait_for_itself(steps):
    asyncio.run(run_steps(steps.split()))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_generated_elections(seed):
    kinds = ("query", "query", "election", "election", "lease", "cancel")
    asyncio.run(run_steps([*Random(seed).choices(kinds, k=12), "query"]))
