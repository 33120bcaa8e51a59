"""A declared feature keeps its data away from the servers that lack it."""

import asyncio
from typing import Annotated

import pytest
from endpoints_fakes import run
from endpoints_pool import Fleet, peers, server
from newer_snapshots import entry, record, state_of
from server_versions import CONSUL, EARLIER

from pyconsul.cli.commands.migrate.rollback import rollback_limits
from pyconsul.endpoints.newer_fields import LOCAL_WRITES, check_call
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.serf.member import MemberEvent
from pyconsul.state.features import FEATURES, Feature, all_features, field_features
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import BadRequestError
from pyconsul.types.field_table import Details, FieldFeature
from pyconsul.types.messages import KVSRequest
from pyconsul.types.records import DirEntry, Record

CURRENT = {**EARLIER, "ft_nf": "5"}
WRITE = KVSRequest(op="set", dir_ent=DirEntry(key="sample"))


@pytest.fixture(autouse=True)
def sample():
    feature = Feature(
        name="The sample",
        level=3,
        is_used_by={"KVS.Apply": lambda args: args.dir_ent.key == "sample"},
        is_stored_in=lambda state: state.get_key("sample"),
        loss="the sample key",
    )
    FEATURES.append(feature)
    yield
    FEATURES.remove(feature)


@pytest.mark.parametrize(
    ("tags", "program"), [(CONSUL, "Consul"), (EARLIER, "an earlier pyconsul")]
)
def test_a_call_is_rejected_until_the_server_is_upgraded(tags, program):
    older = OlderServers(tuple)
    older.on_members(MemberEvent(kind="join", members=[server(2, **tags)]))
    with pytest.raises(BadRequestError, match=f'The sample .* "n2" runs {program} '):
        check_call(older, "KVS.Apply", WRITE)
    check_call(older, "KVS.Apply", KVSRequest(op="set", dir_ent=DirEntry(key="a")))
    older.on_members(MemberEvent(kind="update", members=[server(2, **CURRENT)]))
    check_call(older, "KVS.Apply", WRITE)


@pytest.mark.parametrize("tags", [CONSUL, EARLIER])
@pytest.mark.parametrize("was_peer", [False, True])
def test_a_server_is_a_peer_only_after_the_data_was_removed(tags, was_peer, caplog):
    async def main():
        fleet = Fleet(server(2, **CURRENT))
        fleet.log.configuration = peers(1, 2, 3) if was_peer else peers(1, 2)
        discarded = []

        async def discard_log():
            discarded.append(len(fleet.all_peers()))

        fleet.log.discard_log = discard_log
        fleet.well(2, 3)
        fleet.log.lead(True)
        await fleet.server.call("KVS.Apply", WRITE)
        fleet.tell("join", server(3, **tags))
        await asyncio.sleep(5)
        assert len(fleet.all_peers()) == 2
        assert "would lose the sample key; upgrade it" in caplog.text
        delete = KVSRequest(op="delete-tree", dir_ent=DirEntry(key="sam"))
        await fleet.server.call("KVS.Apply", delete)
        await asyncio.sleep(70)
        assert (len(fleet.all_peers()), discarded) == (3, [2])
        fleet.server.stop()

    run(main)


def test_an_upgrade_keeps_the_peers_that_hold_a_restored_gateway():
    async def main():
        fleet = Fleet(server(2, **CURRENT))
        fleet.server.state.restore([state_of(entry("api-gateway", "edge"))])
        fleet.log.configuration = peers(1, 2, 3)
        fleet.well(2, 3)
        fleet.tell("join", server(3, **EARLIER))
        fleet.log.lead(True)
        await asyncio.sleep(70)
        assert len(fleet.all_peers()) == 3
        # That server would stop at a status command.
        assert len(fleet.server.state.api_gateway_entries().value) == 1
        fleet.tell("update", server(3, **CURRENT))
        await asyncio.sleep(20)
        assert len(fleet.server.state.api_gateway_entries().value) == 2
        fleet.server.stop()

    run(main)


def test_a_rollback_reports_the_loss():
    state = state_of(record(2, {"Key": "sample"}))
    assert rollback_limits(lambda: [state]).losses == ["the sample key"]
    assert rollback_limits(lambda: [state_of()]).losses == []


def test_no_replicated_feature_uses_a_write_that_is_only_checked_locally():
    replicated = [feature for feature in all_features() if feature.replicated]
    assert all(LOCAL_WRITES.isdisjoint(feature.is_used_by) for feature in replicated)


class Zones(Record, frozen=True, kw_only=True):
    weight: int = 0


class Route(Record, frozen=True, kw_only=True):
    path: str = ""
    zones: Annotated[Zones | None, Details(feature=FieldFeature("Zoning", 4))] = None
    early: Annotated[int, Details(feature=FieldFeature("Haste", 4, (1, 17)))] = 0


class Sample(Entry, frozen=True, kw_only=True):
    routes: list[Route] | None = None


@pytest.mark.parametrize(
    ("route", "tags", "error"),
    [
        ({"Zones": {"Weight": 1}}, CONSUL, 'Zoning .* "n2" runs Consul'),
        ({"Zones": {"Weight": 1}}, {**EARLIER, "ft_nf": "3"}, "an earlier pyconsul"),
        ({"Zones": {"Weight": 1}}, CURRENT, None),
        ({"Zones": {"Weight": 0}, "Path": "/"}, CONSUL, None),
        ({"Early": 1}, {**CONSUL, "build": "1.16.0:a"}, "Haste"),
        ({"Early": 1}, {**CONSUL, "build": "1.17.0:a"}, None),
    ],
)
def test_a_field_declares_its_feature(route, tags, error, monkeypatch):
    monkeypatch.setitem(KINDS, "sample", Sample)
    features = field_features({"sample": Sample})
    monkeypatch.setattr("pyconsul.state.features._entry_features", lambda: features)
    older = OlderServers(tuple)
    older.on_members(MemberEvent(kind="join", members=[server(2, **tags)]))
    written = ConfigEntry(kind="sample", name="a", fields={"Routes": [route]})
    request = ConfigEntryRequest(entry=written)
    if error is None:
        check_call(older, "ConfigEntry.Apply", request)
    else:
        with pytest.raises(BadRequestError, match=error):
            check_call(older, "ConfigEntry.Apply", request)
