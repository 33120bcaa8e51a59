"""What every config entry kind must do, and how stored dicts become structs."""

import pytest
from msgspec.structs import replace

from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.entry_kinds import UNSUPPORTED_KINDS
from pyconsul.entry_kinds.registry import KINDS, decoded
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.state.tables.config_entries import entry_from_wire, wire_entry
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import ConsulError


# The example of an inline certificate has no key, because users might keep it.
@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"inline-certificate"}))
def test_the_example_is_valid_and_meta_is_limited(kind):
    assert kind not in UNSUPPORTED_KINDS
    example = KINDS[kind].EXAMPLE
    name = example.get("Name", KINDS[kind].FIXED_NAME or "api")
    entry = ConfigEntry(kind=kind, name=name, fields=example)
    assert type(decoded(normalise(entry))) is KINDS[kind]
    oversized = entry.fields | {"Meta": {"key": "x" * 513}}
    with pytest.raises(ConsulError, match='Meta value for key "key" exceeds'):
        normalise(replace(entry, fields=oversized))


def test_each_version_of_an_entry_is_decoded_once():
    entry = ConfigEntry(kind="service-defaults", fields={"Protocol": "http"})
    assert ServiceDefaults.of(entry) is ServiceDefaults.of(entry)
    changed = replace(entry, fields={"Protocol": "grpc"})
    assert ServiceDefaults.of(changed).protocol == "grpc"


@pytest.mark.parametrize(
    "odd", [{"Future": 1}, {"\udc80": 1}, {"Mode": 7}, {"Expose": {"Paths": [None]}}]
)
def test_unknown_and_malformed_fields_do_not_hide_the_others(odd):
    fields = {"Protocol": "http"} | odd
    entry = ConfigEntry(kind="service-defaults", name="api", fields=dict(fields))
    assert ServiceDefaults.of(entry).protocol == "http"
    assert entry.fields == fields


def test_an_entry_of_an_unknown_kind_is_kept_unchanged():
    plain = {"Kind": "future", "Name": "a", "Meta": 7, "Rules": [{"X": None}]}
    entry = entry_from_wire("future", plain)
    assert decoded(entry).name == "a"
    assert wire_entry(entry) == plain | {"CreateIndex": 0, "ModifyIndex": 0}
