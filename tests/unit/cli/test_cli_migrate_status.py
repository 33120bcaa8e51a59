"""``migrate status`` compares two servers and names the next step."""

import json
import random
from hashlib import sha256

import pytest
from captured_consul import SNAPSHOT, snapshot_state
from memory_archives import write_archive
from newer_snapshots import archive_of, entry, instance, record, state_of, virtual_ip

from pyconsul.agent.local.persist import StoredCheck, _text
from pyconsul.cli.commands.migrate.comparison import compare, hash_records
from pyconsul.cli.commands.migrate.losses import state_losses
from pyconsul.lib.protobuf_structs import encode_struct
from pyconsul.state.snapshot_archive import SnapshotMeta
from pyconsul.state.store import StateStore
from pyconsul.types.gomsgpack import pack
from pyconsul.types.peering.records import Peering, PeeringSecrets, Secret
from pyconsul.types.records import HealthCheck

SECRET = "5ec2e700-1111-4222-8333-444444444444"
SERVER = "GET /v1/snapshot/server?address="


def member(name):
    """Build a member from a name such as ``go1`` or ``py-client``."""
    tags = {"id": f"id-{name}", "dc": "dc1", "build": "1.20.1:abc", "raft_vsn": "3"}
    tags["role"] = "node" if "client" in name else "consul"
    if name.startswith("py"):
        tags["pyconsul"] = "0.3.0"
    state = 4 if "failed" in name else 3 if "left" in name else 1
    address = {"Addr": "127.0.0.1", "Port": {"go1": 8301, "py1": 2}.get(name, 3)}
    return {"Name": name, "Status": state, "Tags": tags, **address}


def cluster(agent, names, queried="", **tags):
    """Describe a datacenter whose first member is the leader."""
    members = [member(name) for name in names.split()]
    servers = [item["Name"] for item in members if "client" not in item["Name"]]
    for item in members:
        item["Tags"] |= tags
    peers = [
        {
            "ID": f"id-{name}",
            "Address": name,
            "Leader": name == servers[0],
            "Voter": "new" not in name,
        }
        for name in servers
    ]
    config = {"Datacenter": "dc1", "PrimaryDatacenter": "dc1"}
    config["NodeName"] = queried or max(servers)
    agent.answer("GET /v1/agent/self", {"Config": config, "Member": members[0]})
    agent.answer("GET /v1/agent/members?segment=_all", members)
    agent.answer("GET /v1/agent/members?wan=1", [])
    agent.answer("GET /v1/operator/raft/configuration?stale", {"Servers": peers})
    agent.answer("GET /v1/operator/autopilot/health", {"Healthy": True})
    agent.answer("GET /v1/snapshot?stale", archive_of())
    for name in servers:
        agent.answer(SERVER + name, archive_of(key("a", "1")))


def key(name, value, index=5):
    return record(2, {"Key": name, "Value": value, "ModifyIndex": index})


def status(run, *flags):
    code, out, error = run("migrate", "status", "-format=json", *flags)
    assert not error
    return code, json.loads(out)


@pytest.mark.parametrize(
    ("names", "tags", "expected"),
    [
        ("go1 go2 go3", {}, (0, "add-server", "")),
        ("go1 go2", {}, (0, "add-server", "")),
        ("go1 go2 go3 py-new", {}, (2, "wait", "")),
        ("go1 go2 go-failed py1", {}, (2, "wait", "")),
        ("go1 go2 go3 py1", {}, (0, "remove-server", "go2")),
        ("go1 go2 py1", {}, (0, "add-server", "")),
        ("go1 py1", {"expect": "3"}, (0, "add-server", "")),
        ("go1 py1 py2 py3", {"expect": "3"}, (0, "transfer-leader", "py1")),
        ("go1 py1", {"build": "1.10.11:abc"}, (0, "remove-server", "go1")),
        ("py1 py2 py3 go1", {}, (0, "remove-server", "go1")),
        ("py1 go-client", {}, (0, "replace-client", "go-client")),
        ("py1 go-client-left", {}, (2, "wait", "")),
        ("py1 go-client py-client-failed", {}, (2, "wait", "")),
        ("py1 py-client-left", {}, (0, "done", "")),
        ("py1 py-client", {}, (0, "done", "")),
        ("go1", {"build": "2.2.0:abc"}, (3, "stop", "")),
    ],
)
def test_the_next_step(agent, run, names, tags, expected):
    cluster(agent, names, **tags)
    code, report = status(run)
    assert (code, report["NextStep"]["Action"], report["NextStep"]["Node"]) == expected


