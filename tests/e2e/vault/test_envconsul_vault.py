"""envconsul against a real Vault."""

from __future__ import annotations

import base64
import json
import os
import signal
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest
from envconsul_process import shown, starter
from polling import eventually
from real_vault import needs_vault
from running_agent import free_port

pytestmark = needs_vault

ENV = ("-once", "-pristine", "/usr/bin/env")


@pytest.fixture
def start(tmp_path, consul):
    port = int(consul.url.rpartition(":")[2])
    yield from starter(tmp_path, SimpleNamespace(ports={"http": port}))


def test_names_and_values(vault, configure, start):
    vault.ask(
        "PUT", "kv1/my-app", **{"a.b": "x", "n": 1.50, "on": True, "o": {}, "z": None}
    )
    secrets = [
        {"path": "kv1/my-app", "format": "X_{{ key }}", "refresh_interval": "1m"},
        {"path": 'kv2/{{ env "APP" }}/db'},
        {"path": "kv1/none", "optional": True},
        {
            "path": "kv1/my-app",
            "no_prefix": True,
            "key": [{"name": "n"}, {"name": "n", "format": "{{ key | toUpper }}"}],
        },
    ]
    tool = start(configure(top={"secret": secrets}), *ENV, APP="app")
    assert shown(tool) == {
        "X_kv1_my_app_a.b": "x",
        "X_kv1_my_app_n": "1.5",
        "X_kv1_my_app_on": "true",
        "kv2_app_db_password": "hunter2",
        "n": "1.5",
        "N": "1.5",
    }
    assert tool.err.read_text().count("skipping") == 1
    tool = start(configure(), "-secret=kv2/app/db", "-no-prefix", "-upcase", *ENV)
    assert shown(tool) == {"PASSWORD": "hunter2"}


def test_a_secret_overrides_consul_and_only_an_encrypted_cache_holds_it(
    tmp_path, consul, vault, configure, start
):
    url, headers = f"{consul.url}/v1/kv/app/password", {"X-Consul-Token": consul.token}
    urlopen(Request(url, b"from-consul", headers, method="PUT"), timeout=30).close()
    (tmp_path / "key").write_bytes(base64.b64encode(os.urandom(32)))
    flags = ["-secret=kv2/app/db", "-prefix=app", "-no-prefix"]
    flags += [f"-consul-token={consul.token}", "-vault-retry=false"]
    plain, sealed = ["-cache=plain"], ["-cache=sealed", "-cache-key-file=key"]
    for cache in (plain, sealed):
        assert shown(start(configure(), *flags, *cache, *ENV)) == {
            "password": "hunter2"
        }
    assert "hunter2" not in (tmp_path / "plain").read_text()
    down = configure({"address": f"http://127.0.0.1:{free_port()}"})
    assert shown(start(down, *flags, *sealed, *ENV)) == {"password": "hunter2"}
    tool = start(down, *flags, *plain, *ENV)
    assert tool.wait() == 14
    assert "check vault.address" in tool.err.read_text()


def test_a_change_restarts_the_child_and_a_reload_keeps_the_lease(
    vault, configure, start
):
    vault.ask("PUT", "kv1/live", v="1")
    tool = start(
        configure({"refresh_interval": "1s"}),
        *("-secret=kv1/live", "-secret=consul/creds/long", "-no-prefix", "-wait=0s"),
        *(
            "-http-addr=unix:s.sock",
            "sh",
            "-c",
            'echo "$v $token $VAULT_ADDR"; exec sleep 60',
        ),
    )
    tool.until("\n")
    _, token, address = tool.text().split()
    assert address == vault.url
    vault.ask("PUT", "kv1/live", v="2")
    tool.until(f"2 {token}")
    assert tool.ask("/health")[0] == 200
    vault.ask("DELETE", "kv1/live")
    tool.said("no secret exists at kv1/live")
    assert tool.ask("/health")[0] == 503
    tool.process.send_signal(signal.SIGHUP)
    tool.until(f"2 {token}", 2)
    status = tool.ask("/status")[1]
    assert json.loads(status)["vault"]["secrets"][0]["expires_at"]
    assert "envconsul_vault_secret_expiry" in tool.ask("/metrics")[1]
    assert token not in status + tool.err.read_text()
    tool.end()


def test_a_missing_secret_ends_a_run_that_has_no_child(configure, start):
    tool = start(configure(), "-secret=kv1/none", "-vault-retry-attempts=2", "true")
    assert tool.wait() == 14
    assert "no secret exists at kv1/none" in tool.err.read_text()


def test_renew_token_renews_without_any_secret(consul, vault, configure, start):
    token = vault.ask("PUT", "auth/token/create", ttl="20s", policies=["app"])["auth"]
    config = configure({"token": token["client_token"], "renew_token": True})
    flags = ["-prefix=app", f"-consul-token={consul.token}", "-log-level=debug"]
    tool = start(config, *flags, "sleep", "60")
    tool.said("renewed the Vault token")
    tool.end()


def test_explicit_attempts_end_a_run_whose_token_is_revoked(vault, configure, start):
    token = vault.ask("PUT", "auth/token/create", policies=["app"])["auth"]
    settings = {"token": token["client_token"], "ssl": {"verify": False}}
    settings |= {"refresh_interval": "1s", "retry": {"attempts": 2, "backoff": "50ms"}}
    script = 'echo "[$VAULT_SKIP_VERIFY] $kv2__app_db_password"; exec sleep 60'
    tool = start(configure(settings), "-secret=kv2//app/db", "sh", "-c", script)
    tool.until("[] hunter2")
    vault.ask("PUT", "auth/token/revoke", token=token["client_token"])
    assert tool.wait() == 14
    assert "gave up after 2 attempts" in tool.err.read_text()


def test_the_countdown_of_a_static_role_is_not_a_change(vault, configure, start):
    # Without a rotation, the LDAP engine needs no server.
    vault.ask("PUT", "sys/mounts/ldap", type="ldap")
    vault.ask("PUT", "ldap/config", binddn="a", bindpass="b", url="ldap://127.0.0.1:1")
    role = {"rotation_period": "1h", "skip_import_rotation": True}
    vault.ask("PUT", "ldap/static-role/app", username="app", **role)
    vault.ask("PUT", "kv1/clock", v="1")
    tool = start(
        configure({"refresh_interval": "1s"}),
        *("-secret=ldap/static-cred/app", "-secret=kv1/clock", "-no-prefix"),
        *("-wait=0s", "sh", "-c", 'echo "$v $ttl"; exec sleep 60'),
    )
    tool.until("\n")
    ttl = int(tool.text().split()[1])
    eventually(
        lambda: vault.ask("GET", "ldap/static-cred/app")["data"]["ttl"] < ttl - 2
    )
    vault.ask("PUT", "kv1/clock", v="2")
    tool.until("\n2 ")
    assert tool.text().splitlines() == [f"1 {ttl}", f"2 {ttl}"]
