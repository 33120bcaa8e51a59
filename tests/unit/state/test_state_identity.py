"""The datacenter ID and the restore ID in snapshots."""

import itertools

from pyconsul.endpoints.leader.datacenter_id import identity_of
from pyconsul.state import identity
from pyconsul.state.commands import SYSTEM_METADATA
from pyconsul.state.snapshot import INDEX, with_restore_id
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.store import StateStore
from pyconsul.types.gomsgpack import pack


def test_snapshots_keep_the_ids_without_records_that_consul_1_8_rejects():
    state = StateStore()
    state.apply(5, identity.set_command(identity.DATACENTER_ID, "d"))
    for index, restore_id in ((10, "z"), (20, "a")):
        state.restore(with_restore_id(state.snapshot().chunks(), restore_id, index))
        saved = list(state.snapshot().chunks())
        assert SYSTEM_METADATA not in dict(split_state(saved)[2])
        assert b"".join(saved).count(identity.RESTORE_ID.encode()) == 1
        state.restore(saved)
        found = identity_of(state)
        assert (found.datacenter_id, found.restore_id) == ("d", restore_id)


def test_the_newest_value_in_a_snapshot_of_consul_applies():
    key = identity.DATACENTER_ID
    records = [
        bytes([INDEX]) + pack({"Key": f"{key}=first", "Value": 3}),
        bytes([INDEX]) + pack({"Key": f"{key}=second", "Value": 5}),
        bytes([SYSTEM_METADATA]) + pack({"Key": key, "Value": "new", "ModifyIndex": 9}),
    ]
    for ordered in itertools.permutations(records):
        state = StateStore()
        state.restore([pack({"LastIndex": 9}), *ordered])
        assert identity_of(state).datacenter_id == "new"
