"""The ``aws-iam`` auth method identifies only the signer, and only through AWS."""

import asyncio
import ssl
from urllib.parse import urlencode

import pytest
from fake_aws import ACCOUNT, SECRET, fake_aws

from pyconsul.acl import aws_iam
from pyconsul.endpoints.authmethod import aws, http_client
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul_support.system import aws_signing

pytest.importorskip("botocore")
ARN = f"arn:aws:iam::{ACCOUNT}:"
STS, IAM = "https://sts.amazonaws.com/", "https://iam.amazonaws.com/"
DETAILS = {"EnableIAMEntityDetails": True, "IAMEntityTags": ["service"]}


@pytest.fixture
def server(monkeypatch):
    # Loading the system's certificates for each request would only cost time.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    monkeypatch.setattr(http_client, "tls_context", lambda _: context)
    with fake_aws() as running:
        yield running


def token(signer, entity="", *, url=STS, secret=SECRET, signed=None, **changes):
    keys = aws_signing.given_credentials(signer, secret, "session-secret")
    headers = dict(signed or {})
    if entity:
        kind = "User" if entity == "ann" else "Role"
        form = urlencode({"Action": f"Get{kind}", f"{kind}Name": entity})
        inner = aws_signing.sign_form(keys, "iam", "us-east-1", IAM, form.encode(), {})
        values = "POST", changes.get("iam", IAM), aws_iam.encode_headers(inner), form
        headers |= dict(zip(aws_iam.ENTITY_HEADERS, values, strict=True))
    body = changes.get("body", aws_signing.GET_CALLER_IDENTITY)
    headers = aws_signing.sign_form(keys, "sts", "us-east-1", url, body, headers)
    request = aws_iam.SignedRequest(url, headers | changes.get("unsigned", {}), body)
    return aws_iam.encode_token(request)


def identify(server, bearer, bound="role/web", **config):
    config |= {"STSEndpoint": server.url, "IAMEndpoint": server.url}
    parsed = aws_iam.read_config({"BoundIAMPrincipalARNs": ARN + bound, **config})
    return asyncio.run(aws.identify(parsed, bearer))


@pytest.mark.parametrize("signer", ["web", "admin", "ann"])
@pytest.mark.parametrize(
    ("bound", "config", "allowed"),
    [
        ("role/web", {}, ["web"]),
        ("role/we", {}, []),
        ("user/ann", {}, ["ann"]),
        ("role/web", DETAILS, []),
        ("role/apps/web", DETAILS, ["web"]),
        ("role/*", DETAILS, ["web", "admin"]),
        ("user/people/*", DETAILS, ["ann"]),
    ],
)
def test_only_bound_principals_log_in(server, signer, bound, config, allowed):
    if signer in allowed:
        found = identify(server, token(signer, signer), bound, **config)
        assert (found["entity_name"], found["account_id"]) == (signer, ACCOUNT)
        assert ("entity_tags" in found) == bool(config)
    else:
        with pytest.raises(PermissionDeniedError, match="not in BoundIAMPrincipalARNs"):
            identify(server, token(signer, signer), bound, **config)


def test_the_details_of_another_entity_are_rejected(server):
    with pytest.raises(ConsulError, match="not about its signer"):
        identify(server, token("web", "admin"), "role/*", **DETAILS)


def test_a_wrong_signature_is_reported_without_the_session_token(server):
    with pytest.raises(ConsulError, match=r"status 403: SignatureDoesNotMatch$"):
        identify(server, token("web", secret="wrong"), MaxRetries=3)
    assert len(server.actions) == 1


def test_max_retries_covers_failures_of_aws(server):
    server.failures = 2
    with pytest.raises(ConsulError, match="503"):
        identify(server, token("web"))
    assert identify(server, token("web"), MaxRetries=1)["entity_id"] == "AROAWEB"


SERVER_ID = {"ServerIDHeaderValue": "prod"}


@pytest.mark.parametrize(
    ("changes", "config", "text"),
    [
        ({"url": "https://sts.s3.amazonaws.com/"}, {}, "addressed to AWS"),
        ({"url": "https://sts.s3-us-west-2.amazonaws.com/"}, {}, "addressed to AWS"),
        ({"url": "https://sts.amazonaws.com.example/"}, {}, "addressed to AWS"),
        ({"url": "http://sts.amazonaws.com/"}, {}, "addressed to AWS"),
        ({"url": STS + "?Action=GetSessionToken"}, {}, "addressed to AWS"),
        ({"entity": "web", "iam": "https://iam.example/"}, DETAILS, "IAM request must"),
        ({"body": b"Action=AssumeRole"}, {}, "plain GetCallerIdentity"),
        ({"body": b"Action=X&Action=GetCallerIdentity"}, {}, "plain GetCaller"),
        ({"signed": {"X-Amz-Target": "a"}}, {}, "AllowedSTSHeaderValues"),
        ({"unsigned": {"A": "b\r\nC: d"}}, {}, "invalid characters"),
        ({"unsigned": {"authorization": "a"}}, {}, "repeated"),
        ({}, DETAILS, "-aws-include-entity"),
        ({"unsigned": {aws_iam.SERVER_ID: "prod"}}, SERVER_ID, "missing header"),
        ({"signed": {aws_iam.SERVER_ID: "test"}}, SERVER_ID, "differs"),
    ],
)
def test_an_unsafe_request_is_not_sent(changes, config, text):
    parsed = aws_iam.read_config({"BoundIAMPrincipalARNs": ARN, **config})
    with pytest.raises(ConsulError, match=text):
        aws_iam.read_token(token("web", **changes), parsed)


@pytest.mark.parametrize("region", ["us-east-1", "us-gov-west-1", "cn-north-1"])
def test_a_request_goes_to_the_signed_region(region):
    url = aws_signing.sts_url(region)
    config = {"BoundIAMPrincipalARNs": ARN, "AllowedSTSHeaderValues": ["X-Amz-A"]}
    bearer = token("web", url=url, signed={"X-Amz-A": "b"}, unsigned={"Accept": "c"})
    request, _ = aws_iam.read_token(bearer, aws_iam.read_config(config))
    assert (request.url, request.headers["x-amz-a"]) == (url, "b")
    assert "accept" not in request.headers


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({"BoundIAMPrincipalARNs": []}, "is required"),
        ({"BoundIAMPrincipalARNs": ["a*"]}, "to use wildcards"),
        ({"BoundIAMPrincipalARNs": ["*a"], **DETAILS}, "at the end"),
        ({"BoundIAMPrincipalARNs": ["a"], "IAMEntityTags": ["a"]}, "use IAMEntityTags"),
    ],
)
def test_an_invalid_config_is_rejected(config, text):
    with pytest.raises(ConsulError, match=text):
        aws_iam.read_config(config)
