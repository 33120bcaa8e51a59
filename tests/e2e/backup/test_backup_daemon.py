"""The snapshot agent as a daemon, and the recovery of a secured cluster."""

import json
import re
import socket
import time
import urllib.request
from pathlib import Path

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from polling import eventually
from running_agent import free_port

from pyconsul.testing import run_agent, run_cluster

PAGE = Path(__file__).parents[3] / "docs/how-to/operate/automated-backups.md"
HEALTH = "/v1/health/service/consul-snapshot"
SAVING = "Consul Snapshot Agent Saving Snapshots"


def documented_token(agent):
    rules = re.search(r"```hcl\n(.*?)```", PAGE.read_text(), re.S)[1]
    agent.request("PUT", "/v1/acl/policy", {"Name": "backup", "Rules": rules})
    return agent.request("PUT", "/v1/acl/token", {"Policies": [{"Name": "backup"}]})


def wait_for_saving(agent, status):
    """Return the only leader's service and check, once the check has ``status``."""

    def leaders():
        return [
            (one["Service"], check)
            for one in agent.request("GET", HEALTH)
            for check in one["Checks"]
            if check["Name"] == SAVING and check["Output"]
        ]

    return eventually(leaders, lambda got: [c["Status"] for _, c in got] == [status])[0]


def logs(process, text):
    eventually(process.log.read_text, lambda log: text in log)


def test_a_standby_takes_over_from_a_failing_leader(daemon, tmp_path):
    with run_cluster(1, 1, token="root") as cluster:
        agent, port = cluster.clients[0], free_port()
        (tmp_path / "token").write_text(documented_token(agent)["SecretID"])
        flags = f"-http-addr={agent.address}", "-token-file=token", "-max-failures=2"
        for name in "ab":
            (tmp_path / name).mkdir()
        first = daemon(*flags, "-local-path=a", "-interval=1s", "-retain=1")
        wait_for_saving(agent, "passing")
        second = daemon(*flags, "-local-path=b", f"-status-addr=127.0.0.1:{port}")
        logs(second, "Waiting to obtain leadership...")
        agent.wait_for(HEALTH, lambda found: len(found) == 2, 60)
        assert list((tmp_path / "b").iterdir()) == []

        (tmp_path / "a").rename(tmp_path / "unmounted")
        _, check = wait_for_saving(agent, "critical")
        assert re.search("local_storage .* path .*: no such file", check["Output"])
        logs(first, "Giving up leadership after 2 failed backups")
        logs(second, "Saved snapshot ")
        first.terminate()
        assert first.wait(60) == 0
        service, check = wait_for_saving(agent, "passing")
        (archive,) = (tmp_path / "b").iterdir()
        assert archive.name in check["Output"]
        assert service["Tags"] == ["snapshot-agent"]
        assert service["Meta"]["backup_interval_seconds"] == "3600"
        assert service["Meta"]["last_backup"] in check["Output"]
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            metrics = response.read().decode()
        assert "pyconsul_snapshot_leader 1\n" in metrics
        assert re.search(r'_backups_total\{destination=".*/b",.*\} 1\n', metrics)

        second.terminate()
        assert second.wait(60) == 0
        agent.wait_for(HEALTH, lambda found: found == [], 60)
        assert agent.request("GET", "/v1/session/list") == []


def test_failing_operations_are_in_the_metrics_until_they_recover(daemon, tmp_path):
    with run_agent() as agent:
        address = f"127.0.0.1:{free_port()}"
        flags = f"-http-addr={agent.address}", f"-status-addr={address}"
        process = daemon(*flags, "-local-path=a", "-interval=1s", "-max-failures=1000")

        def metrics():
            with urllib.request.urlopen(f"http://{address}/metrics") as response:
                return response.read().decode()

        logs(process, "backup keeps failing: destination=")
        assert "pyconsul_snapshot_operations_failing 1\n" in metrics()
        (tmp_path / "a").mkdir()
        eventually(metrics, lambda text: 'failures{operation="backup"} 0\n' in text)


def test_a_hung_destination_does_not_delay_the_others(daemon, config, tmp_path):
    with run_agent() as agent, socket.create_server(("127.0.0.1", 0)) as silent:
        aws = {"s3_bucket": "b", "s3_region": "auto", "access_key_id": "id"}
        aws["secret_access_key"] = "secret"
        aws["s3_endpoint"] = f"http://127.0.0.1:{silent.getsockname()[1]}"
        listed = {"local_storage": [{"path": "."}], "aws_storage": [aws]}
        flag = config(backup_destinations=listed)
        process = daemon(flag, f"-http-addr={agent.address}", "-interval=1s")
        eventually(lambda: len([*tmp_path.glob("*.snap")]) >= 3)
        assert "has not finished" not in process.log.read_text()


