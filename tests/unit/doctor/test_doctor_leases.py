"""The doctor mentions ``keep_leases`` without changing its exit status."""

import pytest
from doctor_findings import findings

REPORT = {
    "ACL": "deny",
    "Gossip": "encrypted",
    "TLSMissing": [],
    "CertExpiry": None,
    "Limits": {},
    "Suspected": [],
    "Entries": None,
}
LEASE = {"Node": "db1", "TTL": "15s", "NodeChecks": [], "ServiceChecks": None}


def notes(sessions=(LEASE,), keeps=("s1",), consul=(), **responses):
    members = [
        {"Name": name, "Status": 1, "Tags": {"role": role, "pyconsul": "0.8.0"}}
        for name, role in (("s1", "consul"), ("s2", "consul"), ("db1", "node"))
    ]
    reports = {m["Name"]: REPORT | {"KeepLeases": m["Name"] in keeps} for m in members}
    members += [{"Name": n, "Status": 1, "Tags": {"role": "consul"}} for n in consul]
    cluster = {
        "status/leader": "127.0.0.1:8300",
        "session/list": sessions,
        "agent/members": members,
        "operator/diagnostics": reports,
    }
    return findings("leases", cluster | responses)


def test_the_note_names_the_holders_and_the_servers_without_the_setting():
    (note,) = notes(consul=["old"])
    assert (note.severity, note.nodes) == ("ok", ("old", "s2"))
    assert "exist on db1." in note.message
    assert "keep_leases = true" in note.fix


def test_there_is_no_note_if_all_servers_have_the_setting():
    assert notes(keeps=("s1", "s2")) == []


@pytest.mark.parametrize(
    "change",
    [
        {"TTL": ""},
        {"TTL": "0s"},
        {"NodeChecks": ["serfHealth"]},
        {"ServiceChecks": [{"ID": "web"}]},
    ],
)
def test_other_sessions_cause_no_note(change):
    assert notes([LEASE | change]) == []


@pytest.mark.parametrize("path", ["session/list", "operator/diagnostics"])
def test_a_failed_request_does_not_make_the_result_unknown(path):
    (note,) = notes(**{path: None})
    assert (note.severity, note.message[:11]) == ("ok", "Not checked")
