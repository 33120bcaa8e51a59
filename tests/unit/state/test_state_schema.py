"""Records that a schema alone describes."""

from __future__ import annotations

from typing import Any

import pytest
from state_help import Counter, image

from pyconsul.state.memdb.schema import Schema, Table, struct_reader
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import FEDERATION_STATES, INTENTIONS, SCHEMAS
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import MsgpackError, from_plain, pack, to_plain
from pyconsul.types.intentions import Intention
from pyconsul.types.mesh import FederationState
from pyconsul.types.records import Record


class Area(Record, frozen=True, kw_only=True):
    name: str = ""
    peer: str = ""
    create_index: int = 0
    modify_index: int = 0


def apply(table: Table[Area], index: int, body: Any) -> bool:
    for area in body:
        if not area["Name"]:
            raise CommandError("an area needs a name")
        table.put(index, from_plain(area, Area))
    return True


# All that a new kind takes; its number is one that Consul has for it.
AREAS = Schema(
    name="areas",
    number=10,
    key=lambda area: area.name,
    read=struct_reader(Area),
    indexes={"peer": lambda area: (area.peer,)},
    commands={10: apply},
)


def store() -> StateStore:
    return StateStore(kinds=(*(k for k in SCHEMAS if k.number != 10), AREAS))


def write(state: StateStore, index: int, *areas: Area) -> object:
    return state.apply(index, b"\x0a" + pack([to_plain(area) for area in areas]))


def test_a_declared_kind_has_a_store_indexes_and_blocking_reads():
    state = store()
    areas = state.table(AREAS)
    waiter = Counter(areas.list())
    assert write(state, 5, Area(name="b", peer="dc2"), Area(name="a", peer="dc2"))
    assert waiter.fired == 1
    assert write(state, 6, Area(name="b", peer="dc3"))
    read = areas.get("b")
    assert (read.value.create_index, read.value.modify_index) == (5, 6)
    assert read.index == areas.list().index == 6
    assert [area.name for area in areas.list().value] == ["a", "b"]
    assert [area.name for area in areas.where("peer", "dc2")] == ["a"]
    assert areas.where("peer", "dc4") == []


def test_a_refused_command_leaves_nothing():
    state = store()
    areas = state.table(AREAS)
    write(state, 5, Area(name="a", peer="dc2"))
    before = image(state)
    waiter = Counter(areas.list())
    refused = write(state, 6, Area(name="a", peer="dc3"), Area(name="b"), Area())
    assert isinstance(refused, CommandError)
    assert (image(state), waiter.fired) == (before, 0)
    assert [area.name for area in areas.where("peer", "dc2")] == ["a"]
    assert areas.where("peer", "dc3") == areas.where("peer", "") == []


def test_a_declared_kind_is_in_snapshots():
    state, other = store(), store()
    write(state, 5, Area(name="b", peer="dc2"), Area(name="a", peer="dc2"))
    other.restore(state.snapshot().chunks())
    assert other.table(AREAS).list().value == state.table(AREAS).list().value
    assert other.table(AREAS).list().index == 5
    assert len(other.table(AREAS).where("peer", "dc2")) == 2
    assert image(other) == image(state)


def archive(*records: bytes) -> bytes:
    return pack({"LastIndex": 40}) + b"".join(records)


def test_foreign_records_stay_as_they_came():
    known = to_plain(Intention(id="2", source_name="a", modify_index=7))
    records = [
        b"\x0c" + pack(known | {"OfLater": [1, {"x": None}]}),
        b"\x0c" + pack({"ID": "1", "Action": "allow"}),
        b"\x0d" + pack({"ID": "r", "RootCert": "pem"}),
        b"\x1e" + pack({"Op": "upsert", "State": {"Datacenter": "dc1"}, "X": 1}),
        b"\x1f" + pack({"Key": "k", "Value": "v"}),
    ]
    state, other = StateStore(), StateStore()
    state.restore([archive(*records)])
    intentions = state.table(INTENTIONS)
    assert [(one.id, one.action) for one in intentions.all()] == [
        ("1", "allow"),
        ("2", ""),
    ]
    assert intentions.list().index == 7
    assert state.table(FEDERATION_STATES).get("dc1").value == FederationState(
        datacenter="dc1"
    )
    written = image(state)
    assert b"".join(records[:2]) in written
    assert all(record in written for record in records)
    other.restore([written])
    assert image(other) == written


def test_foreign_records_that_cannot_be_read_are_kept_and_named():
    odd = b"\x0c" + pack({"ID": "1", "Precedence": "high"})
    twice = b"\x0c" + pack({"ID": "2"})
    state = StateStore()
    state.restore([archive(odd, twice, twice)])
    written = image(state)
    assert odd in written
    assert written.count(twice) == 2
    with pytest.raises(MsgpackError, match=r"Intention\.Precedence"):
        state.table(INTENTIONS).list()


def test_a_known_record_that_cannot_be_read_is_refused():
    with pytest.raises(MsgpackError, match=r"Session\.ID"):
        StateStore().restore([archive(b"\x03" + pack({"ID": 1}))])
