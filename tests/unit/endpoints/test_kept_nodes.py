"""With ``keep_leases``, a session with a TTL and no checks outlives its agent."""

from __future__ import annotations

import functools
from asyncio import sleep

import pytest
from endpoints_fakes import run
from endpoints_pool import client, node_id, peers, server
from lease_fleet import LeaseFleet
from msgspec.structs import replace

from pyconsul.serf.consul import PYCONSUL_TAG, UNSYNCED_TAG
from pyconsul.serf.member import Status
from pyconsul.types.errors import ConsulError
from pyconsul_support.formats.leases import KEPT_OUTPUT

ALIVE, FAILED, LEFT = (client(1, s) for s in (Status.ALIVE, Status.FAILED, Status.LEFT))
KEPT = {"serfHealth": KEPT_OUTPUT}


def in_virtual_time(test):
    @functools.wraps(test)
    def wrapper(**arguments):
        run(lambda: test(**arguments))

    return wrapper


async def with_lease(ttl="30s", **options):
    fleet = LeaseFleet(ALIVE, **options)
    fleet.log.lead(True)
    await fleet.sync(ALIVE)
    return fleet, await fleet.session("c1", ttl)


async def with_kept_node(ttl="30s"):
    fleet, lease = await with_lease(ttl)
    fleet.tell("leave", LEFT)
    await sleep(1)
    assert fleet.checks("c1") == KEPT
    return fleet, lease


@in_virtual_time
async def test_without_the_setting_a_leave_ends_the_lease():
    fleet, lease = await with_lease(keep_leases=False)
    fleet.tell("leave", LEFT)
    await sleep(1)
    assert not fleet.has(lease)
    assert fleet.state.get_node("c1") is None


@in_virtual_time
async def test_a_leave_deletes_all_but_the_leases_and_the_last_one_deletes_the_node():
    fleet, short = await with_lease()
    await fleet.sync(ALIVE, services=150)
    long = await fleet.session("c1", "60s")
    others = [
        await fleet.session("c1", ""),
        await fleet.session("c1", "0s"),
        await fleet.session("c1", node_checks=["serfHealth"]),
        await fleet.session("c1", node_checks=["disk"]),
    ]
    assert await fleet.put("leader", op="lock", session=short)
    fleet.tell("leave", LEFT)
    await sleep(59)
    assert not any(map(fleet.has, others))
    assert (fleet.services("c1"), fleet.checks("c1")) == ([], KEPT)
    assert fleet.status("c1") == "critical"
    node = fleet.state.get_node("c1")
    assert (node.meta, node.tagged_addresses or None) == ({"rack": "r1"}, None)
    assert fleet.state.get_key("leader").record.session == short
    proposed = len(fleet.log.commands)
    await sleep(60)
    assert (fleet.has(short), fleet.has(long)) == (False, True)
    assert len(fleet.log.commands) == proposed + 1
    await sleep(2)
    assert fleet.state.get_node("c1") is None


@in_virtual_time
async def test_a_node_without_a_lease_is_deleted_immediately():
    fleet, lease = await with_lease()
    await fleet.destroy(lease)
    await fleet.session("c1", node_checks=["disk"])
    fleet.tell("leave", LEFT)
    await sleep(0.1)
    assert fleet.state.get_node("c1") is None


@in_virtual_time
async def test_a_kept_node_accepts_no_session_even_before_the_mark_commits():
    fleet, _ = await with_lease()
    fleet.tell("leave", LEFT)
    for _ in range(2):
        with pytest.raises(ConsulError, match=r"Missing node registration: .*'c1'"):
            await fleet.session("c1")
        await sleep(1)


@in_virtual_time
async def test_renewals_end_after_ten_minutes_without_shortening_the_lease():
    fleet, lease = await with_kept_node()
    for _ in range(11):
        await sleep(50)
        assert await fleet.renew(lease)
    await sleep(50)
    assert not await fleet.renew(lease)
    await sleep(9)
    assert fleet.has(lease)
    await sleep(2)
    assert fleet.state.get_node("c1") is None


@pytest.mark.parametrize("is_forgotten", [False, True])
@in_virtual_time
async def test_a_new_leader_takes_over_and_restarts_the_ten_minutes(is_forgotten):
    fleet, lease = await with_kept_node("1h")
    await sleep(500)
    if is_forgotten:
        del fleet.pool.known["c1"]
    fleet.elect()
    await sleep(599)
    assert await fleet.renew(lease)
    await sleep(2)
    assert not await fleet.renew(lease)
    fleet.elect()
    await fleet.destroy(lease)
    await sleep(1)
    assert fleet.state.get_node("c1") is None


