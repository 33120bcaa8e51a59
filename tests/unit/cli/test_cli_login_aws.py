"""``login -aws-auto-bearer-token`` signs what the ``aws-iam`` auth method accepts."""

import pytest
from fake_aws import SECRET, fake_aws

from pyconsul.acl import aws_iam
from pyconsul_support.system import aws_signing

pytest.importorskip("botocore")


@pytest.fixture
def log_in(agent, run, tmp_path):
    agent.answer("POST /v1/acl/login", {"SecretID": "secret"})
    sink = f"-token-sink-file={tmp_path / 'token'}"
    return lambda *flags: run("login", "-method=aws", sink, *flags)


def test_the_flags_are_signed(log_in, monkeypatch):
    sent, encode = [], aws_iam.encode_token
    monkeypatch.setattr(aws_iam, "encode_token", lambda r: sent.append(r) or encode(r))
    with fake_aws() as aws:
        status, _, error = log_in(
            "-aws-auto-bearer-token",
            "-aws-include-entity",
            "-aws-access-key-id=web",
            f"-aws-secret-access-key={SECRET}",
            "-aws-session-token=session",
            "-aws-region=eu-west-1",
            "-aws-server-id-header-value=prod",
            f"-aws-sts-endpoint={aws.url}",
        )
    assert (status, error) == (0, "")
    config = aws_iam.IamConfig(has_details=True, server_id="prod", sts_endpoint=aws.url)
    identity, entity = aws_iam.read_token(encode(*sent), config)
    assert "/eu-west-1/sts/" in identity.headers["authorization"]
    assert identity.headers["x-amz-security-token"] == "session"
    assert b"RoleName=web" in entity.body
    assert "X-Consul-Iam-Getentity-Method" in sent[0].headers


@pytest.mark.parametrize("flags", [(), ("-aws-use-metadata",)])
def test_the_metadata_service_needs_its_flag(log_in, monkeypatch, flags):
    def discover(*, use_metadata):
        raise aws_signing.CredentialsError(f"metadata={use_metadata}")

    monkeypatch.setattr(aws_signing, "discover_credentials", discover)
    status, _, error = log_in("-aws-auto-bearer-token", *flags)
    assert (status, f"metadata={bool(flags)}" in error) == (1, True)


def test_an_aws_flag_needs_the_automatic_token(log_in):
    assert "Missing '-aws-auto-bearer-token'" in log_in("-aws-region=eu-west-1")[2]
