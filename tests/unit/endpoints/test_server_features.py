"""Writes with newer fields are rejected while an older server is a member."""

import asyncio
import json

import pytest
from captured_consul import snapshot_state
from endpoints_fakes import run
from endpoints_pool import Fleet
from endpoints_pool import server as pool_server
from newer_snapshots import entry
from server_versions import server

from pyconsul.endpoints.newer_fields import check_call, storable
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.serf.member import MemberEvent, Status
from pyconsul.state.store import StateStore
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.records import Locality, NodeService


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


def with_server(version):
    older = OlderServers(tuple)
    older.on_members(MemberEvent(kind="join", members=[server("consul", version)]))
    return older


@pytest.mark.parametrize(
    ("field", "too_old", "first"),
    [
        ("RequestHeaders", "1.10.11", "1.11.0"),
        ("Failover.Targets", "1.12.9", "1.13.0"),
        ("Locality", "1.15.4", "1.16.0rc1"),
        ("TemplatedPolicies", "1.16.1", "1.17.0"),
        ("Ports", "1.20.0", "1.22.0"),
        ("Ports", "1.21.0", "2.0.0"),
    ],
)
def test_a_field_is_accepted_from_its_first_version(field, too_old, first):
    with_server(first).check(field)
    with pytest.raises(BadRequestError, match=field):
        with_server(too_old).check(field)


def test_request_normalization_needs_consul_1_20_1():
    """``make differential`` cannot show this, because its build reports 1.21."""
    rules = {"Incoming": {"RequestNormalization": {"MergeSlashes": True}}}
    body = json.dumps({"Kind": "mesh", "HTTP": rules}).encode()
    request = ConfigEntryRequest(entry=decode_entry(body))
    check_call(with_server("1.20.1"), "ConfigEntry.Apply", request)
    with pytest.raises(BadRequestError, match="Request normalization"):
        check_call(with_server("1.20.0"), "ConfigEntry.Apply", request)


def test_only_the_fields_that_a_server_lacks_are_removed():
    proxy = {"AccessLogs": {"Enabled": True}, "MutualTLSMode": "strict"}
    service = NodeService(locality=Locality(zone="a"), proxy=proxy)
    assert storable(with_server("1.20.0"), service) == service
    reduced = NodeService(proxy={"AccessLogs": {"Enabled": True}})
    assert storable(with_server("1.15.0"), service) == reduced


def test_the_config_entries_of_consul_1_20_can_be_written_beside_it():
    store = StateStore()
    store.restore([snapshot_state()])
    rejected = 0
    for row in store.config_entries("").value:
        request = ConfigEntryRequest(entry=row.record)
        check_call(with_server("1.20.0"), "ConfigEntry.Apply", request)
        try:
            check_call(with_server("1.10.11"), "ConfigEntry.Apply", request)
        except BadRequestError:
            rejected += 1
    assert rejected >= 5


@pytest.mark.parametrize(
    ("extra", "added"),
    [(b"", {3, 4, 5}), (entry("jwt-provider", "okta"), {4, 5})],
    ids=["virtual IPs", "a JWT provider"],
)
def test_only_a_server_that_reads_the_restored_records_becomes_a_peer(extra, added):
    async def main():
        fleet = Fleet()
        fleet.state.restore([snapshot_state() + extra])
        fleet.log.lead(True)
        builds = {2: "1.10.11:", 3: "1.15.0:", 4: "1.20.0rc1:", 5: "2.0.0:"}
        fleet.well(*builds)
        fleet.tell("join", *(pool_server(n, build=b) for n, b in builds.items()))
        await asyncio.sleep(60)  # Autopilot retries every live server.
        assert fleet.all_peers() == {f"10.0.0.{n}:8300" for n in {1} | added}

    run(main)
