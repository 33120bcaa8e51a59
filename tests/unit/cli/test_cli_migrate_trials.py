"""``migrate check`` builds an agent's TLS material and its auto_config authorizer."""

import json
import os
from pathlib import Path

import pytest
from certificates import server_files
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from intro_tokens import authorization
from newer_snapshots import archive_of
from oidc_providers import shared_stub

from pyconsul.cli.commands.migrate import restart

SAFE = "Nothing that was checked would be lost."
INCOMPLETE = "The check is incomplete. Review the findings before you migrate."


@pytest.fixture
def check(agent, run, tmp_path):
    def check(*flags, **settings):
        path = tmp_path / "agent.json"
        path.write_text(json.dumps({"data_dir": str(tmp_path / "data")} | settings))
        path.chmod(0o600)
        status, out, error = run("migrate", "check", f"-config-file={path}", *flags)
        assert not error
        return status, out

    return check


@pytest.fixture
def tls(tmp_path):
    [files] = server_files(tmp_path, "dc1")
    return {name: getattr(files, name) for name in ("ca_file", "cert_file", "key_file")}


def test_valid_tls_files_pass(check, tls):
    ca = Path(tls["ca_file"])
    ca.write_text(f"# Autorité de certification\n{ca.read_text()}", "utf-8")
    status, out = check("-in-place", tls={"defaults": tls})
    assert (status, out.splitlines()) == (0, ["Checked the configuration.", SAFE])


@pytest.mark.parametrize("name", ["ca_file", "cert_file", "key_file"])
def test_a_damaged_tls_file_is_a_blocker_and_a_missing_one_a_warning(check, tls, name):
    Path(tls[name]).write_text("damaged")
    status, out = check("-in-place", tls={"defaults": tls})
    assert (status, tls[name] in out) == (3, True)
    # Without -in-place, the files can be those of another machine.
    assert check(tls={"defaults": tls})[0] == 0
    Path(tls[name]).unlink()
    status, out = check("-in-place", tls={"defaults": tls})
    assert (status, tls[name] in out, out.splitlines()[-1]) == (2, True, INCOMPLETE)


def test_settings_from_flags_leave_a_check_in_place_incomplete(check, tmp_path):
    assert check("-in-place")[0] == 0
    (tmp_path / "data/raft").mkdir(parents=True)
    status, out = check("-in-place")
    assert (status, "server = true" in out, check()[0]) == (2, True, 0)


def test_a_key_that_the_caller_may_not_read_is_a_warning(check, tls, monkeypatch):
    load = restart.AgentTls

    def load_without_root(config):
        user = os.geteuid()
        os.seteuid(user or 65534)
        try:
            load(config)
        finally:
            os.seteuid(user)

    monkeypatch.setattr(restart, "AgentTls", load_without_root)
    Path(tls["key_file"]).chmod(0)
    status, out = check("-in-place", tls={"defaults": tls})
    assert "permission denied" in out
    assert (status, out.splitlines()[-1]) == (2, INCOMPLETE)


@pytest.mark.parametrize("feature", ["auto_encrypt", "auto_config"])
@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("*.dc1.consul", 3),
        ("server.dc1.consul", 3),
        ("client.dc1.consul", 0),
        ("*.service.consul", 0),
    ],
)
def test_a_dns_name_that_only_servers_may_have(check, tls, feature, name, status):
    blocks = {
        "auto_encrypt": {"tls": True, "dns_san": ["web.example", name]},
        "auto_config": {"enabled": True, "intro_token": "x", "dns_sans": [name]}
        | {"server_addresses": ["127.0.0.1"]},
    }
    defaults = {"ca_file": tls["ca_file"], "verify_outgoing": True}
    found, out = check(tls={"defaults": defaults}, **{feature: blocks[feature]})
    assert (found, name in out) == (status, bool(status)), out


KEYS = {
    "P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
}


def check_server(check, tls, *flags, **static):
    block = authorization(**{"jwt_validation_pub_keys": []} | static)
    status, out = check(*flags, server=True, tls={"defaults": tls}, auto_config=block)
    named = [row for row in out.splitlines() if "jwt_supported_algs" in row]
    return status, "".join(named).rpartition(": ")[2], out


@pytest.mark.parametrize(
    ("keys", "algorithms", "status", "named"),
    [
        (["P-256"], ["ES256"], 0, ""),
        (["P-256"], [], 0, ""),
        (["P-256"], ["RS256"], 3, "ES256"),
        (["P-521"], ["ES256"], 3, "ES512"),
        (["Ed25519", "P-256"], ["ES256"], 0, "EdDSA"),
        (["RSA"], ["RS256"], 0, "PS256, PS384, PS512, RS384, RS512"),
    ],
)
def test_an_algorithm_that_only_consul_accepts(
    check, tls, keys, algorithms, status, named
):
    form = Encoding.PEM, PublicFormat.SubjectPublicKeyInfo
    pems = [KEYS[name]().public_key().public_bytes(*form).decode() for name in keys]
    static = {"jwt_validation_pub_keys": pems, "jwt_supported_algs": algorithms}
    assert check_server(check, tls, **static)[:2] == (status, named)


def test_only_in_place_fetches_the_issuers_keys(agent, check, tls):
    url = shared_stub().url
    agent.answer("GET /v1/snapshot", archive_of())
    agent.answer("GET /v1/agent/members", [])
    agent.answer("GET /v1/agent/self", {})
    agent.answer("GET /v1/catalog/datacenters", ["dc1"])
    static = {"jwks_url": f"{url}/keys", "jwt_supported_algs": ["RS256"]}
    assert check_server(check, tls, "-in-place", **static)[:2] == (3, "ES256")
    status, named, _ = check_server(check, tls, **static)
    assert (status, "ES256" in named, "RS256" in named) == (0, True, False)
    status, _, out = check_server(check, tls, "-in-place", jwks_url=f"{url}/missing")
    assert (status, "JWT issuer was not checked" in out) == (2, True)
    status, _, out = check_server(check, tls, "-in-place", oidc_discovery_url=url)
    assert (status, "JWT" in out) == (0, False)
