"""A logged config entry command keeps its effect, even if a value is malformed."""

from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import CONFIG_ENTRY, decode_record
from pyconsul.types.gomsgpack import pack


def test_only_requests_and_snapshots_get_the_strictest_value():
    entry = {"Kind": "service-defaults", "Name": "web", "MutualTLSMode": 7}
    record = pack("service-defaults") + pack({"Op": "upsert", "Entry": entry})
    assert decode_record(record).entry.fields["MutualTLSMode"] == "strict"

    state = StateStore()
    state.apply(1, bytes([CONFIG_ENTRY]) + pack(record))
    stored = state.config_entry("service-defaults", "web").value.record
    assert not stored.fields.get("MutualTLSMode")
