"""Shared work that fails after its waiter was cancelled logs no traceback."""

import asyncio
import gc
import threading
import weakref
from contextlib import suppress
from types import SimpleNamespace

import pytest

from pyconsul.calls.acl_cache import AclCacheSettings, CachingAclResolver
from pyconsul.endpoints.acl.leader_lookup import LeaderTokenLookup
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.lib.futures import open_in_thread
from pyconsul.state.store import StateStore
from pyconsul.types.errors import AclNotFoundError
from pyconsul_client.errors import ClientError
from pyconsul_replicate.sync.watch import SyncWatch


@pytest.fixture(autouse=True)
def nothing_is_logged(caplog):
    yield
    assert [record.getMessage() for record in caplog.get_records("call")] == []


async def turns():
    for _ in range(10):
        await asyncio.sleep(0)


def run(main):
    asyncio.run(main())
    gc.collect(0)  # asyncio reports an unread error when its future is freed.


def follower(reply):
    state = StateStore()
    resolver = TokenResolver(state, "dc1", default_allow=False)
    return LeaderTokenLookup(state, resolver, lambda *_: reply, lambda: True).find


def client_agent(reply):
    server = SimpleNamespace(call=lambda *_: reply)
    settings = AclCacheSettings(default_allow=False)
    return CachingAclResolver(server, "dc1", settings).prepare


@pytest.mark.parametrize("others", [0, 2])
@pytest.mark.parametrize("agent", [follower, client_agent])
def test_a_client_with_an_unknown_token_disconnects(agent, others):
    async def main():
        reply = asyncio.Future()
        look_up = agent(reply)
        gone, *waiting = (look_up("secret") for _ in range(1 + others))
        await turns()
        gone.cancel()
        await turns()
        reply.set_exception(AclNotFoundError())
        await turns()
        assert [type(one.exception()) for one in waiting] == [AclNotFoundError] * others

    run(main)


@pytest.mark.parametrize("agent", [follower, client_agent])
def test_a_pending_lookup_does_not_keep_a_client_that_has_left(agent):
    async def main():
        reply = asyncio.Future()
        waiter = weakref.ref(gone := agent(reply)("secret"))
        await turns()
        gone.cancel()
        del gone
        await turns()
        assert waiter() is None
        reply.set_exception(AclNotFoundError())
        await turns()

    run(main)


def test_a_file_cannot_be_opened_while_the_agent_stops():
    stopping = threading.Event()

    def open_file():
        stopping.wait(30)
        raise PermissionError

    async def main():
        opening = asyncio.create_task(open_in_thread(open_file, pytest.fail))
        await turns()
        opening.cancel()
        await turns()
        stopping.set()
        with pytest.raises(asyncio.CancelledError):
            await opening

    run(main)


def test_a_kv_sync_that_stops_reports_a_failed_write_once():
    errors = []

    async def main():
        write = asyncio.Future()

        async def sync(_):
            await write

        job = SimpleNamespace(sync=sync, is_writing=True)
        watch = SyncWatch(job, None, SimpleNamespace(error=errors.append))
        syncing = asyncio.create_task(watch._sync(None))
        await turns()
        syncing.cancel()
        await turns()
        write.set_exception(ClientError("the write failed"))
        with suppress(asyncio.CancelledError):
            await syncing

    run(main)
    assert errors == ["the write failed"]