@pytest.mark.parametrize(
    ("names", "text"),
    [
        ("py1", "Start a Consul server"),
        ("py1 go1", "On py1, run: pyconsul operator raft transfer-leader -id=id-go1"),
        ("go1 py1", "On py1, run: pyconsul leave"),
        ("go1 py-client", "py-client as Consul."),
    ],
)
def test_the_next_step_of_a_rollback(agent, run, names, text):
    cluster(agent, names)
    assert text in status(run, "-rollback")[1]["NextStep"]["Message"]


@pytest.mark.parametrize(
    ("request_line", "answer", "text"),
    [
        ("GET /v1/operator/autopilot/health", ({}, 429), "an unhealthy server"),
        (SERVER + "go1", (b"no disk space", 500), "cannot read go1"),
        (SERVER + "py1", (archive_of()[:-20], 200), "cannot read py1"),
        (
            "GET /v1/agent/self",
            ({"Config": {"NodeName": "go1"}}, 200),
            "on a pyconsul agent, such as py1",
        ),
        (
            "GET /v1/agent/members?segment=_all",
            ([member("py1")], 200),
            "go1 has left but is still a Raft peer",
        ),
    ],
    ids=range(5),
)
def test_no_server_is_removed_in_doubt(agent, run, request_line, answer, text):
    cluster(agent, "py1 go1")
    agent.answer(request_line, *answer)
    code, report = status(run)
    assert (code, report["NextStep"]["Action"]) == (2, "wait")
    assert text in report["NextStep"]["Message"]


@pytest.mark.parametrize(
    ("names", "tags", "start"),
    [
        ("py1 py2 py3", {}, "Hand the data back to Consul 1.20 or later: on py2,"),
        ("py1 go1 go2", {"build": "1.22.0:a"}, "Hand the data back to Consul 1.22"),
        ("py1 py2 go1", {"build": "1.19.0:a"}, "Start a Consul server"),
    ],
)
def test_a_rollback_offers_the_hand_back_first(agent, run, names, tags, start):
    cluster(agent, names, **tags)
    code, report = status(run, "-rollback")
    step = report["NextStep"]
    assert (code, step["Action"]) == (0, "add-server")
    assert step["Message"].startswith(start)
    assert step["Message"].endswith("Start a Consul server with an empty data_dir.")
    assert ("convert all servers" in step["Message"]) == ("go1" not in names)


def test_a_hand_back_that_would_fail_is_not_offered(agent, run):
    cluster(agent, "py1")
    same_data(agent, "py1", record(27, {"Name": "CI"}), record(27, {"Name": "ci"}))
    step = status(run, "-rollback", "-ignore=unusable-records")[1]["NextStep"]
    assert step["Message"].startswith("Start a Consul server")
    assert "not offered: Consul cannot use the auth method" in step["Message"]


def test_the_loss_of_manual_virtual_ips_can_be_accepted(agent, run):
    def data(offset, *manual):
        enabled = record(31, {"Key": "virtual-ips", "Value": "true"})
        return enabled, virtual_ip("web", offset, ManualIPs=[*manual])

    def step(*flags):
        return status(run, "-rollback", *flags)[1]["NextStep"]["Message"]

    flag = "-ignore=manual-virtual-ips"
    cluster(agent, "py1")
    same_data(agent, "py1", *data(1, "127.0.9.1"))
    assert "not offered: Consul would lose the manual virtual IPs of web" in step()
    assert f"-consul-version=1.20 {flag}', and start Consul" in step(flag)
    cluster(agent, "py1 py2 go1")
    same_data(agent, "py1 py2", *data(1, "127.0.9.1"))
    agent.answer(SERVER + "go1", archive_of(*data(1)))
    assert "the servers disagree" in step()
    assert step(flag).startswith("Hand the data back")
    agent.answer(SERVER + "go1", archive_of(*data(2)))
    assert "the servers disagree" in step(flag)


