"""Members into the catalog, as the leader does it."""

from __future__ import annotations

import asyncio
import logging
from types import SimpleNamespace

import msgspec
import pytest
from endpoints_fakes import run, settle
from endpoints_pool import FakePool, Fleet, client, node_id, peers, server
from newer_snapshots import older_server, state_of, virtual_ip
from pool_fakes import replace_pools
from slice_clock import limit_slices

from pyconsul.endpoints.leader import reconcile
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types import gomsgpack
from pyconsul.types.errors import CommandError
from pyconsul.types.messages import EmptyRequest, RegisterRequest
from pyconsul.types.operator import EventFireRequest, KeyringRequest
from pyconsul.types.records import HealthCheck, NodeService


def test_alive_members_are_registered_once() -> None:
    async def main() -> None:
        fleet = Fleet(client(1))
        fleet.log.lead(True)
        await settle()
        node = fleet.state.get_node("c1")
        assert node is not None
        assert (node.id, node.address) == (node_id(101), "10.0.1.1")
        check = fleet.state.get_check("c1", "serfHealth")
        assert check is not None
        assert (check.name, check.status, check.output) == (
            "Serf Health Status",
            "passing",
            "Agent alive and reachable",
        )
        assert fleet.state.get_service("c1", "consul") is None
        service = fleet.state.get_service("n1", "consul")
        assert service is not None
        assert service.port == 8300
        assert (service.meta or {})["version"] == "1.10.11"
        assert fleet.pool.events == [("consul:new-leader", b"n1")]
        proposed = len(fleet.log.commands)
        await asyncio.sleep(200)
        assert len(fleet.log.commands) == proposed
        fleet.server.stop()

    run(main)


def test_an_agent_that_wrote_itself_first_is_not_overwritten() -> None:
    # Both writes may be under way at once; the leader has seen no node then.
    async def main() -> None:
        fleet = Fleet(client(1))
        fleet.log.lead(True)
        await settle()
        requests = [
            gomsgpack.decode(command[1:], RegisterRequest)
            for command in fleet.log.commands
            if command[0] == 0
        ]
        assert {one.node for one in requests} == {"c1", "n1"}
        assert all(one.skip_node_update for one in requests)
        fleet.server.stop()

    run(main)


def test_what_the_agent_wrote_about_its_node_is_kept() -> None:
    async def main() -> None:
        fleet = Fleet()
        fleet.log.lead(True)
        await fleet.ask(
            "Catalog.Register",
            RegisterRequest(
                id=node_id(101),
                node="c1",
                address="10.9.9.9",
                node_meta={"rack": "r1"},
                tagged_addresses={"lan": "10.9.9.9"},
            ),
        )
        fleet.tell("join", client(1))
        await settle()
        node = fleet.state.get_node("c1")
        assert node is not None
        assert node.address == "10.0.1.1"
        assert node.meta == {"rack": "r1"}
        assert node.tagged_addresses == {"lan": "10.9.9.9"}
        fleet.server.stop()

    run(main)


def test_failed_members_are_critical_until_they_return() -> None:
    async def main() -> None:
        fleet = Fleet(client(1))
        fleet.log.lead(True)
        await settle()
        fleet.tell("failed", client(1, Status.FAILED))
        await settle()
        check = fleet.state.get_check("c1", "serfHealth")
        assert check is not None
        assert (check.status, check.output) == (
            "critical",
            "Agent not live or unreachable",
        )
        proposed = len(fleet.log.commands)
        await asyncio.sleep(130)
        assert len(fleet.log.commands) == proposed
        fleet.tell("join", client(1))
        await settle()
        assert fleet.status("c1") == "passing"
        # One that the catalog has never had is not entered as failed.
        fleet.tell("failed", client(2, Status.FAILED))
        await settle()
        assert fleet.state.get_node("c2") is None
        fleet.server.stop()

    run(main)


@pytest.mark.parametrize("kind", ["leave", "reap"])
def test_members_that_left_are_deregistered(kind: str) -> None:
    async def main() -> None:
        fleet = Fleet(client(1), server(2))
        fleet.log.configuration = peers(1, 2, 3)
        fleet.log.lead(True)
        await settle()
        await fleet.ask(
            "Catalog.Register",
            RegisterRequest(
                node="c1", skip_node_update=True, service=NodeService(service="web")
            ),
        )
        status = Status.LEFT if kind == "leave" else Status.FAILED
        fleet.tell(kind, client(1, status), server(2, status), server(1, status))
        await settle()
        assert fleet.state.get_node("c1") is None
        assert fleet.state.get_node("n2") is None
        assert "10.0.0.2:8300" not in fleet.all_peers()
        # A leader does not remove itself.
        assert fleet.state.get_node("n1") is not None
        assert "10.0.0.1:8300" in fleet.all_peers()
        fleet.server.stop()

    run(main)


