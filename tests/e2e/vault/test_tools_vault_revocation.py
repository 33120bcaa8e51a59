"""What a real Vault's responses mean for a secret in use, at a reload or a start."""

from __future__ import annotations

import base64
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from cryptography import x509
from real_vault import needs_vault
from running_agent import free_port
from template_process import Process, run, until

from pyconsul.testing import run_agent

pytestmark = needs_vault

BIN = Path(sys.executable).parent
CERTIFICATE = (
    '{{ with pkiCert "pki/issue/%s" "common_name=shop.test" "ttl=1h" }}'
    "{{ .Cert }}{{ .CA }}{{ .Key }}{{ end }}"
)
both_tools = pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])


def serial(path):
    number = x509.load_pem_x509_certificates(path.read_bytes())[0].serial_number
    return number.to_bytes((number.bit_length() + 7) // 8).hex(":")


@pytest.mark.parametrize("option", ["require_cn", "no_store", "generate_lease"])
def test_a_revoked_certificate_is_not_reused(tmp_path, vault, configure, start, option):
    role = {"allow_any_name": True, "key_type": "ec", option: True}
    vault.ask("PUT", f"pki/roles/{option}", **role)
    config, out = configure(out=CERTIFICATE % option), tmp_path / "out"

    def revoke():
        pem = out.read_text().partition("-----END CERTIFICATE-----")[:2]
        vault.ask("PUT", "pki/revoke", certificate="".join(pem))
        return serial(out)

    assert run(tmp_path, "-once", config).returncode == 0
    first = serial(out)
    assert run(tmp_path, "-once", config).returncode == 0
    assert revoke() == first
    tool = start(config)
    until("a new certificate", lambda: serial(out) != first)
    second = revoke()
    tool.send(signal.SIGHUP)
    until("a third certificate", lambda: serial(out) != second)


def test_a_deleted_certificate_is_replaced_unless_vault_is_sealed(
    tmp_path, vault, configure, start
):
    (tmp_path / "key").write_bytes(base64.b64encode(os.urandom(32)))
    (tmp_path / "key").chmod(0o600)
    state, out = {"state_file": "state", "state_key_file": "key"}, tmp_path / "out"
    config = configure(state, out=CERTIFICATE % "web")
    seen = []
    for _ in range(2):
        assert run(tmp_path, "-once", config).returncode == 0
        seen.append(serial(out))
        out.unlink()
    with ExitStack() as stack:
        vault.ask("PUT", "sys/seal")
        stack.callback(vault.unseal)
        tool = start(config)
        until("the saved certificate", lambda: serial(out) == seen[1])
    until("a new certificate", lambda: serial(out) not in seen)
    seen.append(serial(out))
    out.unlink()
    tool.send(signal.SIGHUP)
    until("the file", out.exists)
    assert len({*seen, serial(out)}) == 4


class Leaseholder:
    """A tool whose child prints a leased token."""

    def __init__(self, folder, tool, configure, token, **top):
        self._tool, self._address = tool, f"127.0.0.1:{free_port()}"
        top["exec"] = {"command": 'echo "start $token"; exec sleep 120'}
        if tool == "envconsul":
            top["secret"] = {"path": "consul/creds/long", "no_prefix": True}
        else:
            text = '{{ (secret "consul/creds/long").Data.token }}'
            top["env_template"] = {"token": {"contents": text}}
        config = configure({"token": token}, {"status_addr": self._address, **top})
        self.process = Process(folder, (BIN / tool, config), {})

    def tokens(self):
        lines = self.process.text().splitlines()
        return {line for line in lines if line.startswith("start ")}

    def reload_until(self, status, text):
        def has_status():
            words = [BIN / self._tool, "status", f"-status-addr={self._address}"]
            done = subprocess.run(words, capture_output=True, text=True)
            return done.returncode == status and text in done.stdout

        self.process.said("start ")
        self.process.send(signal.SIGHUP)
        until(f"status {status} with {text!r}", has_status)


@pytest.fixture
def hold(tmp_path, vault, configure):
    with ExitStack() as stack:

        def begin(tool, top=None, **options):
            auth = vault.ask("PUT", "auth/token/create", policies=["app"], **options)
            token = auth["auth"]["client_token"]
            holder = Leaseholder(tmp_path, tool, configure, token, **(top or {}))
            stack.callback(holder.process.end)
            holder.process.said("start ")
            return holder, token

        yield begin


@both_tools
def test_a_sealed_vault_leaves_a_lease_unconfirmed(vault, hold, tool):
    holder, token = hold(tool)
    with ExitStack() as stack:
        vault.ask("PUT", "sys/seal")
        stack.callback(vault.unseal)
        holder.reload_until(0, "consul/creds/long: unconfirmed since 20")
    vault.ask("PUT", "auth/token/revoke", token=token)
    holder.reload_until(14, "consul/creds/long: it is revoked")
    assert len(holder.tokens()) == 1


@both_tools
def test_a_denied_lookup_replaces_nothing_and_warns_once(hold, tool):
    holder, _ = hold(tool, no_default_policy=True)
    for _ in range(2):
        holder.reload_until(0, "permission denied")
    assert len(holder.tokens()) == 1
    assert holder.process.text().count("a revocation would not be noticed") == 1


def test_a_reload_during_an_outage_of_consul_holds_back_no_replacement(
    tmp_path, vault, hold
):
    with run_agent(process=True) as agent:
        top = {"consul": {"address": agent.url}, "prefix": {"path": "web"}}
        holder, _ = hold("envconsul", top)
    vault.ask("PUT", "sys/leases/revoke-prefix/consul/creds/long", sync=True)
    holder.process.send(signal.SIGHUP)
    until("a new token", lambda: len(holder.tokens()) == 2)