def test_secondary_datacenters_are_migrated_first(agent, run):
    cluster(agent, "go1")
    remote = member("go9")
    remote["Tags"]["dc"] = "dc2"
    agent.answer("GET /v1/agent/members?wan=1", [member("go1"), remote])
    assert status(run)[1]["NextStep"]["Message"].endswith("first: dc2.")


@pytest.mark.parametrize("is_server", [True, False])
def test_a_server_with_leave_on_terminate_gets_a_note(agent, run, is_server):
    cluster(agent, "go1")
    about = {"Config": {"Server": is_server}, "DebugConfig": {"LeaveOnTerm": True}}
    agent.answer("GET /v1/agent/self", about)
    code, report = status(run)
    assert (code, "pyconsul join ADDRESS" in str(report["Restart"])) == (0, is_server)


@pytest.mark.parametrize(
    ("reports", "flags", "code", "is_unknown"),
    [
        ({"py1": {"CannotSign": True}}, [], 2, False),
        ({"py1": {"CannotSign": True}}, ["-ignore=leader-cannot-sign"], 0, False),
        ({"py1": {"CannotSign": True}}, ["-rollback"], 0, False),
        ({"py1": {"Version": "1"}}, [], 0, False),
        ({"py2": {"Version": "1"}}, [], 0, True),
    ],
)
def test_a_leader_that_cannot_sign(agent, run, reports, flags, code, is_unknown):
    cluster(agent, "py1 py2 go1")
    agent.answer("GET /v1/operator/diagnostics", reports)
    found, report = status(run, *flags)
    assert (found, "leader can sign" in str(report["Notes"])) == (code, is_unknown)
    assert report["NextStep"]["Findings"] == ["leader-cannot-sign"] * bool(code)


def test_a_weak_token_is_an_error(agent, run):
    cluster(agent, "go1", acls="1")
    agent.answer("GET /v1/acl/policies?stale", b"Permission denied", 403)
    code, out, error = run("migrate", "status")
    assert (code, out, "management token" in error) == (1, "", True)


def test_differences_are_named_without_values_or_secrets(agent, run):
    cluster(agent, "go1 py1 go-client")
    shared = key("same", "x"), instance("n", "web", Port=1)
    consul = archive_of(
        *shared,
        key("password\x1b", SECRET),
        record(17, {"AccessorID": "accessor", "SecretID": SECRET}),
        record(17, {"SecretID": SECRET}),
        record(7, {"ID": SECRET, "Token": SECRET}),
        record(31, {"Key": "server-management-token", "Value": SECRET}),
        record(40, encode_struct(PeeringSecrets(establishment=Secret(secret=SECRET)))),
        virtual_ip("web", 1),
    )
    ours = archive_of(*shared, key("password\x1b", "other"), virtual_ip("web", 2))
    agent.answer(SERVER + "go1", consul)
    agent.answer(SERVER + "py1", ours)
    code, out, _ = run("migrate", "status")
    assert code == 3
    assert out.splitlines()[:2] == [
        "Node       Role    Status  Program   Version",
        "go1        leader  alive   Consul    1.20.1",
    ]
    assert "go1 and py1 have 2 equal and 7 different records." in out
    assert "  ACL token accessor is missing on py1\n" in out
    assert "  virtual IP web differs in IP\n" in out
    assert "Rollback: Possible to Consul 1.20.1, which go1 still runs.\n" in out
    assert "\x1b" not in out
    assert SECRET[9:] not in out + json.dumps(status(run))


