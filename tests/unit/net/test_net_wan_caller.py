"""Requests for other datacenters: who is asked, and who is passed over."""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest
from endpoints_fakes import settle
from jumping_time import JumpingLoop, now
from router_fakes import Pool

from pyconsul.net.rpc.errors import (
    STOPPING,
    RpcConnectionError,
    broken_call,
    error_from_text,
)
from pyconsul.net.rpc.wan_caller import WanCaller
from pyconsul.types.errors import (
    ConsulError,
    NoPathToDatacenterError,
    PermissionDeniedError,
)
from pyconsul.types.messages import KeyRequest, KVSRequest, Reply

A, B, FAR = "10.2.0.1:8300", "10.2.0.2:8300", "10.3.0.1:8300"
GET = KeyRequest(key="k", datacenter="dc2")
SET = KVSRequest(op="set", datacenter="dc2")


class Wan:
    """``dc2`` has two servers, ``dc3`` one."""

    def __init__(self) -> None:
        self.pool = Pool()
        self.caller = WanCaller(self.pool, Random(1))
        self.caller.add_server("dc2", "a.dc2", A)
        self.caller.add_server("dc2", "b.dc2", B)
        self.caller.add_server("dc3", "c.dc3", FAR)

    def call(self, method: str = "KVS.Get", args: Any = GET) -> Future[Reply]:
        return self.caller.call(method, args)

    def other(self, address: str) -> str:
        return A if address == B else B


