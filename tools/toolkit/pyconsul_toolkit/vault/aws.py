"""Sign the request with which Vault's AWS auth method verifies an IAM identity.

The tool does not send this request. Vault passes it to STS, which returns the identity
of the signer. botocore, from the ``aws`` extra, finds the credentials and signs.
"""

from __future__ import annotations

import base64
import importlib
import json
from typing import Any

from ..vault_settings import Aws
from .errors import RejectedError, UnavailableError

_BODY = b"Action=GetCallerIdentity&Version=2011-06-15"
_METADATA_PROVIDERS = ("iam-role", "container-role")


def login_fields(settings: Aws) -> dict[str, str]:
    """Return the signed fields of a login; this can block, and raises VaultError."""
    credentials, region = find_credentials(settings), settings.region
    # Vault's default endpoint is the global one, which is in us-east-1.
    host = "sts.amazonaws.com"
    if region != "us-east-1":
        host = f"sts.{region}.amazonaws.com{'.cn' if region.startswith('cn-') else ''}"
    headers = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}
    if settings.header_value:
        headers["X-Vault-AWS-IAM-Server-ID"] = settings.header_value
    url = f"https://{host}/"
    request = _botocore("awsrequest").AWSRequest("POST", url, headers, _BODY)
    _botocore("auth").SigV4Auth(credentials, "sts", region).add_auth(request)
    signed = {name: [value] for name, value in request.headers.items()}
    return {
        "iam_http_request_method": "POST",
        "iam_request_url": base64.b64encode(url.encode()).decode(),
        "iam_request_body": base64.b64encode(_BODY).decode(),
        "iam_request_headers": base64.b64encode(json.dumps(signed).encode()).decode(),
    }


def find_credentials(settings: Aws) -> Any:
    """Return botocore's current credentials; this can block, and raises VaultError."""
    if bool(settings.access_key) != bool(settings.secret_key):
        raise RejectedError("vault.aws needs both access_key and secret_key")
    if settings.access_key:
        return _botocore("credentials").Credentials(
            settings.access_key, settings.secret_key, settings.session_token or None
        )
    session, errors = _botocore("session").Session(), _botocore("exceptions")
    try:
        if not settings.use_metadata:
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
    if not settings.use_metadata:
        reason += (
            "; to use the role of an instance or a container, set "
            "vault { aws { use_metadata = true } } or -vault-aws-use-metadata"
        )
    raise UnavailableError(f"vault.aws: {reason}")


def _botocore(module: str) -> Any:
    try:
        return importlib.import_module(f"botocore.{module}")
    except ImportError:
        raise RejectedError(
            "vault.aws needs botocore; run \"pip install '.[aws]'\" in a clone of the "
            "pyconsul repository"
        ) from None