def same_data(agent, names, *records):
    agent.answer("GET /v1/snapshot?stale", archive_of(*records))
    for name in names.split():
        agent.answer(SERVER + name, archive_of(*records))


def outcome(run, *flags):
    code, report = status(run, *flags)
    return code, report["NextStep"]["Action"], report["NextStep"]["Findings"]


def test_every_server_is_compared_and_each_difference_can_be_overridden(agent, run):
    cluster(agent, "go1 go2 py1 py2")
    agent.answer(SERVER + "py2", archive_of(key("a", "2"), key("b c", "")))
    code, out, _ = run("migrate", "status")
    assert code == 3
    assert "  key a differs in Value on py2\n" in out
    assert "  key b c is missing on go1, go2 and py1\n" in out
    assert "the leader go1, pause the applications that write, and run: pyc" in out
    assert out.endswith("add: -ignore=key:a -ignore=key:b%20c\n")
    assert outcome(run, "-ignore=key:a", "-ignore=key") == (3, "stop", ["key:b%20c"])
    code, report = status(run, "-ignore=key:a", "-ignore=key:b%20c")
    assert (code, report["Ignored"]) == (0, ["key:a", "key:b%20c"])


def test_private_and_derived_fields_are_not_differences(agent, run):
    cluster(agent, "py1 go1")
    http = {"Config": {"protocol": "http"}}
    for name, stamp, derived in (
        ("py1", {"Stamp": {"Time": 1}}, {}),
        ("go1", {}, {"Protocol": "http"}),
    ):
        stored = record(2, {"Key": "a", **stamp})
        defaults = entry("proxy-defaults", "global", **http, **derived)
        digest = b"digest" if derived else None
        token = record(17, {"AccessorID": "a", "SecretID": "s", "Hash": digest})
        checks = {"Checks": ["c"], "NodeChecks": ["serfHealth"]}
        checks = checks if derived else {"NodeChecks": ["serfHealth", "c"]}
        session = record(3, {"ID": "a" * 36, **checks})
        same_data(agent, name, stored, defaults, token, session)
    assert outcome(run, "-rollback") == (0, "transfer-leader", [])


ACCEPTED = record(35, encode_struct(Peering(id="1", name="far")))
DIALED = record(35, encode_struct(Peering(name="far", peer_server_addresses=["a:1"])))


@pytest.mark.parametrize("has_port", [False, True])
@pytest.mark.parametrize(
    ("item", "needs_port"),
    [(ACCEPTED, True), (DIALED, False), (instance("pod", "p", Kind="proxy"), True)],
    ids=["acceptor", "dialer", "agentless"],
)
def test_a_closed_grpc_port_stops_the_migration(agent, run, item, needs_port, has_port):
    cluster(agent, "go1 py1")
    members = [member("go1"), member("py1")]
    for server in members if has_port else members[:1]:
        server["Tags"]["grpc_tls_port"] = "8503"
    agent.answer("GET /v1/agent/members?segment=_all", members)
    same_data(agent, "go1 py1", item)
    safe, stop = (0, "transfer-leader", []), (3, "stop", ["grpc-tls-port"])
    assert outcome(run) == (stop if needs_port and not has_port else safe)
    assert outcome(run, "-ignore=grpc-tls-port") == safe


def test_a_rollback_names_the_records_that_consul_cannot_use(agent, run):
    cluster(agent, "py1")
    stored = archive_of(
        entry("proxy-defaults", "global", Config={"protocol": "http"}),
        entry("service-defaults", "web"),
        entry("service-router", "web"),
        entry("service-router", "api"),
        record(27, {"Name": "CI"}),
        record(27, {"Name": "ci"}),
    )
    agent.answer("GET /v1/snapshot?stale", stored)
    assert outcome(run, "-rollback") == (3, "stop", ["unusable-records"])
    _, router, method = status(run, "-rollback")[1]["NextStep"]["Message"].split("\n")
    assert router.startswith('  service-router "web": ')
    assert 'set its Protocol to "http"' in router
    assert method.startswith('  auth method "ci": ')
    assert outcome(run, "-rollback", "-ignore=unusable-records")[0] == 0


