"""A malformed restriction in a restored config entry never widens access."""

import json

import pytest
from newer_snapshots import state_of

from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.entry_kinds.tls import TLSVersions
from pyconsul.http.routes.config_entries import entry_json
from pyconsul.mesh.envoy.tls import tls_parameters
from pyconsul.mesh.intentions import exceptions
from pyconsul.mesh.normalization import connection_manager_fields
from pyconsul.state.snapshot_report import report_state
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import CONFIG_ENTRY
from pyconsul.types.gomsgpack import pack
from pyconsul.types.gotime import write_time
from pyconsul.types.wire_fields import decode_block

INTENTIONS = "service-intentions"
ALL = {"Name": "*", "Action": "allow", "Precedence": 8}
API = {"Name": "api", "Action": "allow", "Precedence": 9}
UNUSABLE_SDS = {"CertResource": "malformed.invalid"}
TLS_1_3 = {"TLSMinVersion": "TLSv1_3"}


def snapshot(kind, fields):
    body = {"Entry": {"Name": "db", "ModifyIndex": 1, **fields}}
    return [state_of(bytes([CONFIG_ENTRY]) + pack(pack(kind) + pack(body)))]


def restored(kind, **fields):
    """Restore twice, because the restriction must also survive the next snapshot."""
    first, second = StateStore(), StateStore()
    first.restore(snapshot(kind, fields))
    second.restore(first.snapshot().chunks())
    return second


def allowed(**fields):
    intentions = restored(INTENTIONS, **fields).intentions(["db"]).value
    found = exceptions(intentions, default_allows=False, http=True)
    return [(one.source, *one.but_not) for one in found]


def web(*permissions, **fields):
    action = {"Permissions": [*permissions]} if permissions else {"Action": "allow"}
    return {"Name": "web", "Precedence": 9, **action, **fields}


def allow(**fields):
    return {"Action": "allow", "HTTP": {"PathPrefix": "/"}, **fields}


@pytest.mark.parametrize(
    "source",
    [
        web(allow(JWT={"Providers": [1]})),
        web(allow(JWT={"Providers": [None]})),
        web(allow(JWT={"Providers": "okta"})),
        web(allow(JWT={"Providers": {"Name": ""}})),
        web(allow(JWT="okta")),
        web(allow(HTTP="/public")),
        web(allow(HTTP={"PathPrefix": 1})),
        web(allow(HTTP={"Methods": "GET"})),
        web(allow(HTTP={"Methods": [1]})),
        web(allow(HTTP={"Header": ["x"]})),
        web(allow(HTTP={"Header": [{"Name": "x", "Present": True, "Invert": 1}]})),
        web("deny", allow()),
        web(Permissions="deny"),
        web(Permissions={"Action": "deny"}),
        web(Peer=1),
        web(SamenessGroup=["all"]),
        web(Action="deny", Precedence="9"),
    ],
    ids=str,
)
def test_a_malformed_source_is_denied(source):
    assert allowed(Sources=[API, source, ALL]) == [("api",), ("*", "web", "api")]


@pytest.mark.parametrize("lost", ["web", web(Name=1, Action="deny")], ids=str)
def test_an_unidentified_source_denies_all_unlisted_services(lost):
    assert allowed(Sources=[API, lost, ALL]) == [("api",)]


@pytest.mark.parametrize("sources", ["web", {"Name": "web"}, [1]], ids=str)
def test_unreadable_sources_override_the_default_policy(sources):
    [only] = restored(INTENTIONS, Sources=sources).intentions(["db"]).value
    assert (only.source_name, only.action, only.precedence) == ("*", "deny", 8)


@pytest.mark.parametrize("field", ["LegacyCreateTime", "LegacyUpdateTime"])
@pytest.mark.parametrize(
    "time",
    ["yesterday", "", 7, ["a"], write_time(10**21), write_time(10**27)],
    ids=repr,
)
def test_a_malformed_legacy_time_reads_as_the_zero_time(field, time):
    times = dict.fromkeys(("LegacyCreateTime", "LegacyUpdateTime"), write_time(10**9))
    store = restored(INTENTIONS, Sources=[web(LegacyID="a", **times | {field: time})])
    [intention] = store.intentions(["db"]).value
    assert intention.action == "allow"
    expected = (0, 10**9) if field == "LegacyCreateTime" else (10**9, 0)
    assert (intention.created_at, intention.updated_at) == expected
    entry = store.config_entry(INTENTIONS, "db").value.record
    assert json.loads(entry_json(entry))["Sources"][0]["Action"] == "allow"


