from __future__ import annotations

import asyncio
from asyncio import Future
from collections import Counter
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest
from endpoints_fakes import settle
from jumping_time import JumpingLoop, now
from router_fakes import Pool

from pyconsul.lib.futures import when_done
from pyconsul.net.rpc.client_caller import ClientCaller
from pyconsul.net.rpc.errors import (
    STOPPING,
    RpcConnectionError,
    broken_call,
    error_from_text,
)
from pyconsul.types.errors import (
    ConsulError,
    NoLeaderError,
    NoServersError,
    TooManyRequestsError,
)
from pyconsul.types.messages import KeyRequest, KVSRequest, Reply

A, B, C = "10.0.0.1:8300", "10.0.0.2:8300", "10.0.0.3:8300"
GET = KeyRequest(key="k")
SET = KVSRequest(op="set")
RELAYED = "rpc error making call: "
NO_CONNECTION = "rpc error getting client: failed to get conn: "
GONE = [
    f"{RELAYED}EOF",
    f"{RELAYED}stream closed",
    "rpc error getting client: rpc error: shutdown",
    f"{NO_CONNECTION}dial tcp <nil>->10.0.0.1:8300: connect: connection refused",
]
BLOCKING = KeyRequest(key="k", min_query_index=5, max_query_time=600 * 10**9)


class Agent:
    """A client agent of three servers."""

    def __init__(self) -> None:
        self.pool = Pool()
        self.caller = ClientCaller(self.pool, random=Random(3))
        for name, address in (("a", A), ("b", B), ("c", C)):
            self.caller.add_server(name, address)
        self.order = self.caller.servers.addresses

    def call(self, method: str, args: Any) -> Future[Reply]:
        reply = self.caller.call(method, args)
        assert isinstance(reply, Future)
        return reply


def client(
    test: Callable[[Agent], Coroutine[Any, Any, None]],
) -> Callable[[], None]:
    async def run() -> None:
        agent = Agent()
        await test(agent)
        agent.caller.stop()

    def main() -> None:
        with asyncio.Runner(loop_factory=JumpingLoop) as runner:
            runner.run(run())

    main.__name__ = test.__name__
    return main


@client
async def test_one_server_is_asked_for_everything(agent: Agent) -> None:
    read, write = agent.call("KVS.Get", GET), agent.call("KVS.Apply", SET)
    stale = agent.call("KVS.Get", KeyRequest(key="k", allow_stale=True))
    assert agent.pool.addresses == [agent.order[0]] * 3
    for future in agent.pool.futures:
        future.set_result(Reply("v"))
    assert [(await one).value for one in (read, write, stale)] == ["v"] * 3


@client
async def test_a_dead_server_is_left_for_the_next_at_once(agent: Agent) -> None:
    began = now()
    agent.pool.down.add(agent.order[0])
    write = agent.call("KVS.Apply", SET)
    await settle()
    assert agent.pool.addresses == list(agent.order[:2])
    agent.pool.futures[1].set_result(Reply(True))
    assert (await write).value is True
    assert now() == began
    assert agent.caller.servers.first == agent.order[1]


@client
async def test_when_all_are_dead_calls_pause_and_then_say_why(agent: Agent) -> None:
    agent.pool.down |= {A, B, C}
    began = now()
    with pytest.raises(ConsulError, match=r"^rpc error getting client: .* dial tcp"):
        await agent.call("KVS.Apply", SET)
    assert 6.9 <= now() - began <= 7.5
    assert 10 < len(agent.pool.calls) < 200
    write = agent.call("KVS.Apply", SET)
    await asyncio.sleep(2)
    agent.pool.down.clear()
    await asyncio.sleep(1)
    agent.pool.futures[-1].set_result(Reply(True))
    assert (await write).value is True


@client
async def test_broken_reads_are_repeated_and_writes_are_not(agent: Agent) -> None:
    read, write = agent.call("KVS.Get", GET), agent.call("KVS.Apply", SET)
    for future in list(agent.pool.futures):
        future.set_exception(broken_call(sent=True))
    with pytest.raises(ConsulError, match=r"^rpc error making call: EOF$"):
        await write
    await settle()
    assert agent.pool.addresses == [agent.order[0]] * 2 + [agent.order[1]]
    agent.pool.futures[2].set_result(Reply("v"))
    assert (await read).value == "v"