def test_nodes_that_nobody_owns_are_reaped() -> None:
    async def main() -> None:
        fleet = Fleet()
        serf = HealthCheck(check_id="serfHealth", status="passing")
        for name, check in (("gone", serf), ("external", None)):
            request = RegisterRequest(node=name, address="10.0.0.9", check=check)
            await fleet.ask("Catalog.Register", request)
        fleet.log.lead(True)
        await settle()
        assert fleet.state.get_node("gone") is not None
        await asyncio.sleep(61)
        assert fleet.state.get_node("gone") is None
        assert fleet.state.get_node("external") is not None
        fleet.server.stop()

    run(main)


def test_a_silent_node_is_critical_at_once_and_deregistered_after_a_minute():
    async def main():
        fleet = Fleet()
        serf = HealthCheck(check_id="serfHealth", status="passing")
        for number in 1, 2, 3, 4:
            request = RegisterRequest(
                id=node_id(100 + number),
                node=f"c{number}",
                address=f"10.0.1.{number}",
                node_meta={"consul-network-segment": "dmz" if number == 4 else ""},
                check=serf,
            )
            await fleet.ask("Catalog.Register", request)
        fleet.log.lead(True)
        await settle()
        assert fleet.pool.probed == {f"c{n}": f"10.0.1.{n}" for n in (1, 2, 3)}
        fleet.tell("join", client(2))
        moved = RegisterRequest(id=node_id(103), node="c3", address="10.0.9.9")
        await fleet.ask("Catalog.Register", moved)
        for name in "c1", "c2", "c3":
            fleet.pool.on_silent(name)
        await asyncio.sleep(50)
        statuses = [fleet.status(f"c{number}") for number in (1, 2, 3, 4)]
        assert statuses == ["critical", "passing", "passing", "passing"]
        await asyncio.sleep(11)
        assert fleet.state.get_node("c1") is None
        fleet.log.lead(False)
        await settle()
        assert fleet.pool.probed == {}
        fleet.server.stop()

    run(main)


def test_a_server_with_a_new_name_stays_a_peer() -> None:
    async def main() -> None:
        fleet = Fleet(server(2), server(3))
        fleet.log.configuration = peers(1, 2, 3)
        fleet.well(2, 3)
        fleet.log.lead(True)
        await settle()
        # It left and came back; its old name is remembered for a day.
        fleet.tell("leave", server(3, Status.LEFT))
        await settle()
        assert fleet.log.configuration == peers(1, 2)
        renamed = msgspec.structs.replace(server(3), name="new")
        fleet.tell("join", renamed)
        await asyncio.sleep(15)
        assert fleet.log.configuration == peers(1, 2, 3)
        changes = fleet.log.changes
        await asyncio.sleep(200)
        assert fleet.log.changes == changes
        assert fleet.status("new") == "passing"
        assert fleet.state.get_node("n3") is None
        fleet.server.stop()

    run(main)


def test_only_the_leader_and_only_members_of_the_datacenter() -> None:
    async def main() -> None:
        fleet = Fleet()
        fleet.log.lead(False)
        fleet.tell("join", client(1))
        fleet.tell("join", server(2, dc="dc2"), server(3, role="other"))
        await asyncio.sleep(100)
        assert fleet.log.commands == []
        fleet.log.lead(True)
        await settle()
        names = [row.record.node for row in fleet.state.nodes().value]
        assert names == ["c1", "n1"]
        fleet.server.stop()

    run(main)


def test_a_failed_write_is_made_up_at_the_next_pass() -> None:
    async def main() -> None:
        fleet = Fleet()
        fleet.log.lead(True)
        await settle()
        fleet.log.failures = 1
        fleet.tell("join", client(1))
        await settle()
        assert fleet.state.get_node("c1") is None
        await asyncio.sleep(61)
        assert fleet.status("c1") == "passing"
        fleet.server.stop()

    run(main)


