"""Each finding of ``pyconsul doctor``, provoked on real agents."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time

import manual_policies
import pytest
from cluster import Cluster, Namespaces
from foreign import needs, running
from polling import eventually

from pyconsul.agent.self_test import MAX_AGE_S
from pyconsul.doctor.checks import CHECKS

PLAIN = {name: value for name, value in os.environ.items() if "CONSUL" not in name}


def pyconsul(*words, **options):
    return subprocess.run(
        [sys.executable, "-m", "pyconsul.cli.main", *words],
        env=PLAIN,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        **options,
    )


def doctor(address, *flags):
    """Return the JSON output, after comparing the exit status with it."""
    done = pyconsul("doctor", f"-http-addr={address}", "-format=json", *flags)
    assert done.stdout, done.stderr
    output = json.loads(done.stdout)
    assert ["ok", "warning", "critical", "unknown"][done.returncode] == output["Status"]
    return output


def finding(output, check, text):
    """Return the severity and the nodes of the finding that contains ``text``."""
    for one in output["Checks"][check]["Findings"]:
        if text in one["Message"]:
            assert one["Fix"] or one["Severity"] in ("ok", "unknown")
            return one["Severity"], one["Nodes"]
    return None


def only(*checks):
    return "-skip=" + ",".join(CHECKS.keys() - set(checks))


class Secured:
    """A server and a client agent from ``secure-init``."""

    def __init__(self, folder):
        self.cluster = Cluster(folder, 1, 1)
        server, self.client = self.cluster.nodes
        assert pyconsul("secure-init", server.address, cwd=folder).returncode == 0
        server.flags = [f"-config-dir={folder}/dc1/server-{server.address}"]
        self.client.flags = [f"-config-dir={folder}/dc1/client"]
        for node in self.cluster.nodes:
            node.flags += [
                "-https-port=-1",
                "-grpc-port=-1",
                "-grpc-tls-port=-1",
                "-ui",
            ]
        script = (
            f". {folder}/dc1/keep/env.sh; cat ${{CONSUL_HTTP_TOKEN_FILE:-/dev/null}}"
        )
        self.root = subprocess.check_output(
            ["sh", "-c", script + '; echo "$CONSUL_HTTP_TOKEN"'], env=PLAIN, text=True
        ).strip()

    def put(self, path, body):
        return self.client.put(f"/v1/{path}?token={self.root}", body)

    def token(self, rules):
        policy = self.put("acl/policy", {"Name": f"p{time.time_ns()}", "Rules": rules})
        return self.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]

    def doctor(self, token, *flags):
        return doctor(f"unix://{self.client.socket}", f"-token={token}", *flags)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    found = Secured(tmp_path_factory.mktemp("secured"))
    with contextlib.closing(found.cluster):
        for node in found.cluster.nodes:
            node.start()
        found.client.eventually(
            f"/v1/catalog/nodes?token={found.root}", lambda nodes: len(nodes) == 2
        )
        policies = {"Policies": [{"Name": "builtin/global-read-only"}]}
        found.reader = found.put("acl/token", policies)["SecretID"]
        yield found


def test_a_secured_cluster_passes_with_a_read_only_token(secured):
    # The disk and the CPU of a test machine can be short.
    output = secured.doctor(
        secured.reader, "-skip=quorum,backup", "-skip=limits,suspicion"
    )
    assert output["Status"] == "ok", output
    assert len(output["Checks"]) == len(CHECKS) - 4


@pytest.mark.parametrize(
    ("kind", "status"), [("default", "critical"), ("replication", "ok")]
)
def test_only_a_token_that_the_agent_uses_must_be_valid(secured, kind, status):
    server = secured.cluster.nodes[0]
    path = f"/v1/agent/token/{kind}?token={secured.root}"
    server.put(path, {"Token": "5ec2e700-1111-4222-8333-444444444444"})
    time.sleep(MAX_AGE_S)
    output = secured.doctor(secured.reader, only("agent-tokens"))
    server.put(path, {"Token": ""})
    time.sleep(MAX_AGE_S)
    assert output["Status"] == status, output


def test_the_policy_of_the_manual_is_enough(secured):
    token = secured.token(manual_policies.policy("docs/how-to/operate/doctor.md"))
    checks = secured.doctor(token)["Checks"]
    findings = [one for check in checks.values() for one in check["Findings"]]
    assert checks.keys() == CHECKS.keys()
    assert [one for one in findings if one["Severity"] == "unknown"] == []


@pytest.mark.parametrize(
    ("omitted", "hidden"), [("session_prefix", "session"), ("key_prefix", "key")]
)
def test_hidden_rollouts_are_unknown_and_keep_the_exit_status(secured, omitted, hidden):
    rules = manual_policies.policy("docs/how-to/operate/doctor.md")
    lines = [line for line in rules.splitlines() if not line.startswith(omitted)]
    narrow, whole = secured.token("\n".join(lines)), secured.token(rules)
    session = secured.put("session/create", {})["ID"]
    secured.put("kv/rollouts/web/note", "hidden")
    secured.put("kv/other", "hidden from both")
    outputs = [secured.doctor(token, only("rollouts")) for token in (narrow, whole)]
    secured.put(f"session/destroy/{session}", {})
    assert [output["Status"] for output in outputs] == ["ok", "ok"]
    unknown, ok = (output["Checks"]["rollouts"] for output in outputs)
    assert (unknown["Status"], ok["Status"]) == ("unknown", "ok")
    assert unknown["Findings"][0]["Fix"].startswith(f"Grant {hidden}:read")


def test_expiry_and_a_single_server(secured):
    token = secured.put("acl/token", {"Description": "ci", "ExpirationTTL": "5h30m"})
    time.sleep(1)
    output = secured.doctor(secured.reader, "-expiry-warning=5h29m59s")
    text = f'{token["AccessorID"]} ("ci") expires in 5 hours'
    assert finding(output, "tokens", text) == ("warning", [])
    assert token["SecretID"] not in str(output)
    output = secured.doctor(secured.reader, "-expiry-warning=9000h")
    assert output["Checks"]["tokens"]["Status"] == "ok"
    assert finding(output, "certificates", "expires in 364 days") == ("warning", ["s1"])
    assert finding(output, "quorum", "healthy voters: 1 of 1") == ("warning", [])
    assert finding(output, "backup", "No snapshot agent") == ("warning", [])
    output = secured.doctor(secured.reader, "-expiry-warning=100000h")
    assert finding(output, "certificates", "364 days") == ("critical", ["s1"])
    assert finding(output, "certificates", "mesh CA root") == ("warning", [])
    path = f"/v1/acl/token/{token['AccessorID']}?token={secured.root}"
    assert secured.client.request("DELETE", path)[0] == 200


def test_the_overview_shows_the_findings_that_the_readers_token_can_see(secured):
    def overview(token):
        return f"/ui/dc1/overview?token={token}"

    token = secured.put("acl/token", {"Description": "<cd>", "ExpirationTTL": "720h1s"})
    time.sleep(1)  # The token now expires within 30 days.
    catalog = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    client = secured.client
    client.eventually(overview(secured.reader), lambda page: "&lt;cd&gt;" in page)
    operator = secured.token(catalog + ' operator = "read"')
    page = client.eventually(overview(operator), lambda page: "needs acl:read" in page)
    assert token["AccessorID"] not in page
    assert "Cluster checks" not in client.get(overview(secured.token(catalog)))
    path = f"/v1/acl/token/{token['AccessorID']}?token={secured.root}"
    assert client.request("DELETE", path)[0] == 200


def test_missing_permissions_are_reported(secured):
    output = secured.doctor("")
    assert output["Checks"].pop("replication")["Status"] == "ok"  # It needs no token.
    assert finding(output, "overrides", "service:read can list") == ("ok", [])
    del output["Checks"]["overrides"]
    assert output["Checks"].pop("leases")["Status"] == "ok"  # It only has notes.
    assert {one["Status"] for one in output["Checks"].values()} == {"unknown"}
    assert finding(output, "quorum", "needs operator:read")
    assert finding(output, "tokens", "needs acl:read")
    rules = 'operator = "read"\nagent "c1" { policy = "read" }\n'
    narrow = secured.token(rules + 'node_prefix "" { policy = "read" }')
    output = secured.doctor(narrow)
    assert finding(output, "members", "sent no report") == ("unknown", ["s1"])
    assert finding(output, "anti-entropy", "Not checked") == ("unknown", ["c1"])
    assert finding(output, "backup", "service:read") == ("unknown", [])


@pytest.mark.skipif(not Namespaces.possible(), reason="needs network namespaces")
def test_lenient_security_settings(tmp_path):
    address = f"unix://{tmp_path}/s1/http.sock"
    settings = {
        "acl": {"enabled": True, "default_policy": "allow"},
        "encrypt": "A" * 43 + "=",
        "encrypt_verify_incoming": False,
        "addresses": {"http": f"{address} 10.77.0.1"},
    }
    cluster = Cluster(tmp_path, 1, 1, network=Namespaces(), settings=settings)
    (client,) = cluster.clients
    (tmp_path / "c1.hcl").write_text(f'addresses {{ http = "unix://{client.socket}" }}')
    client.flags = [f"-config-file={tmp_path}/c1.hcl"]
    with contextlib.closing(cluster):
        cluster.start()
        output = doctor(address)
        text = pyconsul(
            "doctor", f"-http-addr={address}", only("acls", "versions")
        ).stdout
    assert finding(output, "gossip-encryption", "not enforced") == ("warning", ["s1"])
    # The client withholds its report, because anyone could have sent the query.
    assert finding(output, "members", "sent no report") == ("unknown", ["c1"])
    assert finding(output, "tls", "plain HTTP") == ("warning", ["s1"])
    assert text.startswith(
        "WARNING: 1 warning, 1 ok\n[ok] versions\n[warning] acls\n"
        "    ACLs allow requests without a token: s1.\n    Fix: "
    )


def test_its_own_errors_have_the_status_unknown(tmp_path):
    address = f"unix://{tmp_path}/none"
    assert finding(doctor(address), "agent", "Cannot query") == ("unknown", [])
    for flag, error in (("-skip=x", 'unknown check "x"'), ("-y", "not defined: -y")):
        done = pyconsul("doctor", f"-http-addr={address}", flag)
        assert (done.returncode, error in done.stderr) == (3, True)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    settings = {
        "limits": {"http_max_conns_per_client": 40},
        "gossip_lan": {"probe_interval": "300ms", "probe_timeout": "150ms"},
        "autopilot": {"cleanup_dead_servers": False, "server_stabilization_time": "0s"},
    }
    cluster = Cluster(
        tmp_path_factory.mktemp("plain"), 3, 1, settings=settings, tcp=True
    )
    with contextlib.closing(cluster):
        yield cluster.start()


def until_found(cluster, check, text, act=lambda: None):
    def run():
        act()
        return doctor(f"{cluster.clients[0].address}:8500", only(check))

    return finding(
        eventually(run, lambda output: finding(output, check, text)), check, text
    )


def test_security_that_is_off(plain):
    everyone = ("warning", ["c1", "s1", "s2", "s3"])
    output = doctor(f"{plain.clients[0].address}:8500")
    assert finding(output, "acls", "disabled") == everyone
    assert finding(output, "gossip-encryption", "not encrypted") == everyone
    assert finding(output, "tls", "without TLS") == everyone
    assert finding(output, "tls", "not verified") == everyone
    assert finding(output, "tls", "without a certificate")[1] == ["s1", "s2", "s3"]
    for check in ("tokens", "versions", "certificates", "anti-entropy"):
        assert output["Checks"][check]["Status"] == "ok"


def test_catalog_entries_that_another_agent_will_remove(plain):
    server = plain.servers[1]
    server.put("/v1/agent/service/register", {"Name": "kept", "Check": {"TTL": "1h"}})

    def register():
        for node in ("s2", "external"):
            entry = {"Service": {"Service": "db"}, "Check": {"Name": "disk"}}
            where = {"Node": node, "Address": server.address, "SkipNodeUpdate": True}
            server.put("/v1/catalog/register", entry | where)

    found = until_found(plain, "anti-entropy", "it: check disk, service db.", register)
    assert found == ("warning", ["s2"])


def test_old_failing_and_recent_backups(plain, tmp_path):
    client = plain.clients[0]

    def register(age_s, status):
        taken = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - age_s))
        meta = {"backup_interval_seconds": "3600", "last_backup": taken}
        check = {"TTL": "1h", "Status": status}
        service = {"Name": "backups", "Meta": meta, "Check": check}
        client.put("/v1/agent/service/register", service)

    register(3.5 * 3600, "critical")
    assert until_found(plain, "backup", "is 3 hours old") == ("warning", [])
    assert until_found(plain, "backup", "is failing") == ("warning", ["c1"])
    huge = {"backup_interval_seconds": "9" * 400, "last_backup": "2020-01-01T00:00:00Z"}
    client.put("/v1/agent/service/register", {"Name": "backups", "Meta": huge})
    assert until_found(plain, "backup", "invalid backup metadata") == ("unknown", [])
    client.put("/v1/agent/service/deregister/backups")
    address = f"{client.address}:8500"
    words = f"-m pyconsul.cli.main snapshot agent -http-addr={address} -local-path=."
    with running(tmp_path / "backup.log", sys.executable, *words.split()):
        eventually(lambda: doctor(address, only("backup"))["Status"], "ok".__eq__)
        output = doctor(address, only("backup"), "-max-backup-age=1ms")
    assert finding(output, "backup", " second") == ("warning", [])


def test_a_limit_that_is_nearly_reached(plain):
    with contextlib.ExitStack() as stack:
        for _ in range(34):
            connection = plain.servers[2].connection()
            stack.enter_context(contextlib.closing(connection)).connect()
        text = "of the limit http_conns_per_client"
        assert until_found(plain, "limits", text) == ("warning", ["s3"])


@needs("consul")
def test_version_skew_with_a_consul_agent(plain, tmp_path):
    address, _ = plain.network.add(200)
    words = f"consul agent -node=old -bind={address} -client={address} -data-dir=data"
    join = f"-retry-join={plain.servers[0].address}"
    offline = "-hcl=disable_update_check = true"
    with running(tmp_path / "consul.log", *words.split(), join, offline):
        assert until_found(plain, "versions", " on old; pyconsul ")[0] == "warning"
        assert until_found(plain, "members", "sent no report") == ("unknown", ["old"])


def test_members_that_suspect_each_other(plain):
    client = plain.clients[0]
    server = next(one for one in plain.servers if one is not plain.leader())
    for paused, observer in ((client, server), (server, client)):
        # A member is probed only until it has failed, so an attempt can miss it.
        def pause(paused=paused, observer=observer):
            def has_status(status):
                observer.eventually(
                    "/v1/agent/members",
                    lambda found: (
                        (paused.name, status)
                        in [(one["Name"], one["Status"]) for one in found]
                    ),
                )

            paused.signal(signal.SIGSTOP)
            try:
                has_status(4)
            finally:
                paused.signal(signal.SIGCONT)
            has_status(1)
            return observer.get("/v1/operator/diagnostics")[observer.name]["Suspected"]

        eventually(pause, lambda suspected, name=paused.name: name in suspected)
    assert until_found(plain, "suspicion", f"c1 and {server.name}")[0] == "warning"


def test_failed_servers(plain):
    """This test stops two servers, so it must be the last one to use the cluster."""
    leader = plain.leader()
    first, second = (one for one in plain.servers if one is not leader)
    first.kill()
    assert until_found(plain, "quorum", "healthy voters: 2 of 3") == ("critical", [])
    assert until_found(plain, "quorum", "unhealthy") == ("warning", [first.name])
    plain.clients[0].eventually(
        "/v1/agent/members",
        lambda found: (first.name, 4) in [(m["Name"], m["Status"]) for m in found],
    )
    assert first.name in until_found(plain, "members", "have failed")[1]
    second.kill()
    assert until_found(plain, "quorum", "no leader") == ("critical", [])
    output = doctor(f"{plain.clients[0].address}:8500")
    assert finding(output, "backup", "no leader") == ("unknown", [])
    assert finding(output, "acls", "disabled")
