"""Parked views against a stub agent that takes few connections."""

import json
import random

import anyio
from client_stub import StubAgent

from pyconsul_client import Client, Rules, TransportError, Views
from pyconsul_client.blocking.multiplex import (
    BODY_MAX,
    KEYS_MIN,
    IndexUpdate,
    IndexWatch,
)
from pyconsul_client.http.responses import Response
from pyconsul_client.options import resolve
from pyconsul_client.queries import Queries, Query
from pyconsul_client.transport import MAX_LANES
from pyconsul_client.view import ViewCore

FAST = Rules(backoff_base=0.01, poll_interval=0.05, rate=1000.0, burst=100)
COUNT, LIMIT = 60, 30
SENTINELS = ("/v1/health/state/any", "/v1/catalog/nodes", "/v1/catalog/services")


async def until(condition):
    with anyio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - the stub runs in another thread
            await anyio.sleep(0.005)


def put(agent, number, port, index=None):
    service = {"ID": "i", "Service": f"s{number}", "Port": port}
    agent.put(
        f"/v1/health/service/s{number}",
        [{"Node": {"Node": "n"}, "Service": service, "Checks": []}],
        index,
    )


def test_a_sentinel_that_works_again_says_so_whatever_its_index():
    told, failures = [], []
    sentinel = IndexWatch(
        Queries().nodes(),
        ViewCore(FAST, random.Random(7)),
        told.append,
        lambda query, error, delay: failures.append(error),
    )
    answer = Response(200, {"x-consul-index": "5"}, b"[]")

    async def main():
        for _ in range(2):
            sentinel.again(certain=False)
            sentinel.take(answer)
        assert (len(told), sentinel.data) == (1, IndexUpdate(5))
        for _ in range(2):
            sentinel.again(certain=False)
            sentinel.fail(TransportError("gone"))
        for _ in range(2):
            sentinel.again(certain=False)
            sentinel.take(answer)
        assert (len(told), len(failures)) == (2, 2)

    anyio.run(main)


def run(main, agent, rules=FAST):
    """Run ``main`` with views of all services, in which the stub has them."""

    async def follow():
        changes = []
        client = Client(options=resolve({}, address=agent.address))
        async with client, Views(client, changes.append, rules=rules) as views:
            queries = [client.queries.service(f"s{n}") for n in range(COUNT)]
            found = [views.get(query) for query in queries]
            await until(lambda: all(view.ready for view in found))
            await until(lambda: client.transport.max_lanes < LIMIT)
            await main(views, found)

    for number in range(COUNT):
        put(agent, number, 1, index=5)
    anyio.run(follow)


def asked(agent, path):
    """Return how often a path was asked without waiting."""
    return sum(
        target.partition("?")[0] == path and "index=" not in target
        for _, target, _, _ in list(agent.requests)
    )


def ports(found):
    return {view.data[0].service.port for view in found}


def test_a_server_that_has_no_sentinel_is_polled():
    async def main(views, found):
        await until(lambda: all(asked(agent, path) for path in SENTINELS))
        for number in range(COUNT):
            put(agent, number, 2)
        await until(lambda: ports(found) == {2})
        assert views.guarded == 0
        # Refused once: it is not asked time and again.
        assert {asked(agent, path) for path in SENTINELS} == {1}

    with StubAgent(max_connections=LIMIT) as agent:
        run(main, agent)


def test_a_sentinel_that_is_not_tiny_is_none():
    async def main(views, found):
        await until(lambda: asked(agent, SENTINELS[2]))
        for number in range(COUNT):
            put(agent, number, 2)
        await until(lambda: ports(found) == {2})
        assert views.guarded == 0
        assert asked(agent, SENTINELS[2]) == 1

    with StubAgent(max_connections=LIMIT) as agent:
        for path in SENTINELS:
            agent.put(path, [])
        agent.put(SENTINELS[2], b'{"a":[]}' + b" " * BODY_MAX)
        run(main, agent)


def test_views_are_left_alone_until_a_sentinel_moves():
    rules = Rules(
        backoff_base=0.01, poll_interval=5.0, guarded_interval=3600.0, rate=1000.0
    )

    async def main(views, found):
        await until(lambda: views.guarded > COUNT - LIMIT)
        for number in range(COUNT):
            put(agent, number, 2)
        agent.put(SENTINELS[0], [])
        await until(lambda: ports(found) == {2})
        # No follower may answer what a sentinel gave rise to.
        targets = [target for _, target, _, _ in agent.requests]
        assert any("/health/service/" in t and "?" not in t for t in targets)
        views.keep({view.query for view in found[:3]})
        assert len(views) == 3
        assert views.guarded <= 3

    with StubAgent(max_connections=LIMIT) as agent:
        for path in SENTINELS:
            agent.put(path, [])
        run(main, agent, rules)


def test_a_sentinel_whose_connection_ends_is_asked_again():
    async def main(views, found):
        await until(lambda: views.guarded > COUNT - LIMIT)
        # Whoever asks next, perhaps a sentinel, is cut off.
        agent.drop_next = 3
        for path in SENTINELS:
            agent.put(path, [])
        await until(lambda: agent.drop_next == 0)
        for number in range(COUNT):
            put(agent, number, 2)
        # Of the changes only the sentinels tell, those that were cut off too.
        for path in SENTINELS:
            agent.put(path, [])
        await until(lambda: ports(found) == {2})
        await until(lambda: views.guarded > COUNT - LIMIT)

    with StubAgent(max_connections=LIMIT) as agent:
        for path in SENTINELS:
            agent.put(path, [])
        run(main, agent)


def test_the_keys_of_a_folder_share_a_connection():
    count = MAX_LANES + 20
    rules = Rules(poll_interval=3600.0, guarded_interval=3600.0, rate=1000.0)

    def put_key(number, value, index):
        key = f"f/{number:03d}"
        pair = {"Key": key, "Value": value, "Flags": 0, "CreateIndex": 1}
        pair |= {"LockIndex": 0, "ModifyIndex": index}
        agent.put(f"/v1/kv/{key}", [pair], index)

    async def main():
        client = Client(options=resolve({}, address=agent.address))
        async with client, Views(client, print, rules=rules, patient=True) as views:
            queries = [client.queries.kv_key(f"f/{n:03d}") for n in range(count)]
            found = [views.get(query) for query in queries]
            await until(lambda: all(view.ready for view in found))
            views.begin()
            await until(lambda: views.guarded == count)
            assert client.transport.lanes == 1
            for number in (3, count - 1):
                put_key(number, "Mg==", 2)
                await until(lambda n=number: found[n].data.raw == b"2")

    with StubAgent() as agent:
        for number in range(count):
            put_key(number, "MQ==", 1)
        anyio.run(main)


def test_a_folder_is_listed_only_if_it_has_little_else():
    failures = []
    listing = Query("/v1/kv/f/", (("recurse", ""),))
    core = ViewCore(FAST, random.Random(7))
    sentinel = IndexWatch(
        listing, core, print, lambda *args: failures.append(args[1]), 1
    )

    def answer(body):
        ask = sentinel.again(certain=False)
        sentinel.take(Response(200, {"x-consul-index": "5"}, json.dumps(body).encode()))
        return sentinel.target(ask)

    async def main():
        names = [f"f/{n}" for n in range(KEYS_MIN)]
        assert "?keys=" in answer([*names, "f/more"])
        assert "too many keys" in str(failures.pop())
        assert "?recurse=" in answer(names)
        answer([{"Key": "f/1", "ModifyIndex": 5}])
        assert sentinel.data == IndexUpdate(5, {"f/1": 5})
        assert not failures

    anyio.run(main)
