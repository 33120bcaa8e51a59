"""A narrow token cannot change other owners' records through any write path."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from acl_writes import NARROW, PROFILES, ROOT, World, run_seed
from endpoints_fakes import run

from pyconsul.acl.record_writes import RecordWrites
from pyconsul.endpoints.pending_writes import PendingWrites
from pyconsul.types.messages import KVSRequest
from pyconsul.types.records import DirEntry, NodeService

NODE_ID = "3f0c1a52-7b1e-4c55-9d20-6a8e5b7c9d11"
VAULT = {"Node": "vault", "Address": "127.0.9.1"}
REGISTER, TXN = "PUT catalog/register", "PUT txn"
AGENT = "PUT agent/service/register"
PAYMENTS = {"ID": "p1", "Service": "payments"}
BLOG = {"ID": "b1", "Service": "blog"}
PROXY = {"Kind": "connect-proxy", "Port": 1}
TO_PAYMENTS = {"Proxy": {"DestinationServiceName": "payments"}}


def test_random_writes_change_and_reveal_nothing_foreign():
    statuses = sum((run_seed(seed, 100).statuses for seed in range(8)), Counter())
    for path in [
        "agent",
        "catalog",
        "txn",
        "RPC",
        "kv",
        "config",
        "connect",
        "session",
        "query",
    ]:
        assert statuses[path, True], f"no write succeeded through {path}"
        assert statuses[path, False], f"no write was rejected through {path}"


@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (RecordWrites, "check", lambda *args, **options: True),
        (PendingWrites, "track", lambda self, proposal, claims: proposal),
    ],
)
def test_the_property_detects_a_missing_check(monkeypatch, owner, name, broken):
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(AssertionError, match="became"):
        [run_seed(seed) for seed in range(40)]


def service_op(verb: str, service: dict):
    return {"Service": {"Verb": verb, "Node": "vault", "Service": service}}


def check_op(verb: str, check_id: str, **more: str):
    check = {"Node": "vault", "CheckID": check_id, **more}
    return {"Check": {"Verb": verb, "Check": check}}


async def populated(profile: int = 0) -> World:
    world = World()
    await world.start(PROFILES[profile].rules)
    checks = [{"CheckID": "disk"}, {"CheckID": "p1-up", "ServiceID": "p1"}]
    node = VAULT | {"ID": NODE_ID}
    await world.admin(REGISTER, node | {"Service": PAYMENTS, "Checks": checks})
    await world.admin(REGISTER, node | {"Service": BLOG})
    await world.admin("POST operator/area", {"PeerDatacenter": "dc2"})
    check = {"CheckID": "l1-up", "TTL": "1h"}
    await world.admin(AGENT, {"ID": "l1", "Name": "payments", "Check": check})
    await world.admin(AGENT, {"ID": "l2-sidecar-proxy", "Name": "payments"})
    return world


SKIP = VAULT | {"SkipNodeUpdate": True}
SIDECAR = {"SidecarService": {"Check": {"TTL": "1h"}}}
TAKEOVERS = [
    (TXN, [service_op("delete", BLOG | {"ID": "p1"})]),
    (TXN, [service_op("set", BLOG | {"ID": "P1"})]),
    (TXN, [service_op("set", BLOG | PROXY | TO_PAYMENTS)]),
    (TXN, [check_op("delete", "disk", ServiceName="blog")]),
    (TXN, [check_op("set", "new", ServiceID="p1", ServiceName="blog")]),
    (TXN, [check_op("set", "P1-UP", ServiceID="b1", ServiceName="blog")]),
    (TXN, [{"Node": {"Verb": "set", "Node": {"Node": "kiosk", "ID": NODE_ID}}}]),
    (TXN, [{"KV": {"Verb": "delete-tree", "Key": ".pyconsul/areas/"}}]),
    (TXN, [{"KV": {"Verb": "get-tree", "Key": ".pyconsul/"}}]),
    (REGISTER, {"Node": "kiosk", "ID": NODE_ID.upper(), "Address": "127.0.9.2"}),
    (REGISTER, {"Node": "VAULT", "Address": "127.0.9.2"}),
    (REGISTER, SKIP | {"Service": {"Service": "PAYMENTS"}}),
    (REGISTER, SKIP | {"Check": {"CheckID": "disk", "ServiceID": "b1"}}),
    (REGISTER, SKIP | {"Check": {"CheckID": "serfHealth", "ServiceID": "b1"}}),
    (
        REGISTER,
        SKIP | {"Check": {"CheckID": "_service_maintenance:p1", "ServiceID": "b1"}},
    ),
    ("PUT config", {"Kind": "service-defaults", "Name": "Payments"}),
    ("PUT session/create", {"Node": "Vault", "NodeChecks": []}),
    ("DELETE kv/.pyconsul/areas/?recurse", None),
    (AGENT, {"Name": "blog", "Connect": {"SidecarService": TO_PAYMENTS}}),
    (AGENT, {"ID": "l2", "Name": "blog", "Connect": SIDECAR}),
    (AGENT, {"Name": "blog", "Check": {"CheckID": "l1-up", "TTL": "1h"}}),
    (AGENT, {"ID": "L1", "Name": "blog"}),
    (AGENT, {"ID": "consul", "Name": "blog"}),
]


@pytest.mark.parametrize("profile", range(len(PROFILES)))
def test_takeovers_are_denied_and_change_nothing(profile: int):
    async def main() -> None:
        world = await populated(profile)
        before = world.stored(), world.local()
        for call in TAKEOVERS:
            status, text = await world.send(NARROW, call)
            assert status == (409 if call[0] == TXN else 403), call
            assert "Permission denied" in text, call
            assert (world.stored(), world.local()) == before, call

    run(main)


def test_a_transaction_can_add_a_service_with_its_check():
    async def main() -> None:
        world = await populated()
        ops = [
            service_op("set", BLOG | {"ID": "b2"}),
            check_op("set", "b2-up", ServiceID="b2", ServiceName="blog"),
        ]
        assert (await world.send(NARROW, (TXN, ops)))[0] == 200
        assert world.state.get_check("vault", "b2-up").service_name == "blog"

    run(main)


def test_a_write_is_checked_against_writes_in_flight():
    async def main() -> None:
        world = await populated()
        first = world.send(ROOT, (REGISTER, SKIP | {"Service": PAYMENTS | {"ID": "x"}}))
        second = world.send(NARROW, (REGISTER, SKIP | {"Service": BLOG | {"ID": "x"}}))
        assert [one[0] for one in await asyncio.gather(first, second)] == [200, 403]
        assert world.state.get_service("vault", "x").service == "payments"

        first = world.send(ROOT, ("PUT catalog/deregister", {"Node": "vault"}))
        second = world.send(NARROW, (REGISTER, SKIP | {"Service": BLOG}))
        assert [one[0] for one in await asyncio.gather(first, second)] == [200, 403]
        assert world.state.get_node("vault") is None

    run(main)


def test_repeating_a_node_neither_respells_nor_reverts_it():
    async def main() -> None:
        world = await populated()
        node = VAULT | {"ID": NODE_ID}
        moved = world.send(ROOT, (REGISTER, node | {"Address": "127.0.9.7"}))
        repeated = world.send(NARROW, (REGISTER, node | {"Node": "VAULT"}))
        assert [one[0] for one in await asyncio.gather(moved, repeated)] == [200, 200]
        stored = world.state.get_node("vault")
        assert (stored.node, stored.address) == ("vault", "127.0.9.7")

    run(main)


def test_deregistering_removes_only_the_services_own_sidecar():
    async def main() -> None:
        world = await populated()
        await world.admin(AGENT, {"ID": "l3", "Name": "blog", "Connect": SIDECAR})
        assert (await world.send(NARROW, (AGENT, {"ID": "l2", "Name": "blog"})))[
            0
        ] == 200
        for service_id in ("l2", "l3"):
            call = f"PUT agent/service/deregister/{service_id}", None
            assert (await world.send(NARROW, call))[0] == 200
        assert sorted(world.agent.services()) == ["l1", "l2-sidecar-proxy"]

    run(main)


def test_internal_keys_are_unreachable_even_for_the_management_token():
    async def main() -> None:
        world = await populated()
        key = ".pyconsul/areas/dc2"
        for line in ("GET kv/{}", "GET kv/{}?keys", "PUT kv/{}", "DELETE kv/{}"):
            assert (await world.send(ROOT, (line.format(key), None)))[0] == 403
        ops = [{"KV": {"Verb": "get", "Key": key}}]
        assert (await world.send(ROOT, (TXN, ops)))[0] == 409
        await world.admin("DELETE kv/?recurse")
        assert len(await world.admin("GET operator/area")) == 1

    run(main)


def test_an_agent_repeats_the_check_after_saving_a_registration(tmp_path):
    async def main() -> None:
        world = World(str(tmp_path))
        await world.start(PROFILES[0].rules)
        saving = world.send(NARROW, (AGENT, {"ID": "x", "Name": "blog"}))
        world.agent.local.add_service(NodeService(id="x", service="payments"))
        assert (await saving)[0] == 403
        assert world.agent.service("x").service == "payments"

    asyncio.run(main())


def test_deleting_all_keys_keeps_an_area_that_is_being_written():
    async def main() -> None:
        world = await populated()
        entry = DirEntry(key=".pyconsul/areas/dc3", value=b"{}")
        write = "RPC KVS.Apply", KVSRequest(op="set", dir_ent=entry)
        delete = "DELETE kv/?recurse", None
        await asyncio.gather(world.send(ROOT, write), world.send(ROOT, delete))
        assert world.state.get_key(entry.key) is not None

    run(main)