def test_a_second_bootstrap_server_does_not_become_a_peer(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        fleet = Fleet()
        fleet.pool.known["n1"] = server(1, bootstrap="1")
        fleet.log.lead(True)
        await settle()
        with caplog.at_level(logging.ERROR):
            fleet.tell("join", server(2, bootstrap="1"))
            await settle()
        assert fleet.all_peers() == {"10.0.0.1:8300"}
        assert "Two nodes are in bootstrap mode." in caplog.text
        fleet.server.stop()

    run(main)


def test_a_name_of_a_living_node_is_not_taken_over() -> None:
    async def main() -> None:
        fleet = Fleet(client(1))
        fleet.log.lead(True)
        await settle()
        other = RegisterRequest(id=node_id(999), node="C1", address="10.0.1.9")
        text = (
            f"Node name C1 is reserved by node {node_id(101)} with name c1 "
            r"\(10\.0\.1\.1\)"
        )
        with pytest.raises(CommandError, match=text):
            await fleet.ask("Catalog.Register", other)
        fleet.tell("failed", client(1, Status.FAILED))
        await settle()
        await fleet.ask("Catalog.Register", other)
        node = fleet.state.get_node("c1")
        assert node is not None
        assert node.id == node_id(999)
        fleet.server.stop()

    run(main)


def test_a_member_that_was_replaced_unseen_gives_up_its_name() -> None:
    async def main() -> None:
        fleet = Fleet(server(2), server(3))
        fleet.log.configuration = peers(1, 2, 3)
        fleet.log.lead(True)
        await settle()
        fleet.tell("update", server(3, id=node_id(33)))
        await settle()
        node = fleet.state.get_node("n3")
        assert node is not None
        assert node.id == node_id(33)
        assert fleet.status("n3") == "passing"
        fleet.server.stop()

    run(main)


def test_events_and_keys_reach_the_pools() -> None:
    async def main() -> None:
        fleet = Fleet()
        await fleet.ask(
            "Internal.EventFire", EventFireRequest(name="deploy", payload=b"x")
        )
        assert fleet.pool.events == [("consul:event:deploy", b"x")]
        fleet.server.cluster.wan = fleet.pool
        reply = await fleet.ask(
            "Internal.KeyringOperation", KeyringRequest(operation="list")
        )
        assert [(one.wan, one.keys) for one in reply.value] == [
            (True, {"k": 1}),
            (False, {"k": 1}),
        ]
        local = KeyringRequest(operation="list", local_only=True)
        reply = await fleet.ask("Internal.KeyringOperation", local)
        assert [one.wan for one in reply.value] == [False]
        bad = KeyringRequest(operation="use", key="!")
        reply = await fleet.ask("Internal.KeyringOperation", bad)
        assert reply.value[0].error == "illegal base64 data at input byte 0"

    run(main)


class Segments:
    """``alpha`` beside the default segment."""

    def __init__(self, fleet: Fleet) -> None:
        self.alpha = FakePool(client(7))
        self.pools = {"": fleet.pool, "alpha": self.alpha}
        self.fleet = fleet

    def servers(self):
        return self.fleet.pool.servers()

    def members(self) -> list[Member]:
        return [*self.fleet.pool.members(), *self.alpha.members()]


def test_segments_are_one_datacenter() -> None:
    async def main() -> None:
        fleet = Fleet()
        cluster = fleet.server.cluster
        segments = Segments(fleet)
        replace_pools(cluster, fleet.pool, None, fleet.remote, segments)
        names = await fleet.ask("Operator.ListSegments", EmptyRequest())
        assert names.value == ["", "alpha"]
        fleet.log.lead(True)
        await settle()
        assert fleet.status("c7") == "passing"
        await fleet.ask("Internal.EventFire", EventFireRequest(name="deploy"))
        told = [("consul:new-leader", b"n1"), ("consul:event:deploy", b"")]
        assert fleet.pool.events == segments.alpha.events == told
        request = KeyringRequest(operation="list")
        reply = await fleet.ask("Internal.KeyringOperation", request)
        assert [one.segment for one in reply.value] == ["", "alpha"]
        fleet.server.stop()

    run(main)


@pytest.fixture
def one_step_per_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_slices(monkeypatch)


@pytest.mark.usefixtures("one_step_per_slice")
def test_queued_members_are_reconciled_with_their_latest_status() -> None:
    async def main() -> None:
        fleet = Fleet()
        fleet.tell("join", *(client(number) for number in range(1, 41)))
        assert fleet.state.get_node("c39") is None
        fleet.tell("leave", client(40, Status.LEFT))
        for _ in range(200):
            await asyncio.sleep(0)
        assert fleet.state.get_node("c39") is not None
        assert fleet.state.get_node("c40") is None

    asyncio.run(main())


@pytest.mark.usefixtures("one_step_per_slice")
def test_events_override_a_running_pass(monkeypatch) -> None:
    monkeypatch.setattr(reconcile, "_BATCH", 2)

    async def main() -> None:
        fleet = Fleet(*map(client, range(1, 21)))
        fleet.log.lead(True)
        await asyncio.sleep(1)
        members, times = fleet.server.cluster.members, []
        members.pass_times = SimpleNamespace(add=times.append)
        del fleet.pool.known["c3"]
        members._tick()
        assert fleet.status("c3") == "passing"  # The pass has only begun.
        fleet.tell("failed", client(20, Status.FAILED))
        fleet.tell("join", client(21))
        await asyncio.sleep(1)
        statuses = [fleet.status(name) for name in ("c3", "c19", "c20", "c21")]
        assert statuses == [None, "passing", "critical", "passing"]
        assert len(times) == 1

        del fleet.pool.known["c4"]
        members._tick()
        members.stop()
        await asyncio.sleep(1)
        assert fleet.status("c4") == "passing"
        fleet.server.stop()

    run(main)


def test_a_leaving_client_does_not_scan_the_pool() -> None:
    async def main() -> None:
        fleet = Fleet()
        fleet.tell("join", client(1))
        await asyncio.sleep(0)
        assert fleet.state.get_node("c1") is not None
        fleet.server.cluster.members.pool.members = pytest.fail
        fleet.tell("leave", client(1, Status.LEFT))
        for _ in range(5):
            await asyncio.sleep(0)
        assert fleet.state.get_node("c1") is None

    asyncio.run(main())


@pytest.mark.parametrize(
    "records", [[], [virtual_ip("web", 1)]], ids=["plain", "newer"]
)
def test_an_older_server_becomes_a_peer_only_if_it_can_read_the_state(records):
    async def main():
        fleet = Fleet(older_server())
        fleet.state.restore([state_of(*records)])
        fleet.server.cluster.on_members(
            MemberEvent(kind="join", members=[older_server()])
        )
        fleet.log.lead(True)
        await settle()
        assert (fleet.log.configuration.get("old") is None) == bool(records)
        fleet.server.stop()

    run(main)


@pytest.mark.parametrize(
    ("own_tags", "fails_again", "statuses"),
    [
        ({"unsynced": "1"}, False, ["critical", "passing"]),
        ({"unsynced": "1"}, True, ["critical", "critical"]),
        ({}, False, ["passing", "passing"]),  # An older or unreachable agent
    ],
)
def test_outdated_gossip_revives_no_unsynced_node(own_tags, fails_again, statuses):
    async def main():
        tags = client(1).tags | {"pyconsul": "1"}
        alive = msgspec.structs.replace(client(1), tags=tags)
        fleet = Fleet(alive)
        fleet.log.lead(True)
        await settle()
        fleet.tell("failed", client(1, Status.FAILED))
        await settle()
        fleet.pool.own_tags["c1"] = own_tags
        fleet.tell("join", alive)
        for status in statuses:
            await asyncio.sleep(5)
            assert fleet.state.get_check("c1", "serfHealth").status == status
            fleet.pool.own_tags.clear()
            if fails_again:
                fleet.tell("failed", client(1, Status.FAILED))
        fleet.server.stop()

    run(main)


@pytest.mark.parametrize(
    ("events", "status"),
    [
        ("failed join", "passing"),
        ("leave join", "passing"),
        ("failed join failed", "critical"),
        ("failed settle join failed", "critical"),
    ],
)
def test_a_change_that_closely_follows_another_is_not_missed(events, status):
    statuses = {"join": Status.ALIVE, "failed": Status.FAILED, "leave": Status.LEFT}

    async def main() -> None:
        fleet = Fleet(client(1))
        fleet.log.lead(True)
        await settle()
        for kind in events.split():
            if kind == "settle":
                await settle()
            else:
                fleet.tell(kind, client(1, statuses[kind]))
        await settle()
        check = fleet.state.get_check("c1", "serfHealth")
        assert check is not None
        assert check.status == status
        fleet.server.stop()

    run(main)
