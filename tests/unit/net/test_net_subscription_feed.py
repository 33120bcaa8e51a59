"""Subscriptions that share a feed: contents, resuming, ACLs, limits and costs."""

from __future__ import annotations

import asyncio
import functools
import time
from random import Random

import pytest
from jumping_time import run
from scale import scaled
from slice_clock import limit_slices
from subscription_fakes import READ_ALL, ROOT, idle, streaming_server

from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.lib.grpc import Status
from pyconsul.net.rpc.streaming import feed, messages, subscribe
from pyconsul.state import commands
from pyconsul.state.tables.catalog_rows import Instance
from pyconsul.state.tables.config_entries import encode_config_entry, entry_from_wire
from pyconsul.types import acl
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryRequest,
)
from pyconsul.types.durations import SECOND
from pyconsul.types.messages import DeregisterRequest, TxnOp, TxnRequest, TxnServiceOp
from pyconsul.types.records import NodeService
from pyconsul_support.limits import Limit

SEEDS = scaled(4, 500, quick=2)
NARROW = """
node_prefix "" { policy = "read" }
node "n1" { policy = "deny" }
service "web" { policy = "read" }
service "proxy" { policy = "read" }
"""
ONLY_PROXY = 'node_prefix "" { policy = "read" } service "proxy" { policy = "read" }'


def with_server(test):
    """Run a test coroutine in virtual time, with a server as its first argument."""

    async def main(**fixtures):
        async with streaming_server() as server:
            await test(server, **fixtures)

    def wrapper(server, **fixtures):
        run(lambda: main(**fixtures))

    return functools.wraps(test)(wrapper)


@pytest.fixture
def server():
    """A placeholder, because `with_server` must create the server in its loop."""


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a: calls.append(a) or original(*a))
    return calls


def random_write(server, random):
    node = random.choice(["n0", "n1", "N1", "n2"])
    service_id = random.choice(["a", "A", "b", "c"])
    name = random.choice(["web", "web", "Web", "db", "gateway"])
    service = NodeService(id=service_id, service=name, port=random.randrange(3))
    match random.randrange(12):
        case 0 | 1 | 2:
            server.register(node, service=service)
        case 3:
            proxy = {"DestinationServiceName": name}
            name = random.choice(["proxy", "other"])
            server.add_instance(
                node, name, id=service_id, kind="connect-proxy", proxy=proxy
            )
        case 4:
            server.add_instance(node, name, id=service_id, connect={"Native": True})
        case 5 | 6:
            status = random.choice(["passing", "critical"])
            server.set_check(node, status, random.choice(["", service_id]))
        case 7:
            node_id = f"00000000-0000-0000-0000-00000000000{random.randrange(3)}"
            server.register(node, id=node_id, address=f"127.0.0.{random.randrange(3)}")
        case 8 | 9:
            what = [{}, {"service_id": service_id}, {"check_id": f"c{service_id}"}]
            request = DeregisterRequest(node=node, **random.choice(what))
            server.apply(commands.encode_deregister(request))
        case 10:  # The second operation fails, so the first is rolled back.
            verb = random.choice(["set", "delete"])
            operations = [
                TxnOp(service=TxnServiceOp(verb=verb, node=node, service=service)),
                TxnOp(service=TxnServiceOp(verb="set", node="none", service=service)),
            ]
            server.apply(commands.encode_txn(TxnRequest(ops=operations)))
        case 11:
            kind, links = "terminating-gateway", [{"Name": random.choice([name, "*"])}]
            wire = {"Kind": kind, "Name": "gateway", "Services": links}
            fields = entry_from_wire(kind, wire).fields
            entry = ConfigEntry(kind=kind, name="gateway", fields=fields)
            server.apply(encode_config_entry(ConfigEntryRequest(entry=entry)))


@pytest.mark.parametrize("seed", range(SEEDS))
@with_server
async def test_views_equal_health_queries_after_any_writes(server, seed, monkeypatch):
    # Tiny slices and writes let commands interleave with every step of the delivery.
    limit_slices(monkeypatch, 1 + seed % 3)
    monkeypatch.setattr(subscribe, "WRITE_BYTES", 300)
    monkeypatch.setattr(subscribe, "_SNAPSHOT_STEP", 1)
    random, client, tokens = Random(seed), server.connect(), [ROOT]
    for rules in (READ_ALL, NARROW, ONLY_PROXY):
        token, _ = await server.create_token(rules)
        tokens.append(token.secret_id)
    views = [client.subscribe("web", one, c) for one in tokens for c in (False, True)]
    await idle()
    for _ in range(30):
        old = views.pop(random.randrange(len(views)))
        client.cancel(old)
        state = (old.name, old.token, old.connect, old.index, old.instances)
        for step in range(random.randrange(1, 7)):
            random_write(server, random)
            if not step:
                views.append(client.subscribe(*state, digest=random.random() < 0.5))
            for _ in range(random.choice([0, 0, 1, 3, 10])):
                await asyncio.sleep(0)
        await idle()
        for at, view in enumerate(views):
            if view.status is not None:
                # Only the gateways of the Connect topic can lower a service's index.
                assert (view.status, view.connect) == (Status.ABORTED, True)
                view = views[at] = client.subscribe(view.name, view.token, view.connect)
                await idle()
            assert view.instances == await server.query(view)


