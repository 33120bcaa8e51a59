"""Writes with newer fields are rejected while an older server is a member."""

import pytest

from pyconsul.endpoints.newer_fields import check_call
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.records import Locality


def server(name, version, status=Status.ALIVE, *, current=False):
    tags = lan_tags(ServerTags(datacenter="dc1", node_id="", version=version, port=1))
    if not current:
        del tags["ft_nf"]
    return Member(name=name, host="127.0.0.1", port=1, tags=tags, status=status)


def test_an_older_server_blocks_newer_fields_until_it_has_left():
    older = OlderServers(tuple)
    older.on_members(MemberEvent(kind="join", members=[server("old", "1.7.3")]))
    failed = server("old", "1.7.3", Status.FAILED)
    older.on_members(MemberEvent(kind="failed", members=[failed]))
    with pytest.raises(BadRequestError, match=r'Locality .*"old" \(version 1\.7\.3\)'):
        older.check("Locality")
    left = server("old", "1.7.3", Status.LEFT)
    older.on_members(MemberEvent(kind="leave", members=[left]))
    assert older.find() is None


def test_a_current_server_with_an_overridden_version_is_not_older():
    older = OlderServers(tuple)
    member = server("new", "1.10.11", current=True)
    older.on_members(MemberEvent(kind="join", members=[member]))
    assert older.find() is None


def test_servers_of_other_datacenters_count_only_for_replicated_records():
    older = OlderServers(lambda: [server("west.dc2", "1.10.11")])
    assert older.find() is None
    assert older.find(replicated=True).name == "west.dc2"


def test_a_call_to_another_datacenter_depends_on_the_servers_there():
    west = server("west.dc2", "1.10.11")
    west.tags["dc"] = "dc2"
    older = OlderServers(lambda: [west])
    older.on_members(MemberEvent(kind="join", members=[server("old", "1.7.3")]))
    args = RegisterRequest(locality=Locality(zone="a"))
    check_call(older, "Catalog.Register", args, "dc3")
    with pytest.raises(BadRequestError, match=r"Locality .*west\.dc2"):
        check_call(older, "Catalog.Register", args, "dc2")