@in_virtual_time
async def test_a_leader_without_the_setting_deletes_a_kept_node():
    fleet, _ = await with_kept_node()
    object.__setattr__(fleet.server.options, "keep_leases", False)
    fleet.elect()
    await sleep(1)
    assert fleet.state.get_node("c1") is None


@pytest.mark.parametrize("is_committed", [False, True])
@in_virtual_time
async def test_a_returning_agent_is_alive_without_waiting_for_its_sync(is_committed):
    fleet, lease = await with_lease("1h")
    fleet.tell("leave", LEFT)
    if is_committed:
        await sleep(1)
    tags = {**ALIVE.tags, PYCONSUL_TAG: "0.8.0", UNSYNCED_TAG: "1"}
    fleet.tell("join", replace(ALIVE, tags=tags))
    await sleep(0.1)
    assert fleet.status("c1") == "passing"
    await fleet.sync(ALIVE)
    await fleet.destroy(await fleet.session("c1"))
    await sleep(700)
    assert await fleet.renew(lease)
    await fleet.destroy(lease)
    await sleep(1)
    assert fleet.services("c1") == ["web0"]


@pytest.mark.parametrize("how", ["force-leave", "prune", "deregister"])
@in_virtual_time
async def test_an_operator_ends_the_lease_of_a_failed_member(how):
    fleet, lease = await with_lease()
    fleet.tell("failed", FAILED)
    await sleep(1)
    assert fleet.has(lease)
    if how == "force-leave":
        fleet.tell("leave", LEFT)
    elif how == "prune":
        fleet.prune(FAILED)
    else:
        await fleet.deregister("c1")
    await sleep(1)
    assert fleet.state.get_node("c1") is None


@pytest.mark.parametrize("how", ["prune", "deregister"])
@in_virtual_time
async def test_an_operator_deletes_a_kept_node(how):
    fleet, _ = await with_kept_node("1h")
    if how == "prune":
        fleet.prune(LEFT)
    else:
        await fleet.deregister("c1")
    for seconds in (1, 120):
        await sleep(seconds)
        assert fleet.state.get_node("c1") is None


@pytest.mark.parametrize("how", ["failed", "left", "unknown"])
@in_virtual_time
async def test_a_member_that_gossip_forgets_keeps_its_lease(how):
    fleet, lease = await with_lease("1h")
    if how == "unknown":
        del fleet.pool.known["c1"]
    else:
        kind, member = ("failed", FAILED) if how == "failed" else ("leave", LEFT)
        fleet.tell(kind, member)
        await sleep(1)
        fleet.tell("reap", member)
    await sleep(130)
    assert fleet.has(lease)
    assert fleet.checks("c1") == KEPT


@in_virtual_time
async def test_another_id_inherits_the_leases_with_the_name():
    fleet, lease = await with_kept_node()
    fleet.tell("join", replace(ALIVE, tags={**ALIVE.tags, "id": node_id(7)}))
    await sleep(1)
    assert fleet.has(lease)
    await sleep(120)
    assert (fleet.state.get_node("c1").id, fleet.status("c1")) == (
        node_id(7),
        "passing",
    )


@pytest.mark.parametrize("is_committed", [False, True])
@in_virtual_time
async def test_a_new_name_ends_the_leases(is_committed):
    fleet, lease = await (with_kept_node() if is_committed else with_lease())
    fleet.tell("join", replace(ALIVE, name="renamed"))
    fleet.tell("leave", LEFT)
    await sleep(1)
    assert not fleet.has(lease)
    assert fleet.state.get_node("c1") is None
    assert fleet.status("renamed") == "passing"


@pytest.mark.parametrize("failures", [0, 1])
@in_virtual_time
async def test_autopilot_removes_a_server_only_after_it_has_marked_the_node(failures):
    fleet = LeaseFleet(server(2), server(3))
    fleet.log.configuration = peers(1, 2, 3)
    fleet.well(2, 3)
    fleet.log.lead(True)
    await sleep(1)
    lease, seen = await fleet.session("n3", "1h"), []
    fleet.pool.force_leave = lambda name: seen.append(fleet.checks(name)["serfHealth"])
    fleet.tell("failed", server(3, Status.FAILED))
    await sleep(8.5)
    fleet.log.failures = failures
    await sleep(1 + 10 * failures)
    assert seen == [KEPT_OUTPUT]
    # The next leader has only the catalog to tell this from an operator's force-leave.
    fleet.pool.known["n3"] = server(3, Status.LEFT)
    fleet.elect()
    await sleep(1)
    assert fleet.has(lease)
    assert fleet.services("n3") == []
    assert "10.0.0.3:8300" not in fleet.all_peers()
