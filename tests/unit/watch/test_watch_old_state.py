"""With a state file of 0.4, a missed event never follows a newer one."""

import json
from contextlib import closing

import pytest

from pyconsul_watch.seen_events import SeenFile


@pytest.mark.parametrize(
    ("handled", "failed", "expected"),
    [("c", "", "d"), ("c", "a", "ad"), ("", "c", "cd"), ("z", "", "abcd")],
)
def test_pending_events_stay_in_order(tmp_path, handled, failed, expected):
    path = tmp_path / "seen"
    state = {"version": 1, "events": {"{}": [*handled]}}
    state["pending"] = {"{}": {key: {"ID": key} for key in failed}}
    path.write_text(json.dumps(state))
    with closing(SeenFile(str(path))) as file:
        slot = file.slot({})
        slot.receive([{"ID": key} for key in "abcd"])
        assert [event["ID"] for event in slot.pending()] == [*expected]