def test_a_malformed_jwt_requirement_of_the_entry_denies_all_sources():
    assert allowed(Sources=[API, web(allow()), ALL], JWT={"Providers": [1]}) == []


def test_descriptive_fields_and_zero_values_deny_nothing():
    source = web(allow(JWT=[]), Description=1, LegacyMeta="x", Peer=0)
    assert allowed(Sources=[source], Meta=1, JWT={"Providers": []}) == [("web",)]


def test_the_valid_permissions_of_a_denied_source_stay_stored():
    state = restored(INTENTIONS, Sources=[web(allow(JWT=1))])
    [source] = state.config_entry(INTENTIONS, "db").value.record.fields["Sources"]
    assert source["Permissions"][0]["HTTP"]["PathPrefix"] == "/"


def contains(stored, wanted):
    if isinstance(wanted, dict):
        return all(contains((stored or {}).get(k), one) for k, one in wanted.items())
    if isinstance(wanted, list):
        return all(map(contains, stored, wanted, strict=False)) and len(stored) == len(
            wanted
        )
    return stored == wanted


@pytest.mark.parametrize(
    ("kind", "given", "wanted"),
    [
        (
            "mesh",
            {"TransparentProxy": {"MeshDestinationsOnly": "yes"}},
            {"TransparentProxy": {"MeshDestinationsOnly": True}, "TLS": None},
        ),
        ("mesh", {"TLS": 1}, {"TLS": {"Incoming": TLS_1_3, "Outgoing": TLS_1_3}}),
        (
            "mesh",
            {"TLS": {"Incoming": {"CipherSuites": [1]}}},
            {"TLS": {"Incoming": TLS_1_3, "Outgoing": None}},
        ),
        (
            "mesh",
            {"HTTP": {"Incoming": "strict"}},
            {"HTTP": {"Incoming": {"RequestNormalization": {"MergeSlashes": True}}}},
        ),
        ("service-defaults", {"MutualTLSMode": 1}, {"MutualTLSMode": "strict"}),
        ("ingress-gateway", {"TLS": {"Enabled": 1}}, {"TLS": {"Enabled": True}}),
        (
            "ingress-gateway",
            {"Listeners": [1, {"TLS": {"SDS": "x"}}, {"Port": 1}]},
            {"Listeners": [{"TLS": {"Enabled": True}}, {"TLS": None}]},
        ),
        (
            "ingress-gateway",
            {"Listeners": [{"Services": [{"Name": "a", "TLS": {"SDS": 1}}]}]},
            {"Listeners": [{"Services": [{"TLS": {"SDS": UNUSABLE_SDS}}]}]},
        ),
        (
            "terminating-gateway",
            {"Services": [{"Name": "a", "CAFile": 1, "SNI": 1}]},
            {"Services": [{"CAFile": "malformed.invalid", "SNI": "malformed.invalid"}]},
        ),
    ],
)
def test_other_restrictions_get_their_strictest_value(kind, given, wanted):
    stored = restored(kind, **given).config_entry(kind, "db").value.record.fields
    assert contains(stored, wanted)


@pytest.mark.parametrize(
    "settings", [{"TLSMinVersion": "1.3"}, {"CipherSuites": ["x"]}]
)
def test_unknown_tls_settings_require_tls_1_3(settings):
    parameters = tls_parameters(decode_block(settings, TLSVersions))
    assert parameters == {"tls_minimum_protocol_version": "TLSv1_3"}


def test_an_unknown_normalization_action_rejects_requests():
    rules = {"RequestNormalization": {"PathWithEscapedSlashesAction": "reject"}}
    row = restored("mesh", HTTP={"Incoming": rules}).config_entry("mesh", "db").value
    assert connection_manager_fields(Mesh.of(row.record)) == {
        "normalize_path": True,
        "path_with_escaped_slashes_action": "REJECT_REQUEST",
    }


def test_the_snapshot_report_counts_malformed_entries():
    report = report_state(snapshot(INTENTIONS, {"Sources": [web(allow(JWT=1))]}))
    assert report.rejections == []
    assert report.without_effect == {
        "malformed values in service-intentions config entries": 1
    }
