"""A cluster with KV history, and operations on its keys."""

from __future__ import annotations

import asyncio

from endpoints_fakes import Cluster, LoopClock, run

from pyconsul.state import commands
from pyconsul.types.durations import SECOND
from pyconsul.types.kv.history import (
    DiffQuery,
    HistoryQuery,
    Point,
    Retention,
    RetentionRequest,
    RollbackRequest,
)
from pyconsul.types.messages import SessionRequest, TxnKVOp, TxnOp, TxnRequest
from pyconsul.types.records import DirEntry, Session


def op(verb, key, value=b"", **fields):
    return TxnOp(
        kv=TxnKVOp(verb=verb, dir_ent=DirEntry(key=key, value=value, **fields))
    )


class History(Cluster):
    def __init__(self, clock_error_s=0):
        super().__init__(LoopClock(clock_error_s))
        self.log.lead(True)

    async def enable(self, prefix="a/", **bounds):
        request = RetentionRequest(retention=Retention(prefix=prefix, **bounds))
        await self.ask("KVS.HistoryConfigure", request)

    async def txn(self, *ops):
        return (await self.ask("Txn.Apply", TxnRequest(ops=list(ops)))).value

    def values(self):
        return {
            row.record.key: row.record.value for row in self.state.kv_list("a/").value
        }

    async def at(self, point, key="a/", recurse=True):
        differences, after = [], ""
        while True:
            query = DiffQuery(
                key=key, recurse=recurse, old=point, old_only=True, limit=4, after=after
            )
            page = (await self.ask("KVS.Diff", query)).value
            differences += page.differences
            if not (after := page.next):
                return differences

    async def changes(self, key="a/", recurse=True, limit=1000):
        changes, after = [], ""
        while True:
            query = HistoryQuery(key=key, recurse=recurse, limit=limit, after=after)
            page = (await self.ask("KVS.History", query)).value
            changes += page.changes
            if not (after := page.next):
                return changes

    async def roll_back(self, index=0, time=0, **fields):
        request = RollbackRequest(
            key="a/", recurse=True, at=Point(index=index, time=time), **fields
        )
        return (await self.ask("KVS.Rollback", request)).value


def with_history(test):
    def run_test(**arguments):
        async def main():
            cluster = History()
            await asyncio.sleep(1)
            await test(cluster, **arguments)
            cluster.server.stop()

        run(main)

    return run_test


async def new_session(cluster):
    await cluster.node()
    request = SessionRequest(op="create", session=Session(node="n1"))
    return (await cluster.ask("Session.Apply", request)).value


TTL = 100 * SECOND


async def expires_in(cluster, seconds, key="a"):
    await asyncio.sleep(seconds - 0.01)
    assert cluster.state.get_key(key) is not None
    await asyncio.sleep(0.2)
    assert cluster.state.get_key(key) is None


async def write(cluster, *ops):
    await cluster.log.propose(commands.encode_txn(TxnRequest(ops=list(ops))))
    return cluster.log.index


def intercept(cluster, result):
    """Make each proposal return a result without being applied."""

    def propose(command):
        proposals.append(command)
        return asyncio.ensure_future(asyncio.sleep(0, result))

    proposals, cluster.log.propose = [], propose
    return proposals
