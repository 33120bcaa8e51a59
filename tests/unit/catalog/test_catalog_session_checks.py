"""Catalog checks of type ``session`` follow the sessions of their node."""

import pytest
from catalog_api import with_api

from pyconsul.endpoints.leader.intention_format import SET_FORMAT
from pyconsul.endpoints.leader.session_check_rules import follow_consul_if_needed
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.store import StateStore


def check(name):
    return {"Name": name, "Definition": {"SessionName": name}}


async def create(api, name, node="n1", checks=()):
    body = {"Name": name, "Node": node, "NodeChecks": list(checks)}
    return (await api.ok("PUT session/create", body))["ID"]


async def statuses(api, node="n1"):
    return [one["Status"] for one in await api.get(f"health/node/{node}")]


def test_a_check_passes_while_its_node_has_a_session_of_that_name():
    @with_api
    async def _(api):
        await api.register(Checks=[check("a"), check("b")])
        await api.register("n2", Check=check("a"))
        first, second = await create(api, "a"), await create(api, "a")
        assert await statuses(api) == ["passing", "critical"]
        assert await statuses(api, "n2") == ["critical"]
        api.restore_own_snapshot()
        await api.ok(f"PUT session/destroy/{first}")
        assert await statuses(api) == ["passing", "critical"]
        await api.ok(f"PUT session/destroy/{second}")
        found = (await api.get("health/node/n1"))[0]
        assert (found["Type"], found["Status"]) == ("session", "critical")
        assert found["Output"] == "Session 'a' has ended"


def test_a_check_of_another_type_or_a_removed_check_is_left_alone():
    @with_api
    async def _(api):
        await api.register(Checks=[check("a") | {"Type": "http"}, check("b")])
        await api.ok("PUT catalog/deregister", {"Node": "n1", "CheckID": "b"})
        await create(api, "a")
        await create(api, "b")
        assert await statuses(api) == ["critical"]


@pytest.mark.parametrize("follows_consul", [False, True])
def test_a_long_chain_of_dependent_sessions_ends_at_once(follows_consul):
    @with_api
    async def _(api):
        api.state.session_check_rules.is_consul_log = follows_consul
        names = [f"s{number}" for number in range(300)]
        await api.register(Checks=[check(name) for name in names])
        # The first session depends on its own check, which is still critical.
        ids = [
            await create(api, name, checks=[names[max(at - 1, 0)]])
            for at, name in enumerate(names)
        ]
        await api.ok(f"PUT session/destroy/{ids[0]}")
        assert await api.get("session/list") == []
        assert await api.get("health/state/passing") == []


def test_a_session_that_depends_on_two_failing_checks_ends_once():
    @with_api
    async def _(api):
        await api.register(Checks=[check("a"), {"Name": "x", "Status": "passing"}])
        await create(api, "a", checks=["x"])
        for _ in range(8):  # Random IDs put some of these after the first session.
            await create(api, "", checks=["x", "a"])
        await api.register(Check={"Name": "x", "Status": "critical"})
        assert await api.get("session/list") == []
        assert await statuses(api) == ["critical", "critical"]


@pytest.mark.parametrize(
    ("others", "follows_consul"),
    [
        ([{"build": "1.22.0:a"}], True),
        ([{"build": "1.20.0:a"}], False),
        ([{"build": "1.22.0:a"}, {"build": "1.22.0:", "ft_nf": "4"}], False),
    ],
)
def test_consuls_rules_apply_only_if_they_make_all_servers_agree(
    others, follows_consul
):
    tags = {"role": "consul", "port": "1", "vsn": "2", "raft_vsn": "3"}
    members = [
        Member(
            name=f"s{at}",
            host="127.0.0.1",
            port=1,
            tags=tags | own,
            status=Status.ALIVE,
        )
        for at, own in enumerate(others)
    ]

    @with_api
    async def _(api):
        await api.register(Check=check("a"))
        api.server.older_servers.on_members(MemberEvent(kind="join", members=members))
        follow_consul_if_needed(api.server)
        first, _ = await create(api, "a"), await create(api, "a")
        api.restore_own_snapshot()
        await api.ok(f"PUT session/destroy/{first}")
        (found,) = await api.get("health/node/n1")
        assert (found["Status"], found["Output"]) == (
            ("critical", f"Session '{first}' is invalid")
            if follows_consul
            else ("passing", "Session 'a' is active")
        )


@pytest.mark.parametrize("level", ["4", "5"])
def test_an_earlier_release_that_joins_learns_consuls_rules_from_the_log(level):
    tags = {"role": "consul", "port": "1", "vsn": "2", "raft_vsn": "3"}
    tags |= {"build": "1.22.0:", "ft_nf": level}
    member = Member(name="s", host="127.0.0.1", port=1, tags=tags, status=Status.ALIVE)

    @with_api
    async def _(api):
        api.server.state.session_check_rules.is_consul_log = True
        await api.server.log.propose(SET_FORMAT)
        api.server.older_servers.on_members(MemberEvent(kind="join", members=[member]))
        follow_consul_if_needed(api.server)
        await api.register(Check=check("a"))
        upgraded = StateStore()
        upgraded.restore(api.server.state.snapshot().chunks())
        assert upgraded.session_check_rules.follows_consul == (level == "4")
