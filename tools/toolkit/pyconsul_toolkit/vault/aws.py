"""Sign the request with which Vault's AWS auth method verifies an IAM identity.

The tool does not send this request. Vault passes it to STS, which returns the identity
of the signer. botocore, from the ``aws`` extra, finds the credentials and signs.
"""

from __future__ import annotations

import base64
import json
from typing import Any

from pyconsul_support.system import aws_signing

from ..vault_settings import Aws
from .errors import RejectedError, UnavailableError


def login_fields(settings: Aws) -> dict[str, str]:
    """Return the signed fields of a login; this can block, and raises VaultError."""
    credentials, region = find_credentials(settings), settings.region
    # Vault's default endpoint is the global one, which is in us-east-1.
    url, body = aws_signing.sts_url(region), aws_signing.GET_CALLER_IDENTITY
    value = settings.header_value
    extra = {"X-Vault-AWS-IAM-Server-ID": value} if value else {}
    headers = aws_signing.sign_form(credentials, "sts", region, url, body, extra)
    signed = {name: [value] for name, value in headers.items()}
    return {
        "iam_http_request_method": "POST",
        "iam_request_url": base64.b64encode(url.encode()).decode(),
        "iam_request_body": base64.b64encode(body).decode(),
        "iam_request_headers": base64.b64encode(json.dumps(signed).encode()).decode(),
    }


def find_credentials(settings: Aws) -> Any:
    """Return botocore's current credentials; this can block, and raises VaultError."""
    if bool(settings.access_key) != bool(settings.secret_key):
        raise RejectedError("vault.aws needs both access_key and secret_key")
    try:
        if settings.access_key:
            return aws_signing.given_credentials(
                settings.access_key, settings.secret_key, settings.session_token
            )
        return aws_signing.discover_credentials(use_metadata=settings.use_metadata)
    except ImportError:
        raise RejectedError(
            "vault.aws needs botocore; run \"pip install '.[aws]'\" in a clone of the "
            "pyconsul repository, or install the pyconsul-full archive"
        ) from None
    except aws_signing.CredentialsError as error:
        reason = str(error)
    if not settings.use_metadata:
        reason += (
            "; to use the role of an instance or a container, set "
            "vault { aws { use_metadata = true } } or -vault-aws-use-metadata"
        )
    raise UnavailableError(f"vault.aws: {reason}")
