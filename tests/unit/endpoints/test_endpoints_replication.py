"""Copies of what the primary datacenter owns."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import idle_time
import polling

from pyconsul.endpoints.federation import replication
from pyconsul.endpoints.federation.federation_state import FederationStateReplicator
from pyconsul.endpoints.federation.replication import Replication
from pyconsul.types.errors import UNKNOWN_METHOD_PREFIX, ConsulError
from pyconsul.types.messages import DCSpecificRequest, Reply


def test_an_older_primary_is_named_once(caplog):
    calls = []

    def call(method, args):
        calls.append(method)
        raise ConsulError(f"{UNKNOWN_METHOD_PREFIX}{method}")

    acl = SimpleNamespace(enabled=True)
    options = SimpleNamespace(datacenter="dc2", primary_datacenter="dc1", acl=acl)
    server = SimpleNamespace(options=options, call=call)

    async def run():
        copies = Replication(server, [[FederationStateReplicator()]])
        copies.start()
        async with asyncio.timeout(5):
            while len(calls) < 3:
                copies.retry_now()
                await asyncio.sleep(0)
        copies.stop()

    idle_time.run(run())
    [line] = caplog.messages
    assert line.endswith(
        '"the primary datacenter\'s servers are too old to replicate this data"'
    )


def test_a_stuck_round_is_not_up_to_date(monkeypatch):
    monkeypatch.setattr(replication, "BEHIND_AFTER_S", 0.001)

    async def run():
        replies, applied = asyncio.Queue(), asyncio.Queue()

        def call(method, args):
            # A partitioned server would serve stale reads indefinitely.
            assert not args.allow_stale
            return asyncio.ensure_future(replies.get())

        options = SimpleNamespace(datacenter="dc2", primary_datacenter="dc1")
        server = SimpleNamespace(options=options, call=call, state=None)
        replicator = SimpleNamespace(
            name="x",
            list_call=("X.List", DCSpecificRequest()),
            changes=lambda *_: applied.get(),
        )
        running = Replication(server, [[replicator]])
        running.start()

        async def until(up_to_date):
            await polling.until_async(
                lambda: running.is_up_to_date("x") == up_to_date, 30
            )

        replies.put_nowait(Reply(None, 1))
        applied.put_nowait([])
        await until(True)
        replies.put_nowait(Reply(None, 2))
        await until(False)
        applied.put_nowait([])
        await until(True)
        running.stop()

    idle_time.run(run())


def test_the_restore_of_a_consul_primary_arrives_without_a_timeout():
    async def run():
        state, applied = Reply("newer", 20), asyncio.Queue()

        def call(method, args):
            nonlocal state
            if not args.min_query_index:
                return state
            if state.value == "restored":
                return asyncio.Future()
            # Consul 1.20 completes a waiting query with the state before the restore.
            before, state = state, Reply("restored", 10)
            return before

        async def changes(_, remote, ask):
            applied.put_nowait(remote)
            return []

        options = SimpleNamespace(datacenter="dc2", primary_datacenter="dc1")
        server = SimpleNamespace(options=options, call=call, state=None)
        replicator = SimpleNamespace(
            name="x", list_call=("X.List", DCSpecificRequest()), changes=changes
        )
        running = Replication(server, [[replicator]])
        running.start()
        async with asyncio.timeout(30):
            assert [await applied.get(), await applied.get()] == ["newer", "restored"]
        running.stop()

    idle_time.run(run())