@pytest.mark.parametrize("names", ["py1", "go1 py1"])
def test_a_network_area_stops_a_rollback(agent, run, names):
    cluster(agent, names)
    same_data(agent, names, key(".pyconsul/areas/branch", ""))
    assert outcome(run, "-rollback") == (3, "stop", ["network-areas"])
    assert outcome(run, "-rollback", "-ignore=network-areas")[0] == 0
    code, report = status(run)
    assert (code, "areas with branch" in report["Rollback"]["Message"]) == (0, True)


@pytest.mark.parametrize(
    ("names", "tags", "flags", "finding"),
    [
        ("go1", {"build": "2.2.0:abc"}, [], "consul-version"),
        ("py1", {"segment": "a"}, ["-rollback"], "network-segments"),
        ("go1", {"raft_vsn": "2"}, [], ""),
        ("go1 py-new", {}, [], ""),
    ],
)
def test_only_named_findings_can_be_overridden(agent, run, names, tags, flags, finding):
    cluster(agent, names, **tags)
    code, _, findings = outcome(run, *flags)
    assert (code > 1, findings) == (True, [finding] if finding else [])
    assert (outcome(run, *flags, f"-ignore={finding}")[0] == 0) == bool(finding)


@pytest.mark.parametrize("seed", range(20))
def test_exactly_the_planted_differences_are_found_under_writes(seed):
    rng, keys, log = random.Random(seed), "abcdef", []
    size = rng.randint(2, 5)
    planted = {name: rng.randrange(size) for name in rng.sample("xyz", seed % 3)}

    def read(server):
        """Apply the whole log, which has grown since the last read."""
        written = rng.choices(keys, k=rng.randint(0, 3))
        log.extend((name, rng.random() < 0.7) for name in written)
        state = {name: (name, 0) for name in "xyz"}
        for index, (name, is_written) in enumerate(log, 1):
            state[name] = (str(index), index) if is_written else None
        for name, at in planted.items():
            if at == server:
                state[name] = None if seed % 2 else ("wrong", 0)
        stored = (key(name, *version) for name, version in state.items() if version)
        return hash_records(len(log), [state_of(*stored)])

    result = compare(*(lambda at=at: read(at) for at in range(size)))
    assert {item.name for item in result.differences} == {*planted}


def test_writes_during_the_comparison_are_not_differences():
    def server(*states):
        snapshots = (hash_records(index, [state_of(*rest)]) for index, *rest in states)
        return lambda: next(snapshots)

    counter = [key("counter", str(index), index) for index in range(5)]
    consul = server((1, counter[1], key("bad", "a")), (3, counter[3], key("bad", "a")))
    ours = server(
        (2, counter[2], key("bad", "b"), key("short-lived", "", 2)),
        (4, counter[4], key("bad", "b")),
    )
    result = compare(consul, ours)
    assert (result.equal, result.changing) == (0, 2)
    assert result.differences == [("key", "bad", [], ["Value"], [1])]


def test_a_snapshot_of_consul_equals_the_one_that_pyconsul_saves():
    store = StateStore()
    store.restore([snapshot_state()])
    result = compare(
        lambda: hash_records(1, [snapshot_state()]),
        lambda: hash_records(1, store.snapshot().chunks()),
    )
    assert (result.differences, result.equal > 50) == ([], True)