@with_server
async def test_a_change_is_read_and_encoded_once_for_all(server, monkeypatch):
    for number in range(100):
        server.add_instance(f"n{number}")
    tokens = [(await server.create_token(READ_ALL))[0].secret_id for _ in range(3)]
    encoded = count_calls(monkeypatch, messages, "instance_event")
    views = [server.subscribe(token=token) for token in tokens]
    await idle()
    assert len(encoded) == 100
    read = count_calls(monkeypatch, Instance, "check_row")
    server.set_check("n7", "critical", "web")
    await idle()
    assert (len(read), len(encoded)) == (1, 101)
    for view in views:
        assert (view.index, view.messages) == (server.log.index, 102)


@with_server
async def test_subscribers_are_served_over_several_iterations(server, monkeypatch):
    server.add_instance("n1")
    views = [server.subscribe() for _ in range(20)]
    await idle()
    limit_slices(monkeypatch)
    server.set_check("n1", "critical")
    served = [0]
    while served[-1] < len(views):
        await asyncio.sleep(0)
        served.append(sum(view.index == server.log.index for view in views))
    assert len(set(served)) > 3


@with_server
async def test_a_client_resumes_without_a_snapshot_at_a_known_index(server):
    first = server.subscribe()
    await idle()
    server.add_instance("n0")
    await idle()
    index, instances = first.index, dict(first.instances)
    for number in range(1, 4):
        server.add_instance(f"n{number}")
        await idle()
    resumed = server.subscribe(index=index, instances=instances)
    writes = resumed.client.writes
    current = server.subscribe(index=first.index)
    await idle()
    assert (resumed.instances, resumed.snapshots) == (first.instances, 0)
    assert (resumed.messages, resumed.client.writes - writes) == (3, 1)
    assert current.messages == 0


@pytest.mark.parametrize("digest", [False, True])
@with_server
async def test_an_equal_index_of_another_history_gets_a_snapshot(server, digest):
    server.add_instance("new")
    async with streaming_server() as old:
        old.add_instance("old")
        before = old.subscribe()
        await idle()
    assert before.index == server.log.index
    view = server.subscribe(
        index=before.index, instances=before.instances, digest=digest
    )
    await idle()
    assert (list(view.instances), view.snapshots) == ([("new", "web")], 1)


@with_server
async def test_a_digest_resumes_on_a_new_feed_unless_instances_are_hidden(server):
    narrow, _ = await server.create_token(NARROW)
    server.add_instance("n0")
    server.add_instance("n1")
    first = server.subscribe()
    await idle()
    first.client.cancel(first)
    await idle()
    state = {"index": first.index, "instances": first.instances, "digest": True}
    resumed = server.subscribe(**state)
    guess = server.subscribe(token=narrow.secret_id, **state)
    await idle()
    assert (resumed.instances, resumed.messages) == (first.instances, 1)
    assert (list(guess.instances), guess.snapshots) == ([("n0", "web")], 1)


@pytest.mark.parametrize(("leader", "status"), [("", None), ("l", Status.UNAVAILABLE)])
@with_server
async def test_lag_ends_subscriptions_unless_it_is_an_outage(server, leader, status):
    view = server.subscribe()
    await idle()
    server.log.leader_address = leader
    server.log.lag(20_000)
    await idle()
    assert view.status == status


@with_server
async def test_an_index_inside_a_merged_event_gets_a_snapshot(server):
    server.add_instance("n0")
    first = server.subscribe()
    await idle()
    server.add_instance("brief")
    index, instances = server.log.index, await server.query(first)
    server.apply(commands.encode_deregister(DeregisterRequest(node="brief")))
    resumed = server.subscribe(index=index, instances=instances)
    await idle()
    assert list(resumed.instances) == [("n0", "web")]


@with_server
async def test_an_index_that_has_left_the_history_gets_a_snapshot(server):
    server.add_instance("n0")
    first = server.subscribe()
    await idle()
    index = first.index
    for letter in "ab":
        server.set_check("n0", "passing", output=letter * feed.HISTORY_BYTES)
        await idle()
    resumed = server.subscribe(index=index)
    await idle()
    assert (resumed.instances, resumed.snapshots) == (first.instances, 1)


