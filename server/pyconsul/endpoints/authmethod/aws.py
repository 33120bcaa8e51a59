"""Send the signed requests of an ``aws-iam`` login to AWS."""

from __future__ import annotations

import asyncio
from math import inf

from pyconsul.acl import aws_iam
from pyconsul.acl.bindings import IdentityAttributes
from pyconsul.endpoints.authmethod.http_client import ProviderError, fetch
from pyconsul.types.errors import PERMISSION_DENIED, ConsulError, PermissionDeniedError
from pyconsul_client.backoff import backoff_delay

_RETRIES_MAX = 3
"""Anyone can attempt a login, so a large ``MaxRetries`` must not multiply the load."""
_BACKOFF_S = 0.1


async def identify(config: aws_iam.IamConfig, token: str) -> IdentityAttributes:
    """Return the attributes of a bearer token's signer; raises ``ConsulError``."""
    identity, entity = aws_iam.read_token(token, config)
    caller = aws_iam.read_caller(await _send(identity, config.max_retries))
    details = await _send(entity, config.max_retries) if entity else None
    return aws_iam.attributes(config, caller, details)


async def _send(request: aws_iam.SignedRequest, retries: int) -> bytes:
    url, attempt = request.url, 0
    while True:
        is_last = attempt >= min(retries, _RETRIES_MAX)
        try:
            status, body = await fetch(url, "", request.headers, content=request.body)
        except ConsulError:
            if is_last:
                raise
        else:
            if status == 200:
                return body
            if is_last or (status < 500 and status != 429):
                text = f"{url} returned status {status}: {aws_iam.error_code(body)}"
                if status == 403:
                    raise PermissionDeniedError(f"{PERMISSION_DENIED}: {text}")
                raise ProviderError(text) if status >= 500 else ConsulError(text)
        attempt += 1
        await asyncio.sleep(backoff_delay(attempt, _BACKOFF_S, inf))