@client
async def test_no_leader_is_tried_again_within_the_hold(agent: Agent) -> None:
    began = now()
    write = agent.call("KVS.Apply", SET)
    agent.pool.futures[0].set_exception(NoLeaderError())
    await asyncio.sleep(1)
    assert len(agent.pool.calls) == 2
    await asyncio.sleep(7)
    agent.pool.futures[1].set_exception(NoLeaderError())
    with pytest.raises(NoLeaderError):
        await write
    assert now() - began < 9


@client
async def test_reads_leave_a_server_that_gossip_calls_dead(agent: Agent) -> None:
    read = agent.call("KVS.Get", GET)
    waiting = agent.call("KVS.Get", KeyRequest(key="k", min_query_index=5))
    name = "abc"[(A, B, C).index(agent.order[0])]
    agent.caller.remove_server(name)
    assert all(future.cancelled() for future in agent.pool.futures[:2])
    assert agent.pool.addresses[2:] == [agent.order[1]] * 2
    for future in agent.pool.futures[2:]:
        future.set_result(Reply("v", 6))
    assert (await read).value == "v"
    assert (await waiting).value == "v"


@client
async def test_without_servers_calls_fail_at_once(agent: Agent) -> None:
    write, slow = agent.call("KVS.Apply", SET), agent.call("KVS.Apply", SET)
    for name in "abc":
        agent.caller.remove_server(name)
    with pytest.raises(NoServersError, match=r"^No known Consul servers$"):
        agent.caller.call("KVS.Get", GET)
    # A call that was under way gets the server that comes back.
    agent.pool.futures[0].set_exception(NoLeaderError())
    await settle()
    agent.caller.add_server("a", A)
    agent.pool.futures[2].set_result(Reply(True))
    assert (await write).value is True
    with pytest.raises(ConsulError, match=r"^rpc error making call: EOF$"):
        await slow


@client
async def test_the_rate_is_limited_until_reconfigured(agent: Agent) -> None:
    agent.caller.reconfigure(rate=1, burst=2)
    calls = [agent.call("KVS.Get", GET) for _ in "ab"]
    with pytest.raises(TooManyRequestsError, match=r"^RPC rate limit exceeded$"):
        agent.caller.call("KVS.Get", GET)
    agent.caller.reconfigure(rate=float("inf"), burst=1)
    calls += [agent.call("KVS.Get", GET) for _ in range(10)]
    agent.pool.futures[0].set_result(Reply("v"))
    await settle()
    agent.pool.futures[1].set_result(Reply("v"))
    assert {(await one).value for one in calls} == {"v"}
    assert len(agent.pool.calls) == 2


@client
async def test_blocking_calls_have_time_for_their_wait(agent: Agent) -> None:
    agent.call("KVS.Get", GET)
    for seconds in (0, 32, 10_000):
        agent.call(
            "KVS.Get",
            KeyRequest(
                key="k", min_query_index=seconds + 1, max_query_time=seconds * 10**9
            ),
        )
    timeouts = [call[3] for call in agent.pool.calls]
    assert timeouts == [60.0, 300 * 17 / 16 + 7, 32 + 2 + 7, 600 * 17 / 16 + 7]


@client
async def test_a_thousand_equal_waiters_are_two_calls(agent: Agent) -> None:
    args = KeyRequest(key="k", min_query_index=5)
    waiters = [agent.call("KVS.Get", args) for _ in range(1000)]
    assert len(agent.pool.calls) == 1
    agent.pool.futures[0].set_result(Reply("new", 6))
    assert (await waiters[0]).value == "new"
    await asyncio.sleep(0.001)
    agent.pool.futures[1].set_result(Reply("newer", 7))
    replies = [await one for one in waiters[1:]]
    assert {id(reply) for reply in replies} == {id(replies[0])}
    assert len(agent.pool.calls) == 2


@client
async def test_rebalancing_finds_a_healthy_server(agent: Agent) -> None:
    agent.caller.start()
    agent.pool.down |= {A, B}
    await asyncio.sleep(181)
    assert agent.caller.servers.first == C
    assert agent.pool.calls[-1][1] == "Status.Ping"
    agent.pool.down.add(C)
    await asyncio.sleep(181)
    with pytest.raises(NoServersError):
        agent.caller.call("KVS.Get", GET)
    agent.pool.down.clear()
    await asyncio.sleep(16)
    assert agent.caller.servers.first
    agent.call("KVS.Get", GET)