@pytest.mark.parametrize(
    ("archive", "text"),
    [
        (archive_of(), "Possible to Consul 1.7 or later."),
        (archive_of(record(30, {"State": {"Datacenter": "dc1"}})), "1.8 or later"),
        (archive_of(record(31, {"Key": "a", "Value": "b"})), "1.9 or later"),
        (archive_of(entry("mesh", "mesh")), "1.10 or later. Older versions cannot"),
        (archive_of(virtual_ip("web", 1)), "1.11 or later"),
        (archive_of(entry("service-defaults", "a", MaxInboundConnections=1)), "1.13"),
        (archive_of(instance("n", "web", Locality={"Region": "r"})), "1.16"),
        (archive_of(record(23, {"TemplatedPolicies": [{}]})), "field TemplatedPol"),
        (SNAPSHOT.read_bytes(), "Older versions cannot keep"),
        (
            write_archive(SnapshotMeta(index=1), pack({"VirtualIPs": {"Last": 1}})),
            "might not keep the virtual IPs",
        ),
    ],
    ids=range(10),
)
def test_the_data_limits_a_rollback(agent, run, archive, text):
    cluster(agent, "py1")
    agent.answer("GET /v1/snapshot?stale", archive)
    assert text in status(run)[1]["Rollback"]["Message"]


