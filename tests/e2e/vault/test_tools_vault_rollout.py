"""Vault secrets in a rollout: static ones are rolled out, leased ones pass a halt."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
from real_vault import needs_vault
from rollouts.hosts import PREFIX, records
from template_process import Process, until

pytestmark = needs_vault

BIN = Path(sys.executable).parent
CHILD = 'echo "start $password $token"; test $password != bad && exec sleep 120'


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_a_bad_secret_halts_and_a_credential_passes_the_halt(
    tmp_path, consul, vault, configure, tool
):
    def ask(method, path):
        headers = {"X-Consul-Token": consul.token}
        request = Request(f"{consul.url}/v1/{path}", None, headers, method=method)
        with urlopen(request, timeout=30) as response:
            return json.load(response)

    ask("DELETE", f"kv/{PREFIX}/?recurse")
    role = {"consul_policies": ["global-management"], "ttl": "3s", "max_ttl": "3s"}
    vault.ask("PUT", "consul/roles/brief", **role)
    vault.ask("PUT", "kv1/rolled", password="first")
    static, leased = "kv1/rolled?refresh=1s", "consul/creds/brief"
    top = {
        "rollout": {"lock": PREFIX, "healthy": {"stable": "1s"}},
        "exec": {"command": CHILD},
    }
    if tool == "envconsul":
        top["secret"] = [{"path": path, "no_prefix": True} for path in (static, leased)]
    else:
        text = '{{ with secret "%s" }}{{ .Data.%s }}{{ end }}'
        top["env_template"] = {
            name: {"contents": text % (path, name)}
            for name, path in (("password", static), ("token", leased))
        }
    environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}
    process = Process(tmp_path, (BIN / tool, configure(top=top)), environ)
    try:
        process.said("start first")
        vault.ask("PUT", "kv1/rolled", password="bad")
        process.said("rolled back")
        published = json.dumps(records(ask("GET", f"kv/{PREFIX}/?recurse")))
        assert '"Halt": "failed"' in published

        def starts():
            return [
                line for line in process.text().splitlines() if line[:6] == "start "
            ]

        before = starts()
        until("a new credential", lambda: starts()[-1] not in before)
        assert starts()[-1].startswith("start first ")
        vault.ask("PUT", "kv1/rolled", password="second")
        process.said("start second")
    finally:
        process.end()


def test_a_restart_during_a_halt_takes_the_secret_from_the_encrypted_cache(
    tmp_path, consul, vault, configure
):
    vault.ask("PUT", "kv2/data/app/cached", data={"password": "first"})
    (key := tmp_path / "key").write_bytes(base64.b64encode(os.urandom(32)))
    key.chmod(0o600)
    top = {
        "rollout": {"lock": "rollouts/cached", "healthy": {"stable": "1s"}},
        "secret": {"path": "kv2/data/app/cached?refresh=1s", "no_prefix": True},
        "cache": "cache",
        "cache_key_file": str(key),
        "exec": {"command": CHILD},
    }
    environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}
    argv = (BIN / "envconsul", configure(top=top))
    process = Process(tmp_path, argv, environ)
    try:
        process.said("start first")
        vault.ask("PUT", "kv2/data/app/cached", data={"password": "bad"})
        process.said("rolled back")
        process.end()
        process = Process(tmp_path, argv, environ)
        process.said("has failed; starting with the cached keys")
        process.said("start first")
        vault.ask("PUT", "kv2/data/app/cached", data={"password": "second"})
        process.said("start second")
        assert "start bad" not in process.text()
    finally:
        process.end()


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_a_start_during_a_halt_reads_the_released_version_of_the_secret(
    tmp_path, consul, vault, configure, tool
):
    path = f"kv2/data/app/{tool}"
    vault.ask("PUT", path, data={"password": "first"})
    top = {
        "rollout": {"lock": f"rollouts/{tool}", "healthy": {"stable": "1s"}},
        "exec": {"command": CHILD},
        "cache": "cache",
    }
    if tool == "envconsul":
        top["secret"] = {"path": f"{path}?refresh=1s", "no_prefix": True}
    else:
        text = '{{ with secret "%s?refresh=1s" }}{{ .Data.data.password }}{{ end }}'
        top["env_template"] = {"password": {"contents": text % path}}
    environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}
    argv = (BIN / tool, configure(top=top))

    def wait():
        words = BIN / "pyconsul", "rollout", "wait", f"rollouts/{tool}"
        return subprocess.run(words, env=os.environ | environ, timeout=300).returncode

    process = Process(tmp_path, argv, environ)
    try:
        process.said("start first")
        vault.ask("PUT", path, data={"password": "bad"})
        process.said("rolled back")
        assert wait() == 2
        process.end()
        process = Process(tmp_path, argv, environ)
        process.said("the released versions of the secrets")
        process.said("start first")
        vault.ask("PUT", path, data={"password": "second"})
        process.said("start second")
        assert wait() == 0
        assert "start bad" not in process.text()
    finally:
        process.end()


def test_wait_accepts_a_host_that_pins_an_earlier_version_of_a_secret(
    tmp_path, consul, vault, configure
):
    path, prefix = "kv2/data/app/pinned", "rollouts/pinned"
    vault.ask("PUT", path, data={"password": "first"})
    environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}
    with ExitStack() as stack:

        def start(host, query):
            top = {
                "rollout": {"lock": prefix, "host": host, "healthy": {"stable": "1s"}},
                "exec": {"command": CHILD},
                "secret": {"path": f"{path}?{query}", "no_prefix": True},
            }
            option = configure(top=top)
            (folder := tmp_path / host).mkdir()
            (tmp_path / "c.json").rename(folder / "c.json")
            process = Process(folder, (BIN / "envconsul", option), environ)
            stack.callback(process.end)
            process.said("start first")
            return process

        start("pinned", "version=1")
        latest = start("latest", "refresh=1s")
        vault.ask("PUT", path, data={"password": "second"})
        latest.said("start second")
        words = BIN / "pyconsul", "rollout", "wait", "-timeout=60s", prefix
        assert subprocess.run(words, env=os.environ | environ).returncode == 0


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_wait_does_not_succeed_while_a_reload_cannot_read_the_secret(
    tmp_path, consul, vault, configure, tool
):
    path, prefix = f"kv1/sealed-{tool}", f"rollouts/sealed-{tool}"
    vault.ask("PUT", path, password="first")
    top = {
        "rollout": {"lock": prefix, "healthy": {"stable": "0s"}},
        "exec": {"command": CHILD},
    }
    if tool == "envconsul":
        top["secret"] = {"path": path, "no_prefix": True}
    else:
        text = f'{{{{ (secret "{path}").Data.password }}}}'
        top["env_template"] = {"password": {"contents": text}}
    environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}

    def wait(timeout):
        words = BIN / "pyconsul", "rollout", "wait", f"-timeout={timeout}", prefix
        return subprocess.run(words, env=os.environ | environ).returncode

    with ExitStack() as stack:
        process = Process(tmp_path, (BIN / tool, configure(top=top)), environ)
        stack.callback(process.end)
        until("the first release", lambda: wait("60s") == 0)
        vault.ask("PUT", path, password="second")
        with ExitStack() as outage:
            vault.ask("PUT", "sys/seal")
            outage.callback(vault.unseal)
            process.send(signal.SIGHUP)
            process.said("Vault is sealed")
            assert wait("3s") == 3
        assert wait("60s") == 0
        process.said("start second")


def test_a_reload_does_not_write_a_deleted_certificate_again(
    tmp_path, consul, configure
):
    text = '{{ (pkiCert "pki/issue/web" "common_name=shop.test" "ttl=1h").Cert }}'
    block = {"contents": text, "destination": "out", "command": "cksum out >> runs"}
    top = {"rollout": {"lock": "rollouts/deleted"}, "template": [block]}
    environ = {"CONSUL_HTTP_ADDR": consul.url, "CONSUL_HTTP_TOKEN": consul.token}
    argv = BIN / "pyconsul-template", configure(top=top)
    process, runs = Process(tmp_path, argv, environ), tmp_path / "runs"
    try:
        until("the first command", runs.read_text)
        (tmp_path / "out").unlink()
        process.send(signal.SIGHUP)
        until("the second command", lambda: runs.read_text().count("\n") > 1)
        assert len({*runs.read_text().splitlines()[:2]}) == 2
    finally:
        process.end()
