"""Both forms of ``auto-config.json``, and what the ``migrate`` commands say of them."""

import json
import re
from pathlib import Path

import pytest
from intro_tokens import authorization
from msgspec.structs import replace

from pyconsul.agent.cluster.auto_config_file import (
    FILE,
    Form,
    SavedConfig,
    read_file,
    save_renewal,
    write_file,
)
from pyconsul.agent.main import validated_config
from pyconsul.cli.commands.migrate.auto_config import with_auto_config
from pyconsul.cli.commands.migrate.datacenter import CONSUL, PYCONSUL
from pyconsul.cli.commands.migrate.finding import Severity
from pyconsul.cli.commands.migrate.restart import check_running_agent
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.mesh.certificates import make_key
from pyconsul.mesh.settings import Settings
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.framing import MIB, PairReader
from pyconsul.types.auto_config import INITIAL_CONFIGURATION, AutoConfigRequest
from pyconsul.types.errors import StartError
from pyconsul.types.mesh import SignedResponse

DATA = Path(__file__).parents[2] / "data" / "auto-config"
CONSUL_FILE = json.loads((DATA / "consul-file.json").read_text())
OLD_FILE = json.loads((DATA / "0.11-file.json").read_text())
NODE_ID = "11111111-2222-3333-4444-555555555555"


@pytest.fixture
def path(tmp_path):
    return tmp_path / FILE


def recorded_response():
    data = bytes.fromhex((DATA / "consul-response.hex").read_text())
    read = METHODS[INITIAL_CONFIGURATION].reply_from_plain
    response = read(PairReader(MIB).feed(data)[1], AutoConfigRequest()).value
    key = CONSUL_FILE["Certificate"]["PrivateKeyPEM"]
    signed = SignedResponse(
        issued_cert=replace(response.certificate, private_key_pem=key),
        connect_ca_roots=response.ca_roots,
        manual_ca_roots=response.extra_ca_certificates,
    )
    return SavedConfig(form=Form.CONSUL, config=response.config, signed=signed)


def leaves(value, at=()):
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield from leaves(value[key], (*at, key))
    else:
        yield at, value


def test_a_response_is_saved_as_consul_saves_it(path):
    write_file(path, recorded_response())
    ours, consuls = set(leaves(json.loads(path.read_text()))), set(leaves(CONSUL_FILE))
    assert ours <= consuls  # Consul exits at an unknown key.
    assert {value for _, value in consuls - ours} <= {"", "0s", False, None}
    assert path.stat().st_mode & 0o77 == 0


def test_both_forms_give_the_settings():
    consuls, old = (
        read_file(DATA / "consul-file.json"),
        read_file(DATA / "0.11-file.json"),
    )
    assert (consuls.form, old.form, old.signed) == (
        Form.CONSUL,
        Form.SETTINGS_ONLY,
        None,
    )
    assert consuls.signed.issued_cert.valid_before == 1799245991 * 10**9
    for saved, persists in (consuls, False), (old, True):
        settings = saved.settings()
        assert settings["encrypt"] == "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
        assert settings["retry_join"] == ["127.0.0.1:8301"]
        assert settings["acl"]["tokens"] == {"agent": saved.agent_token}
        assert settings["acl"]["enable_token_persistence"] is persists


def test_an_omitted_boolean_is_false_and_a_zero_ttl_is_unset(path):
    config = {
        "Datacenter": "dc1",
        "Gossip": {"Encryption": {}},
        "ACL": {"RoleTTL": "0s"},
    }
    path.write_text(json.dumps({"Config": config}))
    settings = read_file(path).settings()
    assert settings["encrypt_verify_incoming"] is False
    assert "role_ttl" not in settings["acl"]