def wan(test: Callable[[Wan], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    async def run() -> None:
        there = Wan()
        await test(there)
        there.caller.stop()

    def main() -> None:
        with asyncio.Runner(loop_factory=JumpingLoop) as runner:
            runner.run(run())

    main.__name__ = test.__name__
    return main


@wan
async def test_a_request_is_passed_on_as_it_came(there: Wan) -> None:
    asked = there.call()
    address, method, args, _ = there.pool.calls[0]
    assert address in (A, B)
    assert (method, args) == ("KVS.Get", GET)
    there.pool.futures[0].set_result(Reply("v"))
    assert (await asked).value == "v"


@wan
async def test_a_server_without_a_leader_is_tried_last(there: Wan) -> None:
    write = there.call("KVS.Apply", SET)
    there.pool.futures[0].set_exception(ConsulError("No cluster leader"))
    with pytest.raises(ConsulError, match="No cluster leader"):
        await write
    stale = there.call()
    there.pool.futures[1].set_result(Reply("old", known_leader=False))
    await stale
    for at in (2, 3):
        read = there.call()
        there.pool.futures[at].set_result(Reply("new"))
        await read
    first = there.pool.addresses[0]
    assert there.pool.addresses == [first, there.other(first), first, first]


@wan
async def test_an_unknown_datacenter_has_no_path(there: Wan) -> None:
    with pytest.raises(NoPathToDatacenterError):
        there.call(args=KeyRequest(datacenter="dc9"))
    there.caller.remove_server("dc3", "c.dc3")
    with pytest.raises(NoPathToDatacenterError):
        there.call(args=KeyRequest(datacenter="dc3"))
    assert there.pool.calls == []


@wan
async def test_a_read_finds_the_server_that_answers(there: Wan) -> None:
    asked = there.call()
    first = there.pool.addresses[0]
    there.pool.down.add(first)
    there.pool.futures[0].set_exception(broken_call("keepalive timeout", sent=True))
    await settle()
    reads = [call[0] for call in there.pool.calls if call[1] == "KVS.Get"]
    assert reads == [first, there.other(first)]
    at = [call[1] for call in there.pool.calls].index("KVS.Get", 1)
    there.pool.futures[at].set_result(Reply("v"))
    assert (await asked).value == "v"
    # The next one does not try the dead server again.
    there.call("KVS.Apply", SET)
    assert there.pool.addresses[-1] == there.other(first)


@wan
async def test_what_a_silent_server_was_asked_is_asked_another(there: Wan) -> None:
    read, write = there.call(), there.call("KVS.Apply", SET)
    silent = there.pool.addresses[0]
    assert there.pool.addresses == [silent, silent]
    there.caller.suspect(silent)
    await settle()
    asked = [call[:2] for call in there.pool.calls[2:] if call[1] != "Status.Ping"]
    assert asked == [(there.other(silent), "KVS.Get")]
    there.pool.futures[1].set_result(Reply(True))  # it was only slow
    assert (await write).value is True
    read.cancel()


@wan
async def test_a_silent_server_is_asked_where_there_is_no_other(there: Wan) -> None:
    args = KeyRequest(datacenter="dc3")
    before = there.call(args=args)
    there.caller.suspect(FAR)
    after = there.call(args=KeyRequest(datacenter="dc3", key="b"))
    await settle()
    asked = [at for at, call in enumerate(there.pool.calls) if call[1] == "KVS.Get"]
    assert len(asked) == 2
    for at, answer in zip(asked, (before, after), strict=True):
        there.pool.futures[at].set_result(Reply("v"))
        assert (await answer).value == "v"


@wan
async def test_a_write_that_may_have_arrived_is_not_repeated(there: Wan) -> None:
    asked = there.call("KVS.Apply", SET)
    there.pool.futures[0].set_exception(broken_call(sent=True))
    with pytest.raises(ConsulError, match="rpc error making call: EOF"):
        await asked
    assert [call[1] for call in there.pool.calls].count("KVS.Apply") == 1


@wan
async def test_a_dead_datacenter_fails_at_once_until_it_is_back(there: Wan) -> None:
    args = KeyRequest(datacenter="dc3")
    there.pool.down.add(FAR)
    for _ in range(2):
        with pytest.raises(RpcConnectionError, match="failed to get conn"):
            await there.call(args=args)
    began = now()
    asked = len(there.pool.calls)
    with pytest.raises(RpcConnectionError):
        await there.call(args=args)
    assert (now(), len(there.pool.calls)) == (began, asked)
    there.pool.down.clear()
    there.caller.add_server("dc3", "c.dc3", FAR)  # gossip saw it
    await settle()
    again = there.call(args=args)
    there.pool.futures[-1].set_result(Reply("back"))
    assert (await again).value == "back"
    assert now() == began


@wan
async def test_a_dead_server_is_pinged_once_a_second(there: Wan) -> None:
    there.pool.down.add(FAR)
    with pytest.raises(RpcConnectionError):
        await there.call(args=KeyRequest(datacenter="dc3"))
    await asyncio.sleep(60)
    pings = [call for call in there.pool.calls if call[1] == "Status.Ping"]
    assert 55 <= len(pings) <= 65


@wan
async def test_who_waits_for_a_server_that_leaves_is_told(there: Wan) -> None:
    asked = there.call(args=KeyRequest(datacenter="dc3"))
    there.caller.remove_server("dc3", "c.dc3")
    with pytest.raises(NoPathToDatacenterError):
        await asked


@wan
async def test_errors_of_the_other_side_say_that_they_were_passed_on(
    there: Wan,
) -> None:
    asked = there.call()
    there.pool.futures[0].set_exception(PermissionDeniedError())
    with pytest.raises(PermissionDeniedError) as caught:
        await asked
    assert str(caught.value) == "rpc error making call: Permission denied"


@wan
async def test_a_server_that_gossip_misses_is_asked_last(there: Wan) -> None:
    first = there.caller.address_in("dc2")
    there.caller.deprioritize_server("dc2", "a.dc2" if first == A else "b.dc2")
    assert there.caller.address_in("dc2") == there.other(first)


@wan
async def test_a_server_is_asked_while_one_path_to_it_is_left(there: Wan) -> None:
    args = KeyRequest(datacenter="dc3")
    there.caller.add_server("dc3", "area/c.dc3", FAR)
    asked = there.call(args=args)
    there.caller.remove_server("dc3", "c.dc3")
    await settle()
    assert not asked.done()
    there.pool.futures[0].set_result(Reply("v"))
    assert (await asked).value == "v"
    there.caller.remove_server("dc3", "area/c.dc3")
    with pytest.raises(NoPathToDatacenterError):
        there.call(args=args)


@wan
async def test_a_rejected_write_goes_to_another_remote_server(there: Wan):
    write = there.call("KVS.Apply", SET)
    first = there.pool.addresses[0]
    there.pool.down.add(first)
    there.pool.futures[0].set_exception(error_from_text(STOPPING))
    await settle()
    there.pool.futures[there.pool.addresses.index(there.other(first))].set_result(
        Reply(True)
    )
    assert (await write).value is True


@wan
async def test_a_blocking_query_has_time_for_the_round_trip(there: Wan):
    wait = {"min_query_index": 5, "max_query_time": 16 * 10**9}
    query = there.call(args=KeyRequest(key="k", datacenter="dc2", **wait))
    assert there.pool.calls[0][3] == 16 + 1 + 7
    query.cancel()