@with_server
async def test_a_slow_client_catches_up_or_is_ended_at_the_limit(server, monkeypatch):
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(subscribe, "UNREAD_BYTES_MAX", Limit(50_000, "test"))
    server.add_instance("n0")
    fast, slow, stalled = (server.subscribe() for _ in range(3))
    await idle()
    stalled.client.server.pause_writing()
    slow.client.server.pause_writing()
    for letter in "abcdefgh":
        if letter == "e":
            slow.client.server.resume_writing()
        server.set_check("n0", "passing", output=letter * 10_000)
        await idle()
    assert server.subscriptions.count == 2
    stalled.client.server.resume_writing()
    await idle()
    assert stalled.status is Status.RESOURCE_EXHAUSTED
    assert fast.instances == slow.instances == await server.query(fast)


@with_server
async def test_a_snapshot_can_exceed_the_limit_for_unread_data(server, monkeypatch):
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(subscribe, "UNREAD_BYTES_MAX", Limit(50_000, "test"))
    for number in range(100):
        server.add_instance(f"n{number}", tags=["t" * 20_000])
    view = server.subscribe()
    view.client.server.pause_writing()
    await idle()
    assert view.client.server._http.queued_bytes < 1_000_000
    server.set_check("n99", "critical")
    await idle()
    view.client.server.resume_writing()
    await idle()
    assert view.instances == await server.query(view)


@with_server
async def test_a_change_above_the_message_size_aborts(server, monkeypatch):
    monkeypatch.setattr(feed, "MESSAGE_BYTES_MAX", 1000)
    for number in range(20):
        server.add_instance("n0", id=f"w{number}")
    view = server.subscribe()
    await idle()
    server.set_check("n0", "critical")
    await idle()
    assert view.status is Status.ABORTED


@with_server
async def test_changed_permissions_end_a_subscription_before_the_next_event(server):
    server.add_instance("n1")
    token, policy = await server.create_token(READ_ALL)
    other, _ = await server.create_token(READ_ALL)
    view, bystander = (server.subscribe(token=one.secret_id) for one in (token, other))
    await idle()
    view.client.server.pause_writing()
    server.set_check("n1", "warning")
    await idle()
    await server.set_policy(policy, rules=NARROW)
    view.client.server.resume_writing()
    await idle()
    assert (view.status, view.messages) == (Status.ABORTED, 2)
    assert (bystander.status, bystander.messages) == (None, 3)


@with_server
async def test_a_deleted_or_unknown_token_is_denied(server):
    token, _ = await server.create_token(READ_ALL)
    view = server.subscribe(token=token.secret_id)
    await idle()
    request = acl.ACLTokenDeleteRequest(token=ROOT, token_id=token.accessor_id)
    await server.ask("ACL.TokenDelete", request)
    server.add_instance("n1")
    again = server.subscribe(token=token.secret_id)
    await idle()
    for one in (view, again):
        assert (one.status, one.instances) == (Status.PERMISSION_DENIED, {})


@with_server
async def test_an_expired_token_is_denied_without_any_write(server):
    loop = asyncio.get_running_loop()
    offset = time.time() - loop.time()
    server.server.resolver = TokenResolver(
        server.state, "dc1", default_allow=False, now=lambda: offset + loop.time()
    )
    token, _ = await server.create_token(READ_ALL, expiration_ttl=3600 * SECOND)
    view = server.subscribe(token=token.secret_id)
    await asyncio.sleep(3000)
    assert view.status is None
    await asyncio.sleep(1200)
    assert view.status is Status.PERMISSION_DENIED


@with_server
async def test_a_restore_continues_forwards_and_aborts_backwards(server):
    server.add_instance("n0")
    older = list(server.state.snapshot().chunks())
    server.add_instance("n1")
    newer = list(server.state.snapshot().chunks())
    server.state.restore(older)
    view = server.subscribe()
    await idle()
    server.state.restore(newer)
    await idle()
    assert (view.status, len(view.instances)) == (None, 2)
    server.state.restore(older)
    await idle()
    assert view.status is Status.ABORTED


@with_server
async def test_a_restarted_server_holds_subscriptions_until_it_has_its_state(server):
    server.log.has_leader_contact = False
    rejected = server.subscribe()
    await asyncio.sleep(60)
    assert (rejected.status, rejected.messages) == (Status.UNAVAILABLE, 0)
    held = server.subscribe()
    await asyncio.sleep(1)
    server.add_instance("n0")
    assert held.messages == 0
    server.log.has_leader_contact = True
    await asyncio.sleep(1)
    assert len(held.instances) == 1