@client
async def test_waits_are_as_long_as_the_configuration_says(agent: Agent) -> None:
    agent.caller.times.max_wait_s = 1500.0
    agent.caller.times.reply_s = 5.0
    long = KeyRequest(key="k", min_query_index=9, max_query_time=1200 * 10**9)
    waiting = [agent.call("KVS.Get", long), agent.call("KVS.Get", GET)]
    (_, _, _, blocking), (_, _, _, plain) = agent.pool.calls
    assert 1200 * 17 / 16 < blocking < 1300
    assert plain == 5.0
    agent.pool.futures[1].set_result(Reply("v"))
    await asyncio.sleep(700)
    agent.caller.remove_server(
        next(n for n, a in (("a", A), ("b", B), ("c", C)) if a == agent.order[0])
    )
    await settle()
    agent.pool.futures[-1].set_result(Reply("v", 9))
    await settle()
    left = agent.pool.calls[-1][2]
    assert 500 <= left.max_query_time / 10**9 <= 600
    assert left.min_query_index == 9
    waiting[0].cancel()


@pytest.mark.parametrize(("servers", "index"), [(3, 4), (1, 4), (1, 9)])
def test_a_blocking_query_does_not_wait_on_another_history(servers, index) -> None:
    @client
    async def test(agent: Agent) -> None:
        for name in "abc"[servers:]:
            agent.caller.remove_server(name)
        read = agent.call("KVS.Get", KeyRequest(key="k", min_query_index=9))
        agent.pool.futures[0].set_exception(broken_call(sent=True))
        await asyncio.sleep(1)
        assert agent.pool.calls[1][2].min_query_index == 0
        agent.pool.futures[1].set_result(Reply("rebuilt", index))
        assert (await read).value == "rebuilt"

    test()


@client
async def test_a_lagging_server_is_left_with_its_blocking_queries(agent: Agent) -> None:
    first, second, third = agent.order
    agent.pool.lag_ms = {first: 20_000, second: 15_000}
    stale = KeyRequest(key="k", allow_stale=True)
    agent.call("KVS.Get", stale)
    watch = agent.call("KVS.Get", KeyRequest(allow_stale=True, min_query_index=9))
    agent.pool.futures[0].set_result(Reply("old", known_leader=False))
    await asyncio.sleep(0.1)
    assert agent.caller.servers.first == agent.pool.addresses[-1] == third
    agent.pool.futures[-1].set_result(Reply("new", 9))
    assert (await watch).value == "new"


@pytest.mark.parametrize(("lag_ms", "position"), [(21_000, 0), (90_000, 1)])
def test_an_outage_moves_calls_only_to_a_much_newer_state(lag_ms, position) -> None:
    @client
    async def test(agent: Agent) -> None:
        agent.pool.lag_ms = dict.fromkeys(agent.order, 20_000) | {
            agent.order[0]: lag_ms
        }
        read = agent.call("KVS.Get", KeyRequest(key="k", allow_stale=True))
        agent.pool.futures[0].set_result(Reply("old", known_leader=False))
        await asyncio.sleep(0.1)
        assert (await read).value == "old"
        assert agent.caller.servers.first == agent.order[position]

    test()


@client
async def test_a_server_that_joins_later_is_not_preferred(agent: Agent) -> None:
    await asyncio.sleep(2)
    for number in range(50):
        agent.caller.add_server(f"new{number}", f"127.0.1.{number}:8300")
    assert agent.caller.servers.first == agent.order[0]


@client
async def test_waiting_reads_do_not_depend_on_a_later_callers_request(agent):
    """The first caller reads again as soon as it has its reply, and then cancels."""
    first, again = agent.call("KVS.Get", GET), []
    when_done(first, lambda _: again.append(agent.call("KVS.Get", GET)))
    waiting = [agent.call("KVS.Get", GET) for _ in range(3)]
    agent.pool.futures[0].set_result(Reply("old"))
    await settle()
    again[0].cancel()
    await settle()
    [shared] = [future for future in agent.pool.futures if not future.done()]
    shared.set_result(Reply("new"))
    assert [(await one).value for one in waiting] == ["new"] * 3
    assert len(agent.caller.shared) == 0