def test_login_is_repeated_when_its_token_is_deleted(daemon, config, tmp_path):
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    issued = int(time.time())
    claims = {"sub": "backup", "iat": issued, "exp": issued + 3600}
    (tmp_path / "jwt").write_text(jwt.encode(claims, key, "ES256"))
    settings = {
        "JWTValidationPubKeys": [public.decode()],
        "JWTSupportedAlgs": ["ES256"],
    }
    with run_agent(token="root") as agent:
        documented_token(agent)
        role = {"Name": "backup", "Policies": [{"Name": "backup"}]}
        agent.request("PUT", "/v1/acl/role", role)
        method = {"Name": "ci", "Type": "jwt", "Config": settings}
        agent.request("PUT", "/v1/acl/auth-method", method)
        rule = {"AuthMethod": "ci", "BindType": "role", "BindName": "backup"}
        agent.request("PUT", "/v1/acl/binding-rule", rule)
        login = {"auth_method": "ci", "bearer_token_file": "jwt"}
        flag = config(http_addr=agent.address, login=login)
        process = daemon(flag, "-interval=1s", "-login-meta=pod=one")
        wait_for_saving(agent, "passing")

        tokens = "/v1/acl/tokens?authmethod=ci"
        (token,) = agent.request("GET", tokens)
        assert '"pod":"one"' in token["Description"]
        agent.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        agent.wait_for(tokens, seconds=60)
        before = len(list(tmp_path.glob("*.snap")))
        eventually(lambda: len(list(tmp_path.glob("*.snap"))) > before)
        process.terminate()
        assert process.wait(60) == 0
        assert agent.request("GET", tokens) == []


def test_missing_permissions_and_other_datacenters_are_reported(cli, daemon):
    with run_agent(token="root") as agent:
        command = "snapshot", "agent", f"-http-addr={agent.address}"
        assert "snapshot.service" in cli(*command, status=1)
        assert 'acl = "write"' in cli(*command, "-interval=0", status=1)
        output = cli(*command, "-token=root", "-datacenter=dc2", status=1)
        assert "a backup of dc2 requires -interval=0" in output

        token = documented_token(agent)["SecretID"]
        daemon(command[-1], f"-token={token}", "-lock-key=other", "-local-path=gone")
        for text in ("snapshot.lock_key", "cannot list path"):
            checks = "/v1/agent/checks"
            agent.wait_for(checks, lambda got, text=text: text in json.dumps(got), 60)


def test_the_daemon_waits_for_a_restarted_server_to_load_its_token(daemon):
    with run_cluster(3, token="root") as cluster:
        first, *others = cluster.servers
        token = documented_token(first)["SecretID"]
        for server in cluster.servers:
            server.kill()
        first.start()
        process = daemon(f"-http-addr={first.address}", f"-token={token}")
        logs(process, "Cannot start yet")
        for server in others:
            server.start()
        logs(process, "Snapshot agent running")


def test_the_documented_recovery_into_an_empty_cluster(
    cli, config, gcs, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("backup.key").write_text(cli("keygen"))
    snapshot = {"encryption_key_file": "backup.key"}
    flag = config(snapshot=snapshot, google_storage=gcs.settings | {"prefix": "dc1"})
    with run_cluster(1, 1, token="old-root") as old:
        agent = old.clients[0]
        token = documented_token(agent)["SecretID"]
        once = "snapshot", "agent", flag, "-interval=0", f"-token={token}"
        for value in (b"last week", b"last night"):
            agent.request("PUT", "/v1/kv/app/version", value)
            cli(*once, f"-http-addr={agent.address}")

    with run_cluster(1, 1, token="new-root") as new:
        agent = new.clients[0]
        monkeypatch.setenv("CONSUL_HTTP_ADDR", agent.address)
        management = {"Policies": [{"Name": "global-management"}]}
        temporary = agent.request("PUT", "/v1/acl/token", management)["SecretID"]
        for one in new.agents:
            one.request("PUT", "/v1/agent/token/agent", {"Token": temporary})
        monkeypatch.setenv("CONSUL_HTTP_TOKEN", temporary)
        source = flag, "-latest", "gs://backups/dc1"
        assert " ACLToken " in cli("snapshot", "inspect", *source)
        assert "Restored snapshot" in cli("snapshot", "restore", *source)

        monkeypatch.setenv("CONSUL_HTTP_TOKEN", "old-root")
        assert cli("kv", "get", "app/version") == "last night\n"
        for one in new.agents:
            address = f"-http-addr={one.address}"
            cli("acl", "set-agent-token", address, "agent", "old-root")
        server = f"-http-addr={new.leader.address}"
        output = cli("kv", "get", server, f"-token={temporary}", "a", status=1)
        assert "403" in output
        service = {"Name": "after-restore"}
        agent.request("PUT", "/v1/agent/service/register", service, token="old-root")
        eventually(lambda: "after-restore" in cli("catalog", "services"))
        # The snapshot agent's own token has been restored too.
        cli(*once)
    assert len(gcs.objects) == 3


def test_latest_follows_a_recovery_from_an_older_archive(cli, tmp_path):
    def back_up(agent):
        flags = "-interval=0", "-retain=2", f"-http-addr={agent.address}"
        output = cli("snapshot", "agent", *flags)
        name, index = re.search(r"verified (\S+) at index (\d+)", output).groups()
        return name, int(index)

    with run_agent() as lost:
        lost.request("PUT", "/v1/kv/db", b"good")
        older, _ = back_up(lost)
        for number in range(100):
            lost.request("PUT", "/v1/kv/db", b"bad %d" % number)
        newer, lost_index = back_up(lost)
    with run_agent() as new:
        empty = {back_up(new)[0], back_up(new)[0]}
        restore = "snapshot", "restore", f"-http-addr={new.address}"
        assert f"than {newer}" in cli(*restore, "-latest", ".", status=1)
        cli(*restore, older)
        first, index = back_up(new)
        assert index < lost_index
        assert first in cli("snapshot", "inspect", "-latest", ".")
        second, _ = back_up(new)
        assert second in cli(*restore, "-latest", ".")
        assert cli("kv", "get", restore[2], "db") == "good\n"
    stored = {path.name for path in tmp_path.glob("*.snap")}
    assert stored == {newer, first, second, *empty}