def test_a_renewal_changes_only_the_certificates_of_consuls_form(path):
    saved = recorded_response()
    issued = replace(saved.signed.issued_cert, serial_number="0e")
    renewed = replace(saved, signed=replace(saved.signed, issued_cert=issued))
    save_renewal(path, renewed)
    assert not path.exists()  # The operator has deleted it before a restart.
    path.write_text(json.dumps(OLD_FILE))
    save_renewal(path, renewed)
    assert json.loads(path.read_text()) == OLD_FILE
    path.write_text(json.dumps(CONSUL_FILE))
    save_renewal(path, renewed)
    document = json.loads(path.read_text())
    assert document["Config"] == CONSUL_FILE["Config"]
    assert document["Certificate"]["SerialNumber"] == "0e"


def with_certificate(**fields):
    certificate = CONSUL_FILE["Certificate"] | fields
    return json.dumps(CONSUL_FILE | {"Certificate": certificate})


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            "{",
            "[]",
            "{}",
            '{"Settings": {}}',
            '{"Config": null}',
            '{"Config": {}}',
        ),
        '{"Datacenter": "dc1", "ACL": {"Enabled": "yes"}}',
        pytest.param("[" * 100_000, id="nested"),
        pytest.param(with_certificate(CertPEM="x"), id="certificate"),
        pytest.param(with_certificate(PrivateKeyPEM=""), id="no key"),
        pytest.param(with_certificate(PrivateKeyPEM=make_key(Settings())), id="key"),
    ],
)
def test_another_file_is_rejected_with_the_remedy(path, text):
    path.write_text(text)
    with pytest.raises(StartError, match=f"{re.escape(str(path))}: .*delete the file"):
        read_file(path)


@pytest.mark.parametrize(
    ("document", "target", "wanted"),
    [
        (CONSUL_FILE, CONSUL, ""),
        (OLD_FILE, PYCONSUL, ""),
        (OLD_FILE, CONSUL, "Consul cannot read"),
        (CONSUL_FILE | {"Certificate": None}, CONSUL, "it has no certificate"),
        ({}, PYCONSUL, "would not start"),
    ],
)
def test_migrate_status_names_a_file_that_the_next_program_rejects(
    path, document, target, wanted
):
    path.write_text(json.dumps(document))
    path.with_name("node-id").write_text(NODE_ID)
    running = {"DataDir": str(path.parent), "AutoConfig": {"Enabled": True}}
    about = {"Config": {"NodeID": NODE_ID}, "DebugConfig": running}
    findings = [*check_running_agent(about, [], target)]
    assert [(one.severity, wanted in one.message) for one in findings] == [
        (Severity.BLOCKER, True)
    ] * bool(wanted)
    running["AutoConfig"]["Enabled"] = False
    assert not [*check_running_agent(about, [], target)]


def checked(**settings):
    flags = parse_flags(["-hcl", json.dumps(settings)], AGENT_FLAGS)
    config, findings = with_auto_config(flags, validated_config(flags)[0])
    return config, [finding.severity for finding in findings]


def test_migrate_check_includes_the_saved_settings(path):
    ca_file = path.with_name("ca.pem")
    client = {"enabled": True, "intro_token": "x", "server_addresses": ["127.0.0.1"]}
    settings = {"data_dir": str(path.parent), "ca_file": str(ca_file)}
    settings |= {"verify_outgoing": True, "auto_config": client}
    ca_file.write_text(CONSUL_FILE["ExtraCACertificates"][0])
    assert checked(**settings)[1] == []
    path.write_text(json.dumps(CONSUL_FILE))
    config, severities = checked(**settings)
    assert (config.retry_join, severities) == (("127.0.0.1:8301",), [])
    ca_file.write_text(CONSUL_FILE["CARoots"]["Roots"][0]["RootCert"])
    assert checked(**settings)[1] == [Severity.WARNING]
    path.write_text("{}")
    assert checked(**settings)[1] == [Severity.BLOCKER]


def test_migrate_check_rejects_what_a_server_would_reject(tmp_path):
    block = authorization(claim_assertions=["value.node =="])
    settings = {"data_dir": str(tmp_path), "server": True, "auto_config": block}
    assert checked(**settings)[1] == [Severity.BLOCKER]
