"""Which queries a client agent's views answer, in virtual time."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from endpoints_fakes import run, settle
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import AllowAllResolver
from pyconsul.calls.cache import Signal
from pyconsul.calls.forwarding import RpcTimeouts
from pyconsul.calls.query_cache import QueryCache
from pyconsul.calls.views import registry, selection
from pyconsul.calls.views.reads import METHOD, ViewReads
from pyconsul.calls.views.view import Change
from pyconsul.net.rpc.streaming.leader_contact import LeaderContact
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import NoServersError
from pyconsul.types.messages import QuerySource, Reply, ServiceSpecificRequest
from pyconsul.types.records import CheckServiceNode, HealthCheck, Node, NodeService

WEB = ServiceSpecificRequest(service_name="web", token="secret")
STALE = replace(WEB, allow_stale=True)
WATCH = replace(WEB, min_query_index=10, max_query_time=60 * SECOND)


def change(name, status="passing", *, removed=False, size=100):
    instance = CheckServiceNode(
        node=Node(node=name),
        service=NodeService(id="web", service="web"),
        checks=[HealthCheck(status=status)],
    )
    return Change(instance, removed, size)


def names(reply):
    return [row.record.node.node for row in reply.value]


class World(AllowAllResolver):
    """The servers, the token resolver and the event source of a client agent."""

    def __init__(self):
        self.now = asyncio.get_running_loop().time
        self.calls, self.subscribed, self.probes = [], [], 0
        self.is_available, self.is_down, self.lag_ms = True, False, 0
        self.token, self.authorizer = Signal(), None
        self.contact = LeaderContact(self.probe)
        self.refresh_contact = self.contact.refresh
        self.subscribe = self.subscribed.append
        self.registry = registry.ViewRegistry(self, self)
        self.reads = ViewReads(self, self.registry, self, "dc1", RpcTimeouts())
        self.cache = QueryCache(self.reads)
        self.cache.views = self.reads

    contact_at = property(lambda self: self.contact.contact_at)
    has_leader = property(lambda self: self.contact.has_leader)

    def probe(self):
        self.probes += 1
        future = asyncio.get_running_loop().create_future()
        future.set_result(Reply([], last_contact_ms=self.lag_ms))
        return future

    def unsubscribe(self, view):
        if view in self.subscribed:
            self.subscribed.remove(view)

    def resolve(self, token):
        return self.authorizer or super().resolve(token)

    def cells(self, token):
        return (self.token,)

    def call(self, method, args):
        if self.is_down:
            raise NoServersError
        self.calls.append(args)
        return Reply([], 99)

    async def read(self, args):
        reply = self.reads.call(METHOD, args)
        return reply if isinstance(reply, Reply) else await reply

    async def is_streamed(self, args):
        return (await self.read(args)).backend == b"streaming"

    def load(self, index, *changes):
        view = self.subscribed[-1]
        view.begin_snapshot()
        view.apply(index, changes)
        view.end_snapshot(index)
        return view

    async def open(self, *changes, args=WEB):
        first = self.reads.call(METHOD, replace(args, min_query_index=1))
        await self.contact.probe()
        view = self.load(10, *changes)
        await first
        return view


def in_world(test):
    async def main():
        world = World()
        try:
            await test(world)
        finally:
            world.registry.close_all()

    def run_test():
        run(main)

    return run_test


@in_world
async def test_only_queries_that_allow_it_use_a_view(world):
    await world.open(change("a"))
    for args in (
        STALE,
        replace(WATCH, min_query_index=9),
        replace(STALE, datacenter="dc1"),
    ):
        assert await world.is_streamed(args)
    for args in (
        WEB,
        replace(WEB, require_consistent=True),
        replace(WATCH, require_consistent=True),
        replace(STALE, datacenter="dc2"),
        replace(STALE, ingress=True),
        replace(STALE, merge_central_config=True),
        replace(STALE, peer_name="other"),
        replace(STALE, source=QuerySource(node="a")),
        replace(STALE, filter="not a filter ("),
        replace(STALE, filter="Node.Node matches `a.{500}`"),
        replace(STALE, token="another"),
    ):
        assert not await world.is_streamed(args)
        assert world.calls[-1] == args


@in_world
async def test_a_name_that_is_looked_up_once_gets_no_subscription(world):
    await world.read(STALE)
    assert not world.subscribed
    await world.read(STALE)
    assert len(world.subscribed) == 1


@in_world
async def test_a_change_tests_only_the_changed_instance(world):
    tested = []

    def matches(instance):
        return not tested.append(instance)

    matches.complexity = 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(selection, "compile_filter", lambda *_: matches)
        view = await world.open(*(change(name) for name in "dBca"))
        query = replace(STALE, passing_only=True, filter="x")
        before = await world.read(query)
    tested.clear()
    view.apply(11, [change("c", "critical"), change("A2"), change("d", removed=True)])
    after = await world.read(query)
    assert (names(before), names(after)) == (["a", "B", "c", "d"], ["a", "A2", "B"])
    assert after.value[0] is before.value[0]
    assert len(tested) == 1
    assert before.cells[0].fired


@in_world
async def test_a_slow_filter_is_left_to_the_servers(world):
    await world.open(change("a"))
    with pytest.MonkeyPatch.context() as patch:
        ticks = iter(range(10)).__next__
        clocks = SimpleNamespace(thread_time=ticks, perf_counter=ticks)
        patch.setattr(selection, "time", clocks)
        assert not await world.is_streamed(replace(STALE, filter="Node.Node == a"))


@in_world
async def test_blocking_queries_share_the_next_change(world):
    view = await world.open(change("a"))
    waits = [world.reads.call(METHOD, WATCH) for _ in range(3)]
    await settle()
    assert not any(one.done() for one in waits)
    view.apply(11, [change("b")])
    replies = await asyncio.gather(*waits)
    assert (names(replies[0]), replies[0].index, world.calls) == (["a", "b"], 11, [])
    assert replies[0] is replies[2]


@in_world
async def test_a_lagging_view_never_lowers_a_clients_index(world):
    await world.open(change("a"))
    assert (await world.read(WATCH)).index == 10
    assert (await world.read(replace(WATCH, min_query_index=50))).index == 99
    assert world.calls == [WEB, WEB]


@in_world
async def test_a_view_that_catches_up_costs_no_call(world):
    view = await world.open(change("a"))
    wait = world.reads.call(METHOD, replace(WATCH, min_query_index=11))
    await settle()
    view.apply(11, [change("b")])
    await asyncio.sleep(10)
    assert not wait.done()
    view.apply(12, [change("c")])
    assert ((await wait).index, world.calls) == (12, [])


@in_world
async def test_a_server_decides_on_an_index_from_before_a_restore(world):
    await world.open(change("a"))
    began, future = world.now(), replace(WATCH, min_query_index=500)
    assert (await world.read(future)).index == 99
    assert (await world.cache.get(METHOD, future)).reply.index == 10
    assert world.now() - began < 5
    assert world.calls[1].min_query_index == 500


@in_world
async def test_a_server_decides_on_a_cached_query_from_before_a_restore(world):
    def call(method, args):
        reply = asyncio.get_running_loop().create_future()
        if args.min_query_index != 10:
            reply.set_result(Reply([], 10))
        return reply

    world.call, world.cache.views, began = call, None, world.now()
    found = await world.cache.get(
        "Catalog.ServiceNodes", replace(WATCH, min_query_index=500)
    )
    assert (found.reply.index, round(world.now() - began)) == (10, 0)
    world.cache.clear()


@in_world
async def test_other_instances_at_the_same_index_end_blocking_queries(world):
    view = await world.open(change("a"))
    wait = world.reads.call(METHOD, WATCH)
    world.load(10, change("a")._replace(digest=1))  # Only the encoding differs.
    await settle()
    assert (wait.done(), view.is_closed) == (False, False)
    world.load(10, change("a", "critical")._replace(digest=2))
    await settle()
    world.load(10, change("a", "critical"))
    assert (await wait).value[0].record.checks[0].status == "critical"


@in_world
async def test_readers_see_the_old_list_until_a_new_snapshot_is_complete(world):
    view = await world.open(change("a"))
    view.begin_snapshot()
    view.apply(20, [change("b")])
    assert names(await world.read(STALE)) == ["a"]
    view.end_snapshot(20)
    assert names(await world.read(STALE)) == ["b"]
    assert world.registry.size_bytes == view.size_bytes > 0


@in_world
async def test_max_stale_bounds_the_time_since_leader_contact(world):
    await world.open(change("a"))
    await asyncio.sleep(30)
    world.lag_ms = 8000
    assert 8000 <= (await world.read(STALE)).last_contact_ms < 8100
    assert await world.is_streamed(replace(STALE, max_stale_duration=9 * SECOND))
    assert not await world.is_streamed(replace(STALE, max_stale_duration=5 * SECOND))
    assert world.probes == 2
    bounded = replace(STALE, max_stale_duration=5 * SECOND)
    assert world.cache.get(METHOD, bounded).reply.last_contact_ms >= 8000


@in_world
async def test_a_cached_read_says_that_its_server_lags(world):
    await world.open(change("a"))
    assert world.cache.get(METHOD, WEB).reply.known_leader
    await asyncio.sleep(30)
    world.contact.has_leader = False
    found = world.cache.get(METHOD, WEB)
    assert (found.reply.known_leader, found.is_current) == (False, False)
    assert found.reply.last_contact_ms >= 29_999


@in_world
async def test_an_outage_keeps_stale_and_cached_reads_working(world):
    view = await world.open(change("a"))
    view.interrupt(world.now(), world.contact_at)
    world.is_down = True
    await asyncio.sleep(20)
    reply = await world.read(STALE)
    assert (names(reply), reply.known_leader) == (["a"], False)
    assert reply.last_contact_ms >= 19_999
    for max_age_s in (None, 0, 5):
        found = world.cache.get(METHOD, WEB, max_age_s=max_age_s, stale_if_error=True)
        assert (names(found.reply), round(found.age_s)) == (["a"], 20)
        assert not found.is_current
    for args in (WATCH, replace(STALE, max_stale_duration=5 * SECOND)):
        with pytest.raises(NoServersError):
            await world.read(args)


@in_world
async def test_a_token_change_discards_the_view_and_ends_its_queries(world):
    await world.open(change("a"), change("b"))
    cached = world.cache.get(METHOD, WEB)
    wait = world.reads.call(METHOD, WATCH)
    changed, world.token = world.token, Signal()
    changed.fire()
    assert not cached.is_current
    await settle()
    world.load(10, change("a"))
    assert names(await wait) == ["a"]


@in_world
async def test_a_proxy_notices_a_token_that_changed_between_its_queries(world):
    await world.open(change("a"))
    # The previous reply came from a server, and was filtered.
    reply = world.reads.call(METHOD, replace(WATCH, known_permissions="narrower"))
    assert names(reply) == ["a"]
    again = replace(WATCH, known_permissions=reply.permissions)
    unchanged = world.reads.call(METHOD, again)
    await settle()
    assert not unchanged.done()
    unchanged.cancel()
    changed, world.token = world.token, Signal()
    changed.fire()
    wait = world.reads.call(METHOD, again)
    world.load(10, change("a"), change("b"))
    assert names(await wait) == ["a", "b"]
    assert not world.calls


@in_world
async def test_a_token_whose_results_might_be_filtered_asks_the_servers(world):
    world.authorizer = Authorizer((), default_allow=False)
    assert not await world.is_streamed(WATCH)
    assert not world.subscribed


@in_world
async def test_a_view_that_does_not_load_is_bypassed(world):
    assert not await world.is_streamed(WATCH)
    assert len(world.subscribed) == 1


@in_world
async def test_the_view_that_exceeds_the_memory_limit_is_closed(world):
    small = await world.open(change("a"))
    large = await world.open(change("a"), args=replace(WEB, service_name="db"))
    large.apply(11, [change("b", size=registry.VIEW_BYTES_MAX)])
    assert world.subscribed == [small]
    assert world.registry.size_bytes == small.size_bytes
    assert not await world.is_streamed(replace(WATCH, service_name="db"))
    assert world.subscribed == [small]


@in_world
async def test_each_kept_result_counts_toward_the_memory_limit(world):
    view = await world.open(change("a", size=registry.VIEW_BYTES_MAX // 50))
    for number in range(20):
        await world.read(replace(STALE, filter=f"Service.Port != {number + 1}"))
    assert (view.is_closed, world.registry.size_bytes) == (True, 0)


@in_world
async def test_an_idle_view_is_closed_unless_a_query_waits(world):
    await world.open(change("a"), args=replace(WEB, service_name="db"))
    watched = await world.open(change("a"))
    for _ in range(3):
        await world.read(replace(WATCH, max_query_time=600 * SECOND))
    assert world.subscribed == [watched]
    await asyncio.sleep(registry.IDLE_S + registry.SWEEP_S)
    assert (world.subscribed, world.registry.size_bytes) == ([], 0)


@in_world
async def test_a_large_event_does_not_update_every_selection(world):
    view = await world.open(change("a"))
    queries = [replace(STALE, filter=f'Node.Node != "n{at}"') for at in range(32)]
    for args in queries:
        await world.read(args)
    update = selection.Selection.update
    with patch.object(selection.Selection, "update", autospec=True) as counted:
        counted.side_effect = update
        view.apply(11, [change(f"n{at}") for at in range(200)])
    assert counted.call_count <= 2048
    everything = {"a", *(f"n{at}" for at in range(200))}
    for at, args in enumerate(queries):
        assert names(await world.read(args)) == sorted(everything - {f"n{at}"})
