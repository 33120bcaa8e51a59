"""Find AWS credentials and sign requests with botocore, from the ``aws`` extra.

The functions can block. They raise ``ImportError`` if botocore is not installed.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any

from ..outbound import aws_session

GET_CALLER_IDENTITY = b"Action=GetCallerIdentity&Version=2011-06-15"
_METADATA_PROVIDERS = ("iam-role", "container-role")


class CredentialsError(Exception):
    """No usable AWS credentials were found."""


def given_credentials(access_key: str, secret_key: str, session_token: str) -> Any:
    """Return botocore's credentials for explicit keys."""
    credentials = _botocore("credentials").Credentials
    return credentials(access_key, secret_key, session_token or None)


def discover_credentials(*, use_metadata: bool) -> Any:
    """Return the credentials of the usual sources; raises ``CredentialsError``."""
    session, errors = aws_session(), _botocore("exceptions")
    try:
        if not use_metadata:
            # The mode "auto" asks the metadata service for the region.
            session.set_config_variable("defaults_mode", "legacy")
            resolver = session.get_component("credential_provider")
            for name in _METADATA_PROVIDERS:
                # A profile's credential_source would still find a removed provider.
                resolver.get_provider(name).load = lambda: None
        if credentials := session.get_credentials():
            return credentials.get_frozen_credentials()
        reason = "no AWS credentials were found"
    except (errors.BotoCoreError, errors.ClientError, OSError, ValueError) as error:
        # The text of the error can quote a credentials file or a command's output.
        reason = f"cannot load the AWS credentials ({type(error).__name__})"
    raise CredentialsError(reason)


def sts_url(region: str) -> str:
    """Return the URL of STS. For us-east-1, it is the global endpoint."""
    if region == "us-east-1":
        return "https://sts.amazonaws.com/"
    suffix = ".cn" if region.startswith("cn-") else ""
    return f"https://sts.{region}.amazonaws.com{suffix}/"


def sign_form(
    credentials: Any,
    service: str,
    region: str,
    url: str,
    body: bytes,
    headers: Mapping[str, str],
) -> dict[str, str]:
    """Return all headers of a signed POST request with a form as its body."""
    form = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}
    request = _botocore("awsrequest").AWSRequest("POST", url, {**form, **headers}, body)
    _botocore("auth").SigV4Auth(credentials, service, region).add_auth(request)
    return dict(request.headers.items())


def _botocore(module: str) -> Any:
    return importlib.import_module(f"botocore.{module}")
