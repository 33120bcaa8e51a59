"""The agent's watches and the client's views in seeded outages, in virtual time."""

import asyncio
import math
import random

import pytest
from jumping_time import now, run
from scale import scaled

from pyconsul.agent.cluster.partitions import watch_partitions
from pyconsul.calls.watch import Watch, default_backoff
from pyconsul.types.errors import NoLeaderError
from pyconsul.types.messages import KeyRequest, Reply
from pyconsul_client import Client
from pyconsul_client.backoff import Backoff
from pyconsul_client.errors import ApiError, TransportError
from pyconsul_client.http.responses import Response
from pyconsul_client.outage import PROBE_S, Outage, Retries, RetryTimer
from pyconsul_client.queries import Kind, Query
from pyconsul_client.view import Rules, Views
from pyconsul_support.runtime.daemon import background


class Backend:
    """An RPC caller and an HTTP transport. The datacenter "lost" never returns."""

    def __init__(self, outage_s, error=None):
        self.back_at, self.error = now() + outage_s, error or TransportError("refused")
        self.failures = self.reported = 0
        self.lags = {}

    def _is_down(self, name, is_lost):
        if is_lost or now() < self.back_at:
            self.failures += 1
            return True
        self.lags.setdefault(name, now() - self.back_at)
        return False

    def call(self, method, args):
        if self._is_down(args.key, args.datacenter == "lost"):
            raise NoLeaderError
        return asyncio.Future() if args.min_query_index else Reply(None, 5)

    async def fetch(self, target, within):
        if self._is_down(target, "lost" in target):
            raise self.error
        return Response(200, {"x-consul-index": "5"}, b"1")

    def lane(self):
        return None

    def report(self, *_):
        self.reported += 1

    async def watches(self, datacenters):
        async def follow(number, dc):
            args, backoff = (
                KeyRequest(key=str(number), datacenter=dc),
                default_backoff(random),
            )
            async for _ in Watch(
                self, "KVS.Get", args, on_error=self.report, backoff=backoff
            ):
                pass

        async with background(*(follow(*pair) for pair in enumerate(datacenters))):
            await asyncio.sleep(self.back_at + 5 - now())

    async def views(self, datacenters, rules=None):
        async with Views(
            Client(transport=self), on_error=self.report, rules=rules
        ) as views:
            for number, dc in enumerate(datacenters):
                views.get(Query(f"/v1/x/{number}", (("dc", dc),), Kind.JSON))
            await asyncio.sleep(self.back_at + 5 - now())


@pytest.mark.parametrize("seed", range(scaled(3, 200, quick=1)))
@pytest.mark.parametrize("readers", [Backend.watches, Backend.views])
def test_all_readers_resume_soon_at_a_constant_cost(readers, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(random, "random", rng.random)
    count, outage_s = (1, 2, 30)[seed % 3], rng.uniform(40, 130)

    async def main():
        backend = Backend(outage_s)
        await readers(backend, ["dc1", "lost"] * count)
        assert len(backend.lags) == count
        assert max(backend.lags.values()) <= 3.01
        assert len(set(backend.lags.values())) == count
        assert backend.reported <= 2 * count * 13
        assert backend.failures - backend.reported <= 2 * (outage_s + 5) / (PROBE_S / 2)

    run(main)


@pytest.mark.parametrize(
    ("error", "rules"),
    [
        (ApiError(403, "Permission denied"), None),
        (ApiError(429, "too many connections"), None),
        (ApiError(500, "Failed to create boolean expression evaluator"), None),
        (None, Rules(backoff_base=5)),
        (None, Rules(backoff_cap=300)),
    ],
)
def test_other_errors_and_longer_settings_keep_their_backoff(error, rules):
    async def main():
        backend = Backend(100, error)
        await backend.views(["lost"], rules)
        assert 3 < backend.failures == backend.reported < 13

    run(main)


@pytest.mark.parametrize("request_s", [0, 7, 60])
def test_early_retries_do_not_change_when_a_tool_gives_up(request_s):
    def given_up_at(outage):
        clock = 0.0
        timer = RetryTimer(outage, lambda: clock, random.Random(1).random)
        retries = Retries(Backoff(0.25, 60, retries=12), timer)
        while True:
            clock += request_s
            retries.failed(TransportError("timeout"))
            if retries.exhausted:
                return clock
            clock += retries.pause()

    assert given_up_at(None) == 303.75 + 13 * request_s
    assert -0.01 < given_up_at(Outage()) - given_up_at(None) < request_s + 0.01


@pytest.mark.parametrize(("outage_s", "ends"), [(0, 0), (20, 1), (math.inf, 0)])
def test_the_end_of_a_partition_is_reported_once(outage_s, ends):
    async def main():
        back_at, lags = now() + outage_s, []

        class SilentPool:
            packets_received = pongs = 0

            async def ping_over_tcp(self, member, timeout_s):
                self.pongs += now() >= back_at
                return "" if now() >= back_at else "timeout"

        pool = SilentPool()
        watch = watch_partitions(
            pool, {"s": None}, lambda: lags.append(now() - back_at)
        )
        async with background(watch):
            await asyncio.sleep(100)
        assert [lag < 1.1 for lag in lags] == [True] * ends
        assert pool.pongs <= 1

    run(main)
