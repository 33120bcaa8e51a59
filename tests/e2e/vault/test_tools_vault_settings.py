"""Every Vault flag and key, in both tools, against a Vault that requires mutual TLS."""

from __future__ import annotations

import base64
import json
import os
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from certificates import server_files
from real_vault import RealVault, needs_vault
from template_process import environment

pytestmark = needs_vault

NAME = "server.dc1.consul"
TOOLS = {
    "pyconsul-template": ["-dry", "-template=t.ctmpl"],
    "envconsul": ["-secret=kv/app", "-format=json"],
}


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A directory with certificates and credentials, and the address of Vault."""
    folder = tmp_path_factory.mktemp("tls")
    server_files(folder, "dc1")
    for name, file in (
        ("ca.pem", "consul-agent-ca.pem"),
        ("cert.pem", "dc1-server-consul-0.pem"),
        ("key.pem", "dc1-server-consul-0-key.pem"),
    ):
        (folder / file).rename(folder / name)
    (folder / "cas").mkdir()
    (folder / "cas/ca.pem").write_text((folder / "ca.pem").read_text())
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    listener = {
        "tls_cert_file": str(folder / "cert.pem"),
        "tls_key_file": str(folder / "key.pem"),
        "tls_client_ca_file": str(folder / "ca.pem"),
        "tls_require_and_verify_client_cert": True,
    }
    vault = RealVault(folder, on_disk=True, listener=listener, tls=context)
    try:
        vault.ask("PUT", "sys/mounts/kv", type="kv")
        vault.ask("PUT", "kv/app", password="hunter2")
        policy = 'path "kv/*" { capabilities = ["read"] }'
        vault.ask("PUT", "sys/policies/acl/app", policy=policy)
        vault.ask("PUT", "sys/auth/roles", type="approle")
        role = "auth/roles/role/app"
        vault.ask("PUT", role, token_policies=["app"], role_id="app")
        secret_id = vault.ask("PUT", f"{role}/secret-id")["data"]["secret_id"]
        vault.ask("PUT", "sys/auth/tls", type="cert")
        trusted = (folder / "ca.pem").read_text()
        vault.ask("PUT", "auth/tls/certs/web", certificate=trusted, policies="app")
        (folder / "role").write_text("app\n")
        (folder / "secret").write_text(secret_id)
        (folder / ".vault-token").write_text(vault.token + "\n")
        (folder / "state-key").write_bytes(base64.b64encode(os.urandom(32)))
        (folder / "t.ctmpl").write_text('{{ (secret "kv/app").Data.password }}')
        yield folder, vault.url
    finally:
        vault.stop()


def run(tool, folder, *argv, **env):
    return subprocess.run(
        [Path(sys.executable).with_name(tool), "-once", *TOOLS[tool], *argv],
        cwd=folder,
        env=environment(folder, env),
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )


@pytest.mark.parametrize("tool", TOOLS)
def test_every_flag(home, tool):
    folder, url = home
    flags = """-vault-token=unused
