"""``migrate check`` tries a real Vault, and ``migrate status`` waits for the CA."""

import contextlib
import json
import os
import signal
import ssl
import subprocess
from pathlib import Path

import pytest
from certificates import server_files
from real_consul import needs_consul
from real_vault import RealVault, needs_vault
from running_agent import RunningAgent
from swapped_servers import OLD, PYCONSUL, ROOT, SwappedCluster, until
from vault_ca import LOGINS, POLICY, add_login, kubernetes_api

pytestmark = [pytest.mark.interop, needs_vault]

SAFE = "Nothing that was checked would be lost.\n"
INCOMPLETE = "The check is incomplete. Review the findings before you migrate.\n"
SIGN = "mesh-root/root/sign-intermediate"
NO_SIGNING = POLICY + f'path "{SIGN}" {{ capabilities = ["read"] }}'


@pytest.fixture
def vault(tmp_path):
    running = RealVault(tmp_path)
    yield running
    running.stop()


def cluster_with(folder, vault, **config):
    config |= {"address": vault.url, "root_pki_path": "mesh-root"}
    config["intermediate_pki_path"] = "mesh-leaves"
    connect = {"enabled": True, "ca_provider": "vault", "ca_config": config}
    return SwappedCluster(folder, {"connect": connect, "retry_join": []})


def new_token(vault, **fields):
    vault.ask("PUT", "sys/policies/acl/mesh", policy=POLICY)
    made = vault.ask("POST", "auth/token/create", policies=["mesh"], **fields)
    return made["auth"]["client_token"]


