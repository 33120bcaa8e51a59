"""``Internal.Timeline``: the health of services over time, and the list of changes."""

import asyncio
import shutil
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from call_counter import CallCounter
from endpoints_fakes import Cluster

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import parse
from pyconsul.agent.cluster.history_file import FILE, HistoryFile
from pyconsul.endpoints.history.reads import changes as recent_changes
from pyconsul.endpoints.history.reads import timeline
from pyconsul.lib.timeslice import LazyValue, run_to_end
from pyconsul.state import commands
from pyconsul.timeline.history import ChangeHistory
from pyconsul.timeline.lanes import LANES_MAX, Slots
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import DeregisterRequest, KVSRequest, RegisterRequest
from pyconsul.types.records import DirEntry, HealthCheck, NodeService
from pyconsul.types.timeline.records import ChangesRequest, TimelineRequest
from pyconsul.ui.models.recent_changes import fold_changes

HOUR = 3600 * SECOND
SAVED = Path(__file__).parents[2] / "data/timeline"


class World:
    """A server with a manual clock. A slot of its timelines is one hour."""

    def __init__(self):
        cluster = Cluster()
        self.server, self.state, self.log = cluster.server, cluster.state, cluster.log
        self.now, self.staleness = 1, 0
        self.history = self.server.history = ChangeHistory(
            self.state, lambda: self.now, lambda: self.staleness
        )
        self.state.on_changes = self.history.record
        self.history.on_leader_change("a:8300", 0, 1)

    def at(self, hours):
        self.now = int(hours * HOUR)
        return self

    def apply(self, command):
        self.log.applied_index += 1
        assert self.state.apply(self.log.applied_index, command) is True

    def register(self, node, **fields):
        request = RegisterRequest(node=node, address="10.0.0.1", **fields)
        self.apply(commands.encode_register(request))

    def add(self, node, instance, status="passing", **fields):
        service = NodeService(
            id=instance, service=instance.rpartition("-")[0], **fields
        )
        check = HealthCheck(check_id=instance, service_id=instance, status=status)
        self.register(node, service=service, check=check)

    def set(self, node, instance, status):
        check = HealthCheck(
            check_id=instance or "node", service_id=instance, status=status
        )
        self.register(node, check=check)

    def remove(self, node, instance=""):
        request = DeregisterRequest(node=node, service_id=instance)
        self.apply(commands.encode_deregister(request))

    def put(self, key):
        self.apply(commands.encode_kvs(KVSRequest(op="set", dir_ent=DirEntry(key=key))))

    def start(self, service="", slots=6, authz=ALLOW_ALL, **fields):
        fields.setdefault("until", slots * HOUR)
        args = TimelineRequest(service=service, slots=slots, **fields)
        return timeline(self.server, args, authz).value

    def read(self, *args, **fields):
        value = self.start(*args, **fields)
        return run_to_end(value.work) if isinstance(value, LazyValue) else value

    def lanes(self, *args, **fields):
        result = self.read(*args, **fields)
        lanes = {lane.name: lane.levels for lane in result.lanes}
        return {"": result.total.levels} | lanes


@pytest.fixture
def world():
    world = World()
    world.add("a", "web-1")
    world.add("b", "web-2")
    return world


def token(rules):
    return Authorizer(parse(rules), default_allow=False)


def test_a_service_is_down_only_while_all_instances_are_critical(world):
    world.at(1.1).set("a", "web-1", "critical")
    world.at(1.2).set("a", "web-1", "passing")
    world.at(1.3).set("b", "web-2", "critical")
    world.at(3.1).set("a", "", "critical")
    world.at(4.5).set("b", "web-2", "warning")
    assert world.lanes("web") == {"": "pddccd", "web-1": "pcpccc", "web-2": "pccccw"}
    [lane] = world.read().lanes
    assert (lane.name, lane.level, lane.changed_at) == ("web", "d", 4.5 * HOUR)


def test_a_sidecar_affects_its_instance(world):
    proxy = {"DestinationServiceID": "web-1", "DestinationServiceName": "web"}
    world.add("a", "web-proxy-1", kind="connect-proxy", proxy=proxy)
    world.at(2.5).set("a", "web-proxy-1", "critical")
    assert world.lanes() == {"": "ppdddd", "web": "ppdddd"}
    assert world.read("web", limit=1).changes[0].name == "web-proxy-1"


def test_a_proxy_of_another_service_does_not_affect_the_instance_it_names(world):
    proxy = {"DestinationServiceID": "web-1", "DestinationServiceName": "db"}
    world.add("a", "db-proxy-1", kind="connect-proxy", proxy=proxy)
    world.at(2.5).set("a", "db-proxy-1", "critical")
    assert world.lanes("web") == {"": "pppppp", "web-1": "pppppp", "web-2": "pppppp"}


