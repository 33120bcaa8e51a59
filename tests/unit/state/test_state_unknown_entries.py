"""Config entries of kinds that pyconsul lacks follow the log and stay intact."""

from types import SimpleNamespace

import pytest
from captured_consul import log_commands, snapshot_state
from restored_stores import restored
from state_help import image

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.endpoints.connect.config_entry import list_all
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import unpack_record
from pyconsul.types.errors import UnknownCommandError
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.mesh import ConfigEntryListAllRequest

LIMIT = {"Name": "global", "Config": {"Rate": 0.1, "Priority": True}, "Hash": 2**63}


def command(op, entry, kind="rate-limit"):
    return b"\x16" + pack(pack(kind) + pack({"Entry": entry, "Op": op}))


def entries(state):
    records = (unpack_record(unpack(b)) for n, b in split_state([state])[2] if n == 22)
    return {(kind, body["Entry"].get("Name")): body["Entry"] for kind, body in records}


def test_gateway_entries_of_a_consul_log_equal_those_of_its_snapshot():
    store = StateStore()
    for index, logged in log_commands().items():
        if 68 <= index <= 84:
            assert store.apply(index, logged) in (True, False)
    ours, theirs = entries(image(store)), entries(snapshot_state("log-96.snap"))
    unknown = [key for key in ours if not key[0].startswith("service-")]
    assert len(unknown) == 7
    assert [ours[key] for key in unknown] == [theirs[key] for key in unknown]
    assert len(store.config_entries().value) == 9


def test_entries_of_a_consul_snapshot_are_written_again():
    state = snapshot_state("extras.snap")
    before, after = entries(state), entries(image(restored(state)))
    for key in before:
        if key[0] in ("bound-api-gateway", "inline-certificate", "exported-services"):
            assert after[key] == before[key]
    assert after.keys() == before.keys()


@pytest.mark.parametrize("encode", [dict, pack])
def test_an_entry_of_a_future_kind_can_be_changed_after_a_restore(encode):
    store = StateStore()
    store.apply(5, command("upsert", encode(LIMIT)))
    store = restored(image(store))
    stored = dict(sorted((LIMIT | {"CreateIndex": 5, "ModifyIndex": 5}).items()))
    assert pack("Entry") + pack(encode(stored)) in image(store)
    assert store.config_entries().value == []
    assert store.apply(6, command("upsert-cas", LIMIT)) is False
    assert store.apply(7, command("delete-cas", stored)) is True
    assert entries(image(store)) == {}


def test_only_the_status_operation_changes_a_status():
    store, key = StateStore(), ("tcp-route", "raw")
    bound = dict.fromkeys(("Type", "Status", "Reason", "Message"), "Bound")
    bound |= {"Resource": None, "LastTransitionTime": None}
    route = {"Name": "raw", "Status": {"Conditions": [bound]}}
    for index, op, fields, conditions in (
        (5, "upsert", {}, None),
        (6, "upsert-with-status-cas", {"ModifyIndex": 5}, [bound]),
        (7, "upsert", {"Status": {}}, [bound]),
    ):
        assert store.apply(index, command(op, route | fields, key[0])) is True
        assert entries(image(store))[key]["Status"] == {"Conditions": conditions}


def test_an_unknown_operation_stops_the_server_even_if_its_index_is_stale():
    with pytest.raises(UnknownCommandError, match="merge-cas"):
        StateStore().apply(5, command("merge-cas", LIMIT | {"ModifyIndex": 3}))


@pytest.mark.parametrize(
    ("access", "kinds", "count"),
    [("write", ["rate-limit"], 1), ("read", ["rate-limit"], 0), ("write", None, 0)],
)
def test_only_a_replication_token_lists_them(access, kinds, count):
    server = SimpleNamespace(state=StateStore())
    server.state.apply(5, command("upsert", LIMIT))
    authz = Authorizer(
        parse(f'acl = "{access}" operator = "write"'), default_allow=False
    )
    read = list_all(server, ConfigEntryListAllRequest(kinds=kinds), authz)
    assert len(read.value) == count
