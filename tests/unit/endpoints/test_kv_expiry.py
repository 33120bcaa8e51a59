"""A key is deleted after its TTL, and never before."""

import asyncio

import pytest
from endpoints_fakes import Cluster, LoopClock, blocked, run
from kv_histories import TTL, expires_in

from pyconsul.endpoints.kv.expiry import KeyExpiry
from pyconsul.state import commands
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import KVSRequest, TxnKVOp, TxnOp, TxnRequest
from pyconsul.types.records import DirEntry


def leader():
    cluster = Cluster(LoopClock())
    cluster.log.lead(True)
    return cluster


def test_a_write_renews_or_removes_the_ttl_and_a_watch_sees_the_deletion():
    async def main():
        cluster = leader()
        await cluster.put("a", ttl=TTL)
        await cluster.put("b", ttl=TTL)
        await asyncio.sleep(60)
        await cluster.put("b")
        await cluster.put("a", ttl=TTL)
        watch = cluster.call("KVS.Get", blocked("a", cluster.log.index, 300))
        await expires_in(cluster, 100)
        assert watch.result().value is None
        assert cluster.state.get_key("b") is not None
        assert not len(cluster.state.expiring_keys)
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize("skew", [-HOUR, HOUR])
def test_a_new_leader_neither_restarts_a_ttl_nor_trusts_the_clocks(skew):
    async def main():
        cluster = leader()
        await cluster.put("a", ttl=TTL)
        cluster.log.lead(False)
        cluster.server.clock.system.step(skew / SECOND)
        await asyncio.sleep(60)
        cluster.log.lead(True)
        await expires_in(cluster, 40)
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize(("age_s", "left_s"), [(10, 100), (90, 40)])
def test_a_restored_key_expires_at_most_30_seconds_late(age_s, left_s):
    async def main():
        first, second = leader(), leader()
        await first.put("a", ttl=TTL)
        saved = list(first.state.snapshot().chunks())
        first.server.stop()
        await asyncio.sleep(age_s)
        second.state.restore(saved)
        await expires_in(second, left_s)
        second.server.stop()

    run(main)


def test_a_failed_transaction_and_a_concurrent_renewal_change_no_other_ttl():
    async def main():
        cluster = leader()
        for key in "abc":
            await cluster.put(key, ttl=TTL)
        ops = [
            TxnOp(kv=TxnKVOp(verb=verb, dir_ent=DirEntry(key=key)))
            for verb, key in (("set", "a"), ("delete-tree", "c"), ("get", "missing"))
        ]
        assert (await cluster.ask("Txn.Apply", TxnRequest(ops=ops))).value.errors
        propose = cluster.log.propose

        def renew_first(command):
            if command[0] == commands.TXN:
                cluster.log.propose = propose
                propose(
                    commands.encode_kvs(KVSRequest(op="set", dir_ent=DirEntry(key="b")))
                )
            return propose(command)

        cluster.log.propose = renew_first
        await expires_in(cluster, 100)
        assert cluster.state.kv_keys("").value == ["b"]
        cluster.server.stop()

    run(main)


def test_renewals_do_not_accumulate():
    async def main():
        cluster = leader()
        for _ in range(3000):
            await cluster.put("a", ttl=TTL)
            await asyncio.sleep(0)
        [expiry] = [
            r for r in cluster.server.leader_routines if isinstance(r, KeyExpiry)
        ]
        assert len(expiry._heap) < 1100
        await expires_in(cluster, 100)
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize(("verb", "ttl"), [("set", 1), ("set", -TTL), ("delete", TTL)])
def test_an_invalid_ttl_is_rejected(verb, ttl):
    async def main():
        cluster = leader()
        with pytest.raises(BadRequestError, match="Invalid TTL"):
            await cluster.put("a", op=verb, ttl=ttl)
        op = TxnOp(kv=TxnKVOp(verb=verb, dir_ent=DirEntry(key="a", ttl=ttl)))
        [error] = (await cluster.ask("Txn.Apply", TxnRequest(ops=[op]))).value.errors
        assert error.what.startswith("Invalid TTL")
        cluster.server.stop()

    run(main)
