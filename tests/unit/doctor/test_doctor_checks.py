"""The decisions of the doctor's checks that the drill cannot provoke reliably."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from doctor_findings import findings

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.doctor.anti_entropy import differences
from pyconsul.doctor.cluster import UnavailableError
from pyconsul.http.routes.agent.diagnostics import visible_reports
from pyconsul.mesh import certificates
from pyconsul.mesh.settings import Settings
from pyconsul.serf.diagnostics import (
    AgentReport,
    BrokenPath,
    FailingOperation,
    Failure,
    decode_report,
    digest,
    encode_report,
    join_fingerprints,
)
from pyconsul.types.durations import HOUR

BASE = {"acl": "deny", "gossip": "encrypted", "tls_missing": [], "cert_expiry": None}


def report(**fields):
    return AgentReport(**BASE, limits={}, suspected=[], **{"entries": None} | fields)


def services(count):
    return {("service", f"web-{number}") for number in range(count)}


@pytest.mark.parametrize("has_fingerprints", [True, False])
@pytest.mark.parametrize(
    ("before", "after", "differs"),
    [
        (5, 5, False),
        (4, 5, False),
        (6, 5, False),
        (4, 6, False),
        (4, 4, True),
        (6, 6, True),
    ],
)
def test_only_a_lasting_difference_from_the_catalog_counts(
    has_fingerprints, before, after, differs
):
    entries = join_fingerprints(services(5)) if has_fingerprints else None
    agent = report(entries=entries, digest=digest(services(5)))
    assert len([*differences("n", agent, services(before), services(after))]) == differs


def test_the_digest_finds_a_swapped_entry_among_thousands():
    catalog = services(1999) | {("service", "other")}
    (finding,) = differences(
        "n", report(digest=digest(services(2000))), catalog, catalog
    )
    assert "(2000 on the agent, 2000 in the catalog)" in finding.message


def test_the_skewed_agent_is_named_even_if_it_collects_the_reports():
    reports = {
        "c1": report(time=1),
        "old": report(),
        "s1": report(time=1, clock_offset=300, applied_index=9),
    }
    (finding,) = findings(
        "clocks", {"status/leader": "", "operator/diagnostics": reports}
    )
    assert finding.nodes == ("c1",)
    assert "c1 is 5 minutes behind" in finding.message


def test_a_jump_of_a_clock_is_reported_for_an_hour():
    reports = {
        "s1": report(time=1, clock_jump=(-7200, 60)),
        "s2": report(time=1, clock_jump=(7200, 3601)),
    }
    (finding,) = findings(
        "clocks", {"status/leader": "", "operator/diagnostics": reports}
    )
    assert finding.nodes == ("s1",)
    assert "s1 back by 2 hours" in finding.message


def test_failures_are_grouped_and_bounded_and_unknown_causes_are_shown():
    reports = {
        f"n{n}": report(failures=(Failure("dns", "new", f"{{{n % 20}}}"),))
        for n in range(100)
    }
    shown = findings("dns", {"status/leader": "", "operator/diagnostics": reports})
    assert "(new {0})" in shown[0].message
    assert (len(shown), sum(len(finding.nodes) for finding in shown)) == (9, 100)


def test_a_server_that_an_older_leader_removed_is_named_from_gossip():
    tags = {"role": "consul", "expect": "3"}
    voters = [{"Name": name, "Healthy": True, "Voter": True} for name in ("s1", "s2")]
    responses = {
        "status/leader": "127.0.0.1:8300",
        "operator/autopilot/health": {"FailureTolerance": 0, "Servers": voters},
        "agent/members": [
            {"Name": name, "Status": status, "Tags": tags}
            for name, status in (("s1", 1), ("s2", 1), ("s3", 3))
        ],
    }
    (finding,) = findings("quorum", responses)
    assert finding.fix == "Restart or replace the missing servers: s3."


def test_the_worst_peerings_come_first_with_their_cause_and_age():
    def peering(name, state, **stream):
        return {"Name": name, "State": state, "StreamStatus": stream}

    peerings = [
        peering("fine", "ACTIVE"),
        peering("gone", "TERMINATED"),
        peering("picky", "ACTIVE", Rejected=["service web: bad port"]),
        peering("consul", "FAILING"),
        peering(
            "cut", "FAILING", LastError="refused", StaleSince="1969-12-31T23:50:00Z"
        ),
    ]
    shown = findings("peerings", {"status/leader": "a", "peerings": peerings})
    assert [(finding.severity, finding.message) for finding in shown] == [
        (
            "critical",
            "The peering cut is failing, and its data is 10 minutes old: refused.",
        ),
        ("warning", "The peer gone has deleted the peering."),
        ("warning", "The peering picky does not replicate service web: bad port."),
        ("warning", "The peering consul is failing."),
    ]


def test_what_an_older_agent_cannot_report_is_not_ok():
    responses = {
        "status/leader": "",
        "agent/members": [{"Name": "old", "Status": 1, "Tags": {}}],
        "operator/diagnostics": {"old": report()},
    }
    (finding,) = findings("members", responses)
    assert (finding.severity, finding.nodes) == ("unknown", ("old",))
    with pytest.raises(UnavailableError, match="does not list lost servers"):
        findings("lost-servers", responses)


@pytest.mark.parametrize(("agents", "named"), [(999, []), (1000, [("old",)])])
def test_openssl_3_0_is_named_on_the_tls_servers_of_a_large_cluster(agents, named):
    old = report(openssl="OpenSSL 3.0.17")
    responses = {
        "status/leader": "127.0.0.1:8300",
        "agent/members": [
            {"Name": f"n{number}", "Status": 1, "Tags": {}} for number in range(agents)
        ],
        "operator/diagnostics": {
            "old": old,
            "plaintext": msgspec.structs.replace(old, tls_missing=["verify_outgoing"]),
            "current": report(openssl="OpenSSL 3.5.1"),
            "client": report(),
        },
    }
    assert [finding.nodes for finding in findings("openssl", responses)] == named


@pytest.mark.parametrize(("names", "expected"), [("a", []), ("abc", [("a",)])])
def test_bootstrap_mode_is_reported_once_the_cluster_has_grown(names, expected):
    servers = [{"Name": name, "Healthy": True, "Voter": True} for name in names]
    responses = {
        "status/leader": "127.0.0.1:8300",
        "operator/autopilot/health": {"FailureTolerance": 1, "Servers": servers},
        "agent/members": [{"Name": "a", "Status": 1, "Tags": {"bootstrap": "1"}}],
    }
    assert [one.nodes for one in findings("quorum", responses)] == expected


@pytest.mark.parametrize(
    ("lifetime_h", "left_h", "warns"),
    [
        (1, 0.01, False),
        (24, 1, False),
        (168, 20, False),
        (168, 9, True),
        (999, 700, True),
    ],
)
def test_a_token_that_was_meant_to_expire_soon_is_no_finding(lifetime_h, left_h, warns):
    end = datetime.fromtimestamp(3600 * left_h, UTC)
    times = {"CreateTime": end - timedelta(hours=lifetime_h), "ExpirationTime": end}
    responses = {"status/leader": "s1", "acl/tokens": [{"AccessorID": "a", **times}]}
    assert len(findings("tokens", responses)) == warns


def test_thousands_of_broken_paths_give_a_few_short_findings():
    names = [f"n{number}" for number in range(3000)]
    reports = {
        name: report(paths=(BrokenPath("large-reply", "s1"), BrokenPath("gossip", to)))
        for name, to in zip(names, reversed(names), strict=True)
    }
    members = [{"Name": name, "Status": 1, "Tags": {}} for name in names]
    responses = {"status/leader": "", "operator/diagnostics": reports}
    found = findings("connections", responses | {"agent/members": members})
    assert len(found) == 9
    assert "from s1 do not reach n0," in found[0].message
    assert max(len(one.message) for one in found) < 200


def test_paths_and_server_errors_fit_in_a_report_and_are_filtered_by_acls():
    paths = tuple(BrokenPath("rpc", f"s{n}", "e" * 120) for n in range(21))
    row = FailingOperation(name="r", error="e" * 300, failures=9, age=9, reveals="key")
    full = report(paths=paths, server_errors=(row,) * 3)
    sent = decode_report(encode_report(full))
    assert (sent.paths, sent.server_errors[0].name) == (paths[:3], "r")
    authz = Authorizer(parse('agent "s1" { policy = "read" }'), default_allow=False)
    seen = visible_reports({"s1": full}, authz)["s1"]
    assert (seen.paths, seen.server_errors[0].error) == (paths[1:2], "")


@pytest.mark.parametrize("leader", ["", "127.0.0.1:8300"])
@pytest.mark.parametrize(
    ("status", "is_lost", "warns"),
    [(1, False, True), (4, False, True), (3, True, True), (3, False, False)],
    ids=["alive", "failed", "lost", "retired"],
)
def test_bootstrap_mode_is_reported_during_an_outage(leader, status, is_lost, warns):
    tags, servers = {"role": "consul"}, [{"Name": "b", "Healthy": True, "Voter": True}]
    lost = {"Name": "a", "Address": "", "FailedAt": "2020-01-01T00:00:00Z"}
    responses = {
        "status/leader": leader,
        "operator/autopilot/health": {"FailureTolerance": 1, "Servers": servers},
        "operator/autopilot/lost-servers": [lost] * is_lost,
        "agent/members": [
            {"Name": "a", "Status": status, "Tags": tags | {"bootstrap": "1"}},
            {"Name": "b", "Status": 1, "Tags": tags},
        ],
    }
    found = findings("quorum", responses)
    assert [one.nodes for one in found if "bootstrap" in one.message] == [
        ("a",)
    ] * warns


@pytest.mark.parametrize("kind", ["handshake", "large-reply"])
@pytest.mark.parametrize("stalled", ["c1", "s1", "other"])
def test_a_timeout_is_attributed_to_load_if_either_end_has_stalled(kind, stalled):
    reports = {"c1": report(paths=(BrokenPath(kind, "s1"),)), "s1": report()}
    reports[stalled] = msgspec.structs.replace(
        reports.get(stalled, report()), has_stalled=True
    )
    responses = {"status/leader": "", "operator/diagnostics": reports}
    responses["agent/members"] = [{"Name": "s1", "Status": 1, "Tags": {}}]
    (finding,) = findings("connections", responses)
    cause = "drops large packets" if stalled == "other" else f"CPU time: {stalled}"
    assert finding.fix.partition(".")[0].endswith(cause)
    del reports["s1"]
    (finding,) = findings("connections", responses)
    assert finding.fix.partition(".")[0].endswith("s1")


def test_three_recent_crashes_are_a_crash_loop():
    reports = {"c1": report(crashes=2), "c2": report(crashes=3), "c3": report()}
    responses = {"status/leader": "", "operator/diagnostics": reports}
    (finding,) = findings("crash-loop", responses)
    assert (finding.severity, finding.nodes) == ("warning", ("c2",))


@pytest.mark.parametrize(
    ("ages_h", "ttl_h", "severities"),
    [
        ((), 3, []),
        ((2,), 3, []),
        ((4,), 3, ["critical"]),
        ((4, 2), 3, []),
        ((4380,), 8760, []),
        ((4382,), 8760, ["warning"]),
    ],
)
def test_a_signing_intermediate_that_was_not_renewed(ages_h, ttl_h, severities):
    domain, long_ago = "11111111.consul", -9000 * HOUR
    old, root = (certificates.make_root(domain, Settings(), 1, long_ago) for _ in "ab")
    chain = [certificates.cross_sign(old, root.certificate, 2, long_ago)]
    for age in ages_h:
        csr = certificates.make_intermediate_request(Settings(), domain)[1]
        chain.append(
            certificates.sign_intermediate(
                root,
                certificates.read_request(csr),
                domain,
                3,
                -age * HOUR,
                ttl_h * HOUR,
            )
        )
    active = {"Active": True, "NotAfter": "2100-01-01T00:00:00Z"}
    active |= {"RootCert": root.certificate, "IntermediateCerts": chain}
    active["SigningKeyID"] = certificates.certificate_info(chain[-1]).key_id
    responses = {
        "status/leader": "127.0.0.1:8300",
        "operator/diagnostics": {"s1": report()},
    }
    found = findings(
        "certificates", responses | {"connect/ca/roots": {"Roots": [active]}}
    )
    assert [one.severity for one in found] == severities
    assert all("intermediate CA" in one.message for one in found)
