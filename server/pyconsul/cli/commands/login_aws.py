"""Create the bearer token of ``pyconsul login -aws-auto-bearer-token``."""

from __future__ import annotations

import asyncio
import os
import string
from typing import Any
from urllib.parse import urlencode

import httpx

from pyconsul.acl import aws_iam
from pyconsul.cli.errors import CommandError
from pyconsul.lib.extras import install_advice
from pyconsul.types.errors import ConsulError
from pyconsul_client.commandline import Flags
from pyconsul_support.outbound import http_client
from pyconsul_support.system import aws_signing

_TIMEOUT_S = 10
_IAM = {
    "aws": ("https://iam.amazonaws.com/", "us-east-1"),
    "aws-cn": ("https://iam.cn-north-1.amazonaws.com.cn/", "cn-north-1"),
    "aws-us-gov": ("https://iam.us-gov.amazonaws.com/", "us-gov-west-1"),
}
"""The URL and the signing region of IAM in each AWS partition."""


def bearer_token(flags: Flags) -> str:
    """Sign the requests that prove the caller's IAM identity."""
    credentials = _credentials(flags)
    region = (
        flags.text("aws-region")
        or os.environ.get("AWS_REGION")
        or os.environ.get("AWS_DEFAULT_REGION")
        or "us-east-1"
    )
    endpoint = flags.text("aws-sts-endpoint") or aws_signing.sts_url(region)
    url, body = endpoint.rstrip("/") + "/", aws_signing.GET_CALLER_IDENTITY
    headers: dict[str, str] = {}
    if server_id := flags.text("aws-server-id-header-value"):
        headers[aws_iam.SERVER_ID] = server_id

    def signed(extra: dict[str, str]) -> aws_iam.SignedRequest:
        sent = aws_signing.sign_form(credentials, "sts", region, url, body, extra)
        # Consul finds some headers only in Go's canonical spelling.
        canonical = {string.capwords(name, "-"): sent[name] for name in sent}
        return aws_iam.SignedRequest(url, canonical, body)

    if flags.switch("aws-include-entity"):
        headers |= _entity_headers(credentials, asyncio.run(_identify(signed({}))))
    return aws_iam.encode_token(signed(headers))


def _credentials(flags: Flags) -> Any:
    key, secret, session = (
        flags.text(f"aws-{name}")
        for name in ("access-key-id", "secret-access-key", "session-token")
    )
    if (key or secret or session) and not (key and secret):
        raise CommandError("Set both -aws-access-key-id and -aws-secret-access-key")
    use_metadata = flags.switch("aws-use-metadata")
    try:
        if key:
            return aws_signing.given_credentials(key, secret, session)
        return aws_signing.discover_credentials(use_metadata=use_metadata)
    except ImportError:
        text = f"-aws-auto-bearer-token needs botocore; {install_advice('aws')}"
    except aws_signing.CredentialsError as error:
        text = f"Error logging in: {error}"
        if not use_metadata:
            text += "; for an instance's or container's role, add -aws-use-metadata"
    raise CommandError(text)


async def _identify(request: aws_iam.SignedRequest) -> aws_iam.Caller:
    """Ask STS who the caller is, because the request to IAM needs the name."""
    try:
        async with http_client(timeout=_TIMEOUT_S) as client:
            response = await client.post(
                request.url, headers=request.headers, content=request.body
            )
        if response.status_code == 200:
            return aws_iam.read_caller(response.content)
        reason = (
            f"status {response.status_code}: {aws_iam.error_code(response.content)}"
        )
    except httpx.LocalProtocolError:
        reason = "the credentials have invalid characters"
    except (httpx.HTTPError, httpx.InvalidURL, ConsulError) as error:
        reason = str(error)
    raise CommandError(f"Error querying {request.url}: {reason}")


def _entity_headers(credentials: Any, caller: aws_iam.Caller) -> dict[str, str]:
    if caller.partition not in _IAM:
        raise CommandError(f"The AWS partition {caller.partition} is not supported")
    url, region = _IAM[caller.partition]
    form = {"Action": f"Get{caller.kind}", f"{caller.kind}Name": caller.name}
    body = urlencode(form | {"Version": "2010-05-08"})
    headers = aws_signing.sign_form(credentials, "iam", region, url, body.encode(), {})
    values = "POST", url, aws_iam.encode_headers(headers), body
    return dict(zip(aws_iam.ENTITY_HEADERS, values, strict=True))