@pytest.mark.parametrize(
    ("names", "entries", "code", "text"),
    [
        ("go1 py1", ["localhost"], 0, "on every agent: localhost"),
        ("py1", ["127.0.0.1"], 2, "might not rejoin"),
        ("py1 go-client", ["127.0.0.1", "127.0.0.1:3"], 2, "might not rejoin"),
        ("py1", ["127.0.0.1", "127.0.0.1:2"], 0, "in retry_join: 127.0.0.1\n"),
        ("py1", ["127.0.0.1:2"], 0, "Checked the configuration."),
        ("", ["127.0.0.1"], 0, "were not checked"),
    ],
)
def test_join_addresses_are_compared(agent, run, tmp_path, names, entries, code, text):
    agent.answer("GET /v1/agent/members", [member(name) for name in names.split()])
    path = tmp_path / "a.json"
    path.write_text(json.dumps({"retry_join": entries, "node_name": "go-client"}))
    result = run("migrate", "check", f"-config-file={path}")
    assert (result[0], text in result[1]) == (code, True), result


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("services/a", 2),
        ("checks/a", 2),
        ("checks/state/a", 2),
        ("acl-tokens.json", 3),
        ("serf/local.keyring", 3),
    ],
)
def test_both_commands_name_an_unreadable_file(agent, run, tmp_path, name, code):
    (broken := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    broken.write_text("{")
    (tmp_path / "node-id").write_text(SECRET)
    config = tmp_path / "a.hcl"
    config.write_text(
        f'data_dir = "{tmp_path}" acl {{ enable_token_persistence = true }}'
    )
    result = run("migrate", "check", f"-config-file={config}")
    assert (result[0], str(broken) in result[1]) == (code, True)
    cluster(agent, "py1 go-client")
    running = {"DataDir": str(tmp_path), "RetryJoinLAN": ["127.0.0.1"]}
    running["ACLTokens"] = {"EnablePersistence": True}
    own = {"NodeName": "go-client", "NodeID": SECRET}
    agent.answer("GET /v1/agent/self", {"Config": own, "DebugConfig": running})
    report = status(run)[1]
    assert report["NextStep"]["Findings"] == ["unreadable-files"]
    assert "might not rejoin" in report["Restart"][0]
    assert str(broken) in report["Restart"][1]
    assert status(run, "-ignore=unreadable-files")[0] == 0


def test_a_migration_from_consul_2_proceeds_with_a_note(agent, run):
    cluster(agent, "go1", build="2.1.0:abc")
    code, report = status(run)
    assert (code, report["NextStep"]["Action"]) == (0, "add-server")
    assert "not run with any Consul 2.x" in report["Notes"][0]


def test_a_rollback_names_the_checks_that_consul_judges_otherwise(agent, run, tmp_path):
    (tmp_path / "node-id").write_text(SECRET)
    (tmp_path / "checks").mkdir()
    checks = {"a": {"expected_status": [401]}, "b": {"expected_body": "up"}, "c": {}}
    for name, fields in checks.items():
        stored = StoredCheck(check=HealthCheck(check_id=name), **fields)
        (tmp_path / "checks" / (name * 64)).write_bytes(_text(stored))
    cluster(agent, "go1 py-client")
    about = {"Config": {"NodeID": SECRET}, "DebugConfig": {"DataDir": str(tmp_path)}}
    agent.answer("GET /v1/agent/self", about)
    code, report = status(run, "-rollback")
    assert (code, report["Restart"][0].endswith("needs neither: a, b")) == (0, True)
    assert status(run)[1]["Restart"] == []


PORTS = [{"Name": "http", "Port": 80, "Default": True}]


@pytest.mark.parametrize(
    ("service", "check", "build", "code", "text"),
    [
        ({"Port": 80, "Ports": PORTS}, {}, "1.22.0", 3, "Consul would not start"),
        ({"Ports": PORTS}, {}, "1.22.0", 0, "Consul before 1.22 ignores Ports"),
        ({"Ports": PORTS}, {}, "1.21.5", 3, "Consul before 1.22 ignores Ports"),
        ({"Proxy": {"MutualTLSMode": "strict"}}, {}, "1.20.0", 0, "Consul drops a s"),
        ({}, {"AllowedTags": ["a"]}, "1.20.0", 0, "Consul drops a check"),
        ({}, {"AllowedWeights": [1]}, "1.20.0", 0, "Consul drops a check"),
        ({}, {"OSService": "sshd"}, "1.20.0", 0, "Consul drops an OSService check"),
    ],
)
def test_a_rollback_names_the_registrations_that_do_not_carry_over(
    agent, run, tmp_path, service, check, build, code, text
):
    (tmp_path / "node-id").write_text(SECRET)
    files = {
        "services": {"Service": {"ID": "web", "Service": "web"} | service},
        "checks": {"Check": {"CheckID": "web"}, "ChkType": {"TTL": 5} | check},
    }
    for kind, body in files.items():
        (tmp_path / kind).mkdir()
        (tmp_path / kind / sha256(b"web").hexdigest()).write_text(json.dumps(body))
    cluster(agent, "go1 py-client", build=f"{build}:abc")
    about = {"Config": {"NodeID": SECRET}, "DebugConfig": {"DataDir": str(tmp_path)}}
    agent.answer("GET /v1/agent/self", about)
    actual, report = status(run, "-rollback")
    line = report["Restart"][0]
    assert (actual, line.startswith(text), line.endswith(": web")) == (code, True, True)
    assert status(run)[1]["Restart"] == []


def test_a_hand_back_names_the_routes_with_a_weight_of_0():
    routes = [
        entry(
            "http-route",
            name,
            Rules=[{"Services": [{"Name": "web", "Weight": n} for n in (3, weight)]}],
        )
        for name, weight in (("parked", 0), ("shared", 1))
    ]
    store = StateStore()
    store.restore([state_of(*routes)])
    loss = next(state_losses(store, "dc1", (1, 22)))
    assert "-consul-version=1.22.6. For an older version, first remove" in loss
    assert loss.endswith(": parked")


def test_a_check_in_place_counts_newer_fields_and_repeats_no_note(agent, run, tmp_path):
    cluster(agent, "go1 go2")
    ports = [{"Name": "http", "Port": 80, "Default": True}]
    agent.answer("GET /v1/snapshot", archive_of(instance("n1", "web", Ports=ports)))
    agent.answer("GET /v1/agent/members", [member("go1"), member("go2")])
    agent.answer("GET /v1/catalog/datacenters", ["dc1"])
    running = {"RetryJoinLAN": ["127.0.0.1"]}
    agent.answer(
        "GET /v1/agent/self", {"Config": {"NodeName": "go2"}, "DebugConfig": running}
    )
    path = tmp_path / "a.hcl"
    path.write_text('server = true node_name = "go2" retry_join = ["127.0.0.1"]')
    for flags in (), ("-in-place", f"-config-file={path}"):
        out = run("migrate", "check", *flags)[1]
        assert "The data needs Consul 1.22 or later" in out
        assert out.count("servers that will leave") == 1
