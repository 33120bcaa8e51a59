"""Catalog checks of type ``session`` follow the sessions of their node."""

from types import SimpleNamespace

import pytest
from catalog_api import with_api

from pyconsul.endpoints.leader.session_check_rules import select_session_rules
from pyconsul.raft.messages import Configuration, Peer
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.snapshot import split_state
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import SYSTEM_METADATA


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
        api.state.session_check_rules.consul_log_end = int(follows_consul)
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


CONSUL_1_22, CONSUL_1_20 = {"build": "1.22.0:a"}, {"build": "1.20.0:a"}
EARLIER, CURRENT = ({"build": "1.22.0:", "ft_nf": level} for level in "45")


async def select_beside(api, *others, status=Status.ALIVE):
    """Let the leader select the rules while gossip shows these other servers."""
    tags = {"role": "consul", "dc": "dc1", "port": "1", "vsn": "2", "raft_vsn": "3"}
    members = [
        Member(
            name=f"s{at}",
            host="127.0.0.1",
            port=1,
            tags=tags | {"ft_si": "1", "id": f"s{at}"} | own,
            status=status,
        )
        for at, own in enumerate(others)
    ]
    api.server.older_servers.on_members(MemberEvent(kind="join", members=members))
    select_session_rules(api.server, SimpleNamespace(servers=lambda: members))
    await api.register()  # This write follows the leader's command.


@pytest.mark.parametrize(
    ("origin", "others", "follows_consul"),
    [
        ("pyconsul", [CONSUL_1_22], True),
        ("pyconsul", [CONSUL_1_20], False),
        ("pyconsul", [CONSUL_1_22, EARLIER], False),
        ("consul", [CONSUL_1_22], True),
        ("consul", [CONSUL_1_22, EARLIER], True),
        ("consul", [CONSUL_1_20], True),
        ("consul", [CONSUL_1_20, EARLIER], False),
        ("consul", [CURRENT], False),
        ("backup", [CURRENT], True),
        ("backup", [EARLIER], False),
    ],
)
def test_consuls_rules_apply_only_if_they_make_all_servers_agree(
    origin, others, follows_consul
):
    @with_api
    async def _(api):
        api.state.session_check_rules.consul_log_end = int(origin != "pyconsul")
        api.server.older_servers.expects_consul = origin == "backup"
        await api.register(Check=check("a"))
        await select_beside(api, *others)
        first, _ = await create(api, "a"), await create(api, "a")
        api.restore_own_snapshot()
        await api.ok(f"PUT session/destroy/{first}")
        (found,) = await api.get("health/node/n1")
        assert (found["Status"], found["Output"]) == (
            ("critical", f"Session '{first}' is invalid")
            if follows_consul
            else ("passing", "Session 'a' is active")
        )


def test_consuls_rules_end_when_its_last_server_has_left_and_return_with_it():
    @with_api
    async def _(api):
        found = []
        for status in (Status.ALIVE, Status.FAILED, Status.LEFT, Status.ALIVE):
            await select_beside(api, CONSUL_1_22, status=status)
            found.append(api.state.session_check_rules.follows_consul)
        assert found == [True, True, False, True]


def test_consuls_rules_stay_until_gossip_has_reported_each_peer():
    @with_api
    async def _(api):
        api.state.session_check_rules.consul_log_end = 1
        api.server.log.configuration = Configuration(
            servers=(Peer(id="s0", address="127.0.0.1:1"),)
        )
        await select_beside(api)
        assert api.state.session_check_rules.follows_consul
        await select_beside(api, CURRENT)
        assert not api.state.session_check_rules.follows_consul


def test_a_selection_from_before_a_return_to_consul_does_not_count():
    @with_api
    async def _(api):
        api.state.session_check_rules.consul_log_end = 1
        await select_beside(api)
        chunks = [*api.state.snapshot().chunks()]
        # Consul 1.8 cannot restore system metadata.
        assert SYSTEM_METADATA.number not in dict(split_state(chunks)[2])
        for end, follows_consul in ((1, False), (1000, True)):
            server = StateStore()
            server.session_check_rules.consul_log_end = end
            server.restore(chunks)
            assert server.session_check_rules.follows_consul == follows_consul


@pytest.mark.parametrize("other", [EARLIER, CURRENT])
def test_an_earlier_release_that_joins_learns_consuls_rules_from_the_log(other):
    @with_api
    async def _(api):
        api.state.session_check_rules.consul_log_end = 1
        await select_beside(api, CONSUL_1_22, other)
        upgraded = StateStore()
        upgraded.restore(api.state.snapshot().chunks())
        assert upgraded.session_check_rules.follows_consul == (other is EARLIER)