def test_a_rolling_deployment_is_marked_and_is_no_failure(world):
    world.at(2.5).add("c", "web-3", "critical")
    world.at(2.501).set("c", "web-3", "passing")
    world.at(2.6).remove("a", "web-1")
    world.at(3.5).put("config/web")
    world.at(4.5).history.on_leader_change("b:8300", 0, 2)
    assert world.lanes() == {"": "pppppp"}
    assert world.lanes("web") == {
        "": "pppppp",
        "web-1": "ppp---",
        "web-2": "pppppp",
        "web-3": "--pppp",
    }
    result = world.read("web")
    assert result.total.deployments == [0, 2]
    assert result.marks == {
        "deployments": [4, 0, 3, 0, 0, 0],
        "kv": [0, 0, 0, 1, 0, 0],
        "elections": [0, 0, 0, 0, 1, 0],
    }


def test_the_failure_of_a_removed_node_stays_visible(world):
    world.at(1.5).set("a", "", "critical")
    world.at(3.5).remove("a")
    assert world.lanes() == {"": "pdddpp", "web": "pdddpp"}


@pytest.mark.parametrize("changes", [4, 400])
def test_a_flapping_check_stands_out(world, changes):
    for number in range(changes):
        status = "passing" if number % 2 else "critical"
        world.at(1.9 + 0.3 * number / changes).set("a", "web-1", status)
    assert world.lanes() == {"": "pffppp", "web": "pffppp"}
    assert world.read().lanes[0].flapped_at == world.now


@pytest.mark.parametrize(
    ("statuses", "flaps"),
    [
        ("critical passing", False),
        ("warning critical passing", False),
        ("critical passing critical", True),
        ("warning critical warning critical", True),
    ],
)
def test_one_restart_of_a_new_instance_is_not_flapping(world, statuses, flaps):
    world.at(1).add("c", "web-3", "critical")
    for number, status in enumerate(["passing", *statuses.split()], 1):
        world.at(1 + number / 100).set("c", "web-3", status)
    result = world.read(limit=10)
    assert bool(result.lanes[0].flapped_at) == flaps
    assert fold_changes(result.changes)[0].is_flapping(world.now / SECOND) == flaps


def test_the_time_of_a_change_during_a_gap_is_not_guessed(world):
    world.staleness = HOUR
    world.at(3.5).set("a", "web-1", "critical")
    world.staleness = 0
    world.history.tick(world.log.applied_index)
    result = world.read("web", since=1)
    assert (result.total.levels, result.total.changed_at) == ("uuuddd", 0)
    [gap] = result.gaps
    assert (gap.reason, gap.start, gap.end) == ("lag", 2.5 * HOUR, 3.5 * HOUR)


@pytest.mark.parametrize("seed", range(5))
def test_the_timeline_matches_what_the_catalog_showed(seed):
    random, world, expected = Random(seed), World(), ""
    for hour in range(200):
        node, instance = random.choice("abc"), f"web-{random.randrange(2)}"
        status = random.choice(["passing", "passing", "warning", "critical"])
        world.at(hour)
        match random.randrange(8):
            case 0:
                world.remove(node)
            case 1:
                world.remove(node, instance)
            case 2 | 3:
                world.set(node, "", status)
            case _:
                world.add(node, instance, status)
        rows = world.state.check_service_nodes(service_key("web")).value
        states = [{check.status for check in row.record.checks} for row in rows]
        critical = sum("critical" in state for state in states)
        if critical:
            expected += "c" if critical == len(states) else "d"
        else:
            expected += (
                "w" if any("warning" in s for s in states) else "p" if states else "-"
            )
    # The changes of one command are nanoseconds apart, so read the middle of each hour.
    quarters = world.read("web", 288, until=96 * HOUR).total.levels
    quarters += world.read("web", 288, since=96 * HOUR, until=192 * HOUR).total.levels
    assert quarters[1::3] == expected[:192]


def test_a_token_sees_only_its_instances_and_keys(world):
    world.at(1.5).set("b", "web-2", "critical")
    world.add("a", "secret-1", "critical")
    for number in range(60):
        world.put(f"app/{number}")
        world.put(f"vault/{number}")
    world.at(2.5).history.on_leader_change("10.0.0.9:8300", 0, 2, "secret-node")
    rules = 'node "a" { policy = "read" } service "web" { policy = "read" }'
    authz = token(rules + ' key_prefix "app/" { policy = "read" }')
    result = world.read(authz=authz, limit=1000)
    assert not [word for word in ("secret", "vault", "web-2") if word in repr(result)]
    assert sum(result.marks["kv"]) == 60
    assert world.lanes("web", authz=authz) == {"": "pppppp", "web-1": "pppppp"}
    assert world.lanes("secret", authz=authz) == {"": "------"}
    # A count of writes by prefix needs every key of the prefix.
    authz = token(
        'key_prefix "app/" { policy = "read" } key "app/59" { policy = "deny" }'
    )
    assert sum(world.read(authz=authz).marks["kv"]) == 25