-vault-agent-token-file=
-vault-renew-token=false
-vault-unwrap-token=false
-vault-namespace=
-vault-default-lease-duration=1m
-vault-refresh-interval=10s
-vault-lease-renewal-threshold=0.8
-vault-client-user-agent=test
-vault-k8s-auth-role-name=unused
-vault-k8s-service-account-token-path=unused
-vault-k8s-service-mount-path=unused
-vault-approle-role-id=
-vault-approle-role-id-file=role
-vault-approle-secret-id-file=secret
-vault-approle-mount-path=roles
-vault-jwt-role=unused
-vault-jwt-token-file=unused
-vault-jwt-mount-path=unused
-vault-state-file=state
-vault-state-key-file=state-key
-vault-revoke-on-exit
-vault-replace-on-reload
-vault-ssl
-vault-ssl-verify
-vault-ssl-ca-cert=ca.pem
-vault-ssl-ca-path=unused
-vault-ssl-cert=cert.pem
-vault-ssl-key=key.pem
-vault-ssl-server-name=server.dc1.consul
-vault-retry
-vault-retry-attempts=1
-vault-retry-backoff=1s
-vault-retry-max-backoff=2s
-vault-transport-dial-keep-alive=1s
-vault-transport-dial-timeout=30s
-vault-transport-disable-keep-alives
-vault-transport-max-idle-conns-per-host=1
-vault-transport-max-conns-per-host=1
-vault-transport-tls-handshake-timeout=1s"""
    done = run(tool, folder, "-vault-addr", url, *flags.split(), VAULT_ADDR="unused")
    assert "hunter2" in done.stdout, done.stderr


@pytest.mark.parametrize("tool", TOOLS)
def test_every_key(home, tool):
    folder, url = home
    ca = json.dumps((folder / "ca.pem").read_text())
    (folder / "c.hcl").write_text(f"""vault {{
      address = "{url}/"  enabled = true  token = ""  vault_agent_token_file = ""
      renew_token = true  unwrap_token = false  namespace = ""  grace = "5m"
      default_lease_duration = "1m"  refresh_interval = "10s"
      lease_renewal_threshold = 0.8  client_user_agent = "test"
      k8s_auth_role_name = ""  k8s_service_account_token = ""
      k8s_service_account_token_path = ""  k8s_service_mount_path = ""
      approle {{
        role_id = "app"  role_id_file = ""  mount_path = "roles"
        secret_id = "{(folder / "secret").read_text()}"  secret_id_file = ""
        secret_id_response_wrapping_path = ""
      }}
      jwt {{ role = ""  token_file = ""  mount_path = "" }}
      state_file = ""  state_key_file = ""  revoke_on_exit = false
      replace_on_reload = false
      ssl {{
        enabled = true  verify = true  ca_cert = ""  ca_path = ""
        ca_cert_bytes = {ca}
        cert = "cert.pem"  key = "key.pem"  server_name = "{NAME}"
      }}
      retry {{ enabled = true  attempts = 1  backoff = "1s"  max_backoff = "2s" }}
      transport {{
        dial_keep_alive = "1s"  dial_timeout = "30s"  disable_keep_alives = false
        idle_conn_timeout = "1s"  max_idle_conns = 1  max_idle_conns_per_host = 1
        max_conns_per_host = 3  tls_handshake_timeout = "1s"
      }}
    }}""")
    done = run(tool, folder, "-config=c.hcl", VAULT_ADDR="unused", VAULT_TOKEN="unused")
    assert "hunter2" in done.stdout, done.stderr


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, ""),
        ({"VAULT_CAPATH": "", "VAULT_SKIP_VERIFY": "1"}, ""),
        ({"VAULT_CAPATH": ""}, "check vault.ssl.ca_cert"),
        ({"VAULT_TLS_SERVER_NAME": "other"}, "vault.ssl.server_name"),
        ({"VAULT_CACERT": "none"}, "VAULT_CACERT: none: no such file"),
        ({"VAULT_CLIENT_KEY": "role"}, "vault.ssl.key: cert.pem, role: not valid PEM"),
        ({"VAULT_TOKEN": "a\nb"}, "VAULT_TOKEN: the token contains invalid characters"),
    ],
)
def test_variables(home, changes, words):
    folder, url = home
    variables = {"BAO_ADDR": url, "VAULT_CAPATH": "cas"}
    variables |= {"VAULT_CLIENT_CERT": "cert.pem", "VAULT_CLIENT_KEY": "key.pem"}
    done = run("envconsul", folder, **variables | changes)
    assert words in done.stderr
    assert ("hunter2" in done.stdout) == (not words), done.stderr


TLS = {"VAULT_CACERT": "ca.pem", "VAULT_CLIENT_CERT": "cert.pem"}
TLS["VAULT_CLIENT_KEY"] = "key.pem"


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["-vault-cert-name=web", "-vault-cert-mount-path=tls"], ""),
        (["-vault-cert-name=none", "-vault-cert-mount-path=tls"], "(vault.cert)"),
        (["-vault-token-command=cat .vault-token"], ""),
        (["-vault-token-command=echo hunter2 >&2; exit 3"], "vault.token_command: "),
    ],
)
def test_certificate_login_and_token_command(home, flags, words):
    folder, url = home
    flags = [*flags, "-vault-retry=false"]
    done = run("envconsul", folder, *flags, VAULT_ADDR=url, VAULT_TOKEN="wrong", **TLS)
    assert words in done.stderr
    assert ("hunter2" in done.stdout + done.stderr) == (not words), done.stderr


@pytest.mark.parametrize("tool", TOOLS)
@pytest.mark.parametrize(
    "method",
    [
        """method "approle" { mount_path = "auth/roles"  config = {
             role_id_file_path = "role"  secret_id_file_path = "used-secret"
             remove_secret_id_file_after_reading = true } }""",
        'method { type = "cert"  mount_path = "auth/tls"  config { name = "web" } }',
    ],
)
def test_a_configuration_of_vault_agent(home, tool, method):
    folder, url = home
    (folder / "used-secret").write_text((folder / "secret").read_text())
    (folder / "sink").unlink(missing_ok=True)
    sink = 'sink "file" { config = { path = "sink"  mode = 0600 } }'
    (folder / "c.hcl").write_text(
        "auto_auth { " + method + sink + "}\n"
        """template_config {
          static_secret_render_interval = "1m"  exit_on_retry_failure = true
          max_connections_per_host = 2  lease_renewal_threshold = 0.8
        }
        vault {
          ca_cert = "ca.pem"  ca_path = ""  client_cert = "cert.pem"
          client_key = "key.pem"  tls_server_name = "server.dc1.consul"
          tls_skip_verify = false  token_command = ""  retry { num_retries = 1 }
        }"""
    )
    done = run(tool, folder, "-config=c.hcl", VAULT_ADDR=url, VAULT_TOKEN="wrong")
    assert "hunter2" in done.stdout, done.stderr
    is_dry = tool != "envconsul"
    assert (folder / "used-secret").exists() == ("cert" in method or is_dry)
    if not is_dry:
        assert (folder / "sink").read_text().startswith(("hvs.", "s."))
        assert (folder / "sink").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("block", "words"),
    [
        ('auto_auth { method "gcp" {} }', "or vault { token_command }"),
        (
            'auto_auth { method { type = "aws" config { type = "ec2" role = "a" } } }',
            'only the type "iam"',
        ),
        ('listener "tcp" { address = "127.0.0.1:8100" }', "not a Vault API proxy"),
        ("api_proxy { use_auto_auth_token = true }", "not a Vault API proxy"),
        ('auto_auth { method "jwt" {} }', "config needs path"),
        (
            'auto_auth { method "cert" { wrap_ttl = "5m" } }',
            "wrap_ttl is not supported",
        ),
        (
            'vault { cert { name = "a"  mount_path = "b" } }',
            "needs a client certificate",
        ),
    ],
)
def test_an_unusable_login_is_explained(home, block, words):
    folder, url = home
    (folder / "c.hcl").write_text(block)
    done = run("envconsul", folder, "-config=c.hcl", VAULT_ADDR=url)
    assert (done.returncode, words in done.stderr) == (15, True), done.stderr