def migrate(server, *words, **variables):
    variables |= {"CONSUL_HTTP_ADDR": f"{server.address}:{server.ports['http']}"}
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("VAULT_")}
    result = subprocess.run(
        [*RunningAgent.PROGRAM, "migrate", *words],
        env=inherited | variables | {"CONSUL_HTTP_TOKEN": ROOT},
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert not result.stderr
    return result.returncode, result.stdout


def check(server, **variables):
    directory = f"-config-dir={server.directory}"
    return migrate(server, "check", "-in-place", directory, **variables)


def requests_in(log):
    rows = map(json.loads, log.read_text().splitlines())
    return [row["request"] for row in rows if row["type"] == "request"]


@pytest.mark.parametrize("kind", LOGINS)
def test_the_check_logs_in_once_and_changes_nothing(tmp_path, vault, kind):
    with contextlib.ExitStack() as stack:
        api = stack.enter_context(kubernetes_api())
        login = add_login(vault, kind, tmp_path, kubernetes=api)
        cluster = stack.enter_context(cluster_with(tmp_path, vault, auth_method=login))
        cluster.start(PYCONSUL)
        [server], log = cluster.servers, tmp_path / "audit.log"
        options = {"file_path": str(log)}
        vault.ask("PUT", "sys/audit/file", type="file", options=options)
        status, out = check(server)
        assert (status, out.endswith(SAFE)) == (0, True), out
        for text in (f"may sign at {SIGN}", "caller's environment", "key in Raft"):
            assert text in out
        # The leader can renew its own token at any time.
        writes = [
            one["path"]
            for one in requests_in(log)
            if one["operation"] != "read" and "path" in one
        ]
        others = {"sys/audit/test", "sys/audit/file", "auth/token/renew-self"}
        own = [path for path in writes if path not in others]
        assert own == [f"auth/{kind}/login", "sys/capabilities-self"]

        file = Path([*login["params"].values()][-1])
        secret = file.read_text().strip()
        assert secret not in out
        file.unlink()
        status, out = check(server)
        assert (status, str(file) in out, out.endswith(INCOMPLETE)) == (2, True, True)
        file.write_text(secret)
        role = f"auth/{kind}/role/mesh"
        vault.ask("DELETE", role)
        status, out = check(server)
        assert (status, f"rejected auth/{kind}/login" in out) == (3, True), out
        assert secret not in out


def test_what_vault_denies_is_a_blocker_and_what_it_hides_a_warning(tmp_path, vault):
    token = new_token(vault)
    with cluster_with(tmp_path, vault, token=token) as cluster:
        cluster.start(PYCONSUL)
        [server] = cluster.servers

        def expect(status, text, summary=""):
            found, out = check(server)
            assert (found, text in out, out.endswith(summary)) == (status, True, True)
            assert token not in out

        expect(0, "may sign", SAFE)
        status, out = migrate(server, "check")
        assert (status, "not contacted" in out) == (0, True)
        vault.ask("PUT", "sys/policies/acl/mesh", policy=NO_SIGNING)
        expect(3, f"lacks the capability update on {SIGN}")
        hidden = POLICY + 'path "sys/capabilities-self" { capabilities = ["deny"] }'
        vault.ask("PUT", "sys/policies/acl/mesh", policy=hidden)
        expect(2, "rejected sys/capabilities-self", INCOMPLETE)
        vault.ask("POST", "mesh-root/root/rotate/internal", common_name="next")
        issuers = vault.ask("LIST", "mesh-root/issuers")["data"]["key_info"].items()
        [new] = [name for name, info in issuers if not info["is_default"]]
        vault.ask("POST", "mesh-root/config/issuers", default=new)
        expect(2, "the mesh's root will change")
        vault.ask("DELETE", "sys/mounts/mesh-root")
        expect(3, "Vault has no CA at RootPKIPath mesh-root")
        assert "mesh-root/" not in vault.ask("GET", "sys/mounts")
        vault.ask("POST", "auth/token/revoke", token=token)
        expect(3, "Correct the Token")
        vault.stop()
        expect(2, "request to Vault failed", INCOMPLETE)


def test_the_check_uses_and_names_the_callers_variables(tmp_path, monkeypatch):
    [files] = server_files(tmp_path, "dc1")
    listener = {"tls_cert_file": files.cert_file, "tls_key_file": files.key_file}
    trust = ssl.create_default_context(cafile=files.ca_file)
    vault = RealVault(tmp_path, on_disk=True, listener=listener, tls=trust)
    monkeypatch.setenv("VAULT_CACERT", files.ca_file)
    try:
        with cluster_with(tmp_path, vault, token=new_token(vault)) as cluster:
            cluster.start(PYCONSUL)
            [server] = cluster.servers
            status, out = check(server, VAULT_CACERT=files.ca_file)
            assert (status, out.endswith(SAFE), "VAULT_" in out) == (0, True, False)
            status, out = check(server, VAULT_SKIP_VERIFY="1", VAULT_TOKEN="hunter2")
            assert (status, out.endswith(INCOMPLETE)) == (2, True)
            assert ": VAULT_SKIP_VERIFY, VAULT_TOKEN\n" in out
            assert "hunter2" not in out
            # With a CAFile, no variable of the server can explain a failure.
            own = tmp_path / "own.pem"
            own.write_text(Path(files.ca_file).read_text())
            stored = json.loads(server.succeed("GET", "connect/ca/configuration"))
            stored["Config"]["CAFile"] = str(own)
            server.succeed(
                "PUT", "connect/ca/configuration", json.dumps(stored).encode()
            )
            assert check(server)[0] == 0
            (tmp_path / "other").mkdir()
            own.write_text(
                Path(server_files(tmp_path / "other", "dc1")[0].ca_file).read_text()
            )
            status, out = check(server)
            assert (status, "Correct the CA's CAFile" in out) == (3, True)
    finally:
        vault.stop()


@needs_consul
def test_the_status_waits_while_the_new_leader_cannot_sign(tmp_path, vault):
    token = new_token(vault, period="1h")
    # Consul 1.7 lists the mounts.
    listing = 'path "sys/mounts" { capabilities = ["read"] }'
    vault.ask("PUT", "sys/policies/acl/mesh", policy=POLICY + listing)
    with cluster_with(tmp_path, vault, token=token) as cluster:
        cluster.start(OLD)
        [server] = cluster.servers
        server.stop(signal.SIGINT)
        # The settings now come from Consul's data_dir, and not from the files.
        del server.settings["connect"]
        server.write_config(PYCONSUL)
        assert "may sign" in check(server)[1]
        vault.ask("PUT", "sys/policies/acl/mesh", policy=NO_SIGNING)
        assert check(server)[0] == 3

        cluster.start(PYCONSUL)
        until(lambda: "are stable" not in migrate(server, "status")[1], "the server")
        status, out = migrate(server, "status")
        assert (status, "cannot issue mesh certificates" in out) == (2, True), out
        assert migrate(server, "status", "-ignore=leader-cannot-sign")[0] == 0
        assert migrate(server, "status", "-rollback")[0] == 0
        vault.ask("PUT", "sys/policies/acl/mesh", policy=POLICY)
        server.succeed("GET", "agent/connect/ca/leaf/web")
        assert migrate(server, "status")[0] == 0
