"""A server imports the directories that Consul 1.20 has written."""

import contextlib
import hashlib

import pytest
from consul_directories import STORES, unpack

from pyconsul.agent.takeover.importer import Importer
from pyconsul.net.disk.writer import DiskStore
from pyconsul.raft.messages import COMMAND
from pyconsul.state.store import StateStore


def take_over(raft):
    with contextlib.closing(Importer(raft)) as importer:
        importer.prepare()
        importer.commit()


@pytest.mark.parametrize("store", STORES)
def test_every_key_the_term_and_the_vote_are_imported(tmp_path, store):
    data, keys = unpack(store, tmp_path)
    take_over(data / "raft")
    state = StateStore()
    with contextlib.closing(DiskStore(data / "raft", realtime=False)) as disk:
        found = disk.open()
        state.restore(disk.snapshots.read(found.snapshot))
        for entry in disk.read(found.first_index, found.last_index, 1 << 30):
            if entry.extensions:
                state.apply_chunk(entry.index, entry.term, entry.data, entry.extensions)
            elif entry.type == COMMAND:
                state.apply(entry.index, entry.data)
    stored = [row.record for row in state.kv_list("load/").value]
    assert {one.key: hashlib.sha256(one.value).hexdigest() for one in stored} == keys
    assert found.hard_state.term == 2
    assert found.hard_state.vote == (data / "node-id").read_text()