@pytest.mark.parametrize(
    ("nodes", "replicas", "within_s"), [(900, 1, 60), (900, 3, 60), (50_000, 1, 210)]
)
def test_agents_spread_over_new_replicas_without_a_storm(nodes, replicas, within_s):
    """900 agents are a sample of a cluster of ``nodes``."""

    @client
    async def test(agent: Agent) -> None:
        loop, moves = asyncio.get_running_loop(), []
        callers = [
            ClientCaller(agent.pool, random=Random(seed), nodes=lambda: nodes)
            for seed in range(900)
        ]
        for caller in callers:
            caller.on_move.append(lambda: moves.append(loop.time()))
            for address in (A, B, C):
                caller.add_server(address, address)
        await asyncio.sleep(2)
        for caller in callers:
            for number in [*range(replicas)] * 2:  # Gossip also reports tag updates.
                caller.add_server(f"r{number}", f"127.0.1.{number}:1", is_replica=True)
        await asyncio.sleep(within_s)
        shares = Counter(caller.servers.first for caller in callers)
        assert len(shares) == 3 + replicas
        fair = len(callers) / len(shares)
        assert all(0.8 * fair < share < 1.2 * fair for share in shares.values())
        assert len(moves) == len(callers) - shares[A] - shares[B] - shares[C]
        per_tenth = Counter(at // (within_s / 10) for at in moves)
        assert max(per_tenth.values()) < len(moves) / 4

    test()


@client
async def test_an_agent_moves_only_to_a_replica_that_has_caught_up(agent: Agent):
    await asyncio.sleep(2)
    replicas = [f"127.0.1.{number}:8300" for number in range(50)]
    agent.pool.lag_ms = dict.fromkeys(replicas, 20_000)
    for address in replicas:
        agent.caller.add_server(address, address, is_replica=True)
    await asyncio.sleep(100)
    assert agent.caller.servers.first == agent.order[0]
    agent.pool.lag_ms.clear()
    await asyncio.sleep(60)
    assert agent.caller.servers.first in replicas


@client
async def test_a_new_certificate_ends_the_pause_after_failed_pings(
    agent: Agent,
) -> None:
    agent.pool.down |= {A, B, C}
    await agent.caller.rebalance()
    assert not agent.caller.servers.first
    agent.caller.retry_servers()
    assert agent.caller.servers.first


@client
async def test_pings_from_before_a_change_do_not_block_calls(agent: Agent) -> None:
    ping: Future[Reply] = Future()
    agent.pool.call = lambda *args, **options: ping
    rebalance = asyncio.create_task(agent.caller.rebalance())
    await settle()
    agent.caller.add_server("a", A)
    ping.set_exception(RpcConnectionError("EOF", sent=True))
    await rebalance
    assert agent.caller.servers.first
    await agent.caller.rebalance()
    assert not agent.caller.servers.first


@client
async def test_a_rejected_write_goes_to_the_next_server_at_once(agent: Agent):
    agent.call("KVS.Apply", SET).add_done_callback(lambda done: done.exception())
    agent.pool.futures[0].set_exception(error_from_text(STOPPING))
    await settle()
    assert agent.pool.addresses == list(agent.order[:2])


@client
async def test_a_relayed_loss_is_retried_only_for_reads(agent: Agent):
    for text in GONE:
        read, write = agent.call("KVS.Get", GET), agent.call("KVS.Apply", SET)
        for attempt in agent.pool.futures[-2:]:
            attempt.set_exception(error_from_text(text))
        with pytest.raises(ConsulError):
            await write
        await asyncio.sleep(1)
        assert agent.pool.calls[-1][1] == "KVS.Get"
        agent.pool.futures[-1].set_result(Reply("v"))
        assert (await read).value == "v"


@client
async def test_a_read_of_an_unreachable_datacenter_fails_at_once(agent: Agent):
    for cause in ("dial tcp 10.9.0.1:8300: connect: connection refused", "EOF"):
        read = agent.call("KVS.Get", GET)
        agent.pool.futures[-1].set_exception(error_from_text(NO_CONNECTION + cause))
        await settle()
        assert cause in str(read.exception())


@client
async def test_a_blocking_query_survives_any_number_of_restarts(agent: Agent):
    query = agent.call("KVS.Get", BLOCKING)
    for text in ("No cluster leader", STOPPING, *GONE) * 3:
        await asyncio.sleep(4)
        assert agent.pool.calls[-1][2].min_query_index == 5
        agent.pool.futures[-1].set_exception(error_from_text(text))
        await asyncio.sleep(1)
        assert agent.pool.calls[-1][2].min_query_index == 0
        agent.pool.futures[-1].set_result(Reply("old", 5))
    await settle()
    agent.pool.futures[-1].set_result(Reply("new", 6))
    assert (await query).value == "new"


@client
async def test_a_blocking_query_still_fails_in_an_outage(agent: Agent):
    query = agent.call("KVS.Get", BLOCKING)
    for _ in range(2):
        await asyncio.sleep(7.1)  # A server without a leader holds each attempt.
        agent.pool.futures[-1].set_exception(NoLeaderError())
    await settle()
    assert isinstance(query.exception(), NoLeaderError)