def test_key_names_need_the_list_permission_if_listings_do(world):
    options = world.server.options
    world.server.options = replace(
        options, acl=replace(options.acl, key_list_policy=True)
    )
    for number in range(60):
        world.put(f"app/{number}")
    for policy, count in (("read", 0), ("list", 60), ("write", 60)):
        authz = token(f'key_prefix "app/" {{ policy = "{policy}" }}')
        result = world.read(authz=authz, limit=1000)
        assert sum(result.marks["kv"]) == count
        for shown in (
            result,
            recent_changes(world.server, ChangesRequest(), authz).value,
        ):
            assert ("app/" in repr(shown)) == bool(count)


def test_pages_list_every_change_once(world):
    for number in range(7):
        world.put(f"k{number}")
    names, until = [], 0
    while until or not names:
        page = world.read(slots=0, until=until, limit=3, category="kv")
        names, until = names + [change.name for change in page.changes], page.next_until
    assert names == [f"k{number}" for number in reversed(range(7))]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"slots": 289}, "Invalid slots"),
        ({"slots": -1}, "Invalid slots"),
        ({"since": 5, "until": 5}, "Invalid period"),
        ({"category": "x"}, "Invalid category"),
    ],
)
def test_an_invalid_request_is_rejected(world, fields, error):
    with pytest.raises(BadRequestError, match=error):
        world.read(**fields)


def test_2000_failing_services_are_read_in_short_steps():
    world = World()
    for number in range(2000):
        world.add(f"n{number % 200}", f"s{number}-1")
    for hour, status in enumerate(("critical", "passing", "warning"), 1):
        for number in range(2000):
            world.at(hour).set(f"n{number % 200}", f"s{number}-1", status)
    authz = token(
        'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    )
    with CallCounter() as calls:
        lazy = world.start(slots=144, authz=authz, limit=1000)
        counts = [0, *(calls.count for _ in lazy.work)]
    assert max(after - before for before, after in pairwise(counts)) < 20_000
    result = world.read(slots=144, limit=10_000)
    assert (len(result.lanes), result.omitted_lanes) == (LANES_MAX, 2000 - LANES_MAX)
    assert result.next_until


def test_a_check_that_fails_during_a_read_is_not_backdated():
    world = World()
    for number in range(600):
        world.add("a", f"s{number}-1")
    lazy = world.at(5).start()
    world.set("a", "s0-1", "critical")
    assert run_to_end(lazy.work).total.levels == "pppppp"
    assert world.lanes()["s0"] == "pppppc"


def test_the_file_of_format_1_opens(tmp_path):
    world = World()
    shutil.copy(SAVED / f"{FILE}-1", tmp_path / FILE)
    asyncio.run(HistoryFile(world.server, tmp_path).load())
    changes = world.read(slots=0, limit=9).changes
    assert [(change.kind, change.state, change.name) for change in changes] == [
        ("leader", "elected", "b:8300"),
        ("key", "written", "config/web"),
        ("check", "critical", "web-1"),
        ("service", "registered", "web-1"),
        ("node", "registered", "a"),
    ]
    assert world.history.since == {"a/web-1": HOUR}
    assert world.server.samples.means(Slots(0, HOUR, 1)) == [[1], [2], [3]]


def test_a_damaged_file_only_leaves_a_gap(world, tmp_path, caplog):
    asyncio.run(HistoryFile(world.server, tmp_path).save())
    data = (tmp_path / FILE).read_bytes()
    assert (tmp_path / FILE).stat().st_mode & 0o777 == 0o600
    for damaged in (b"", data[:-1], data[:40] + b"x" + data[41:]):
        (tmp_path / FILE).write_bytes(damaged)
        restarted = World()
        caplog.clear()
        asyncio.run(HistoryFile(restarted.server, tmp_path).load())
        assert "cannot read the saved change history" in caplog.text
        assert [gap.reason for gap in restarted.history.gaps] == ["start"]


def test_maintenance_mode_is_not_a_failure(world):
    def enable(node, instance):
        name = f"_service_maintenance:{instance}" if instance else "_node_maintenance"
        check = HealthCheck(check_id=name, service_id=instance, status="critical")
        world.register(node, check=check)

    world.at(1.1)
    enable("a", "web-1")
    world.at(2.1).set("a", "web-1", "critical")
    world.at(3.1).set("b", "web-2", "critical")
    world.at(3.2).set("b", "web-2", "passing")
    world.at(4.1)
    enable("b", "")
    lanes = world.lanes("web", shows_maintenance=True)
    assert lanes == {"": "pmmcmm", "web-1": "pmmmmm", "web-2": "pppcmm"}
    assert world.lanes("web")[""] == "pddccc"  # An older agent cannot draw the level.
