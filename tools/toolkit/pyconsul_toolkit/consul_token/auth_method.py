"""Log in to Consul with a ``jwt`` or ``kubernetes`` auth method.

Consul cannot extend a token, so the tool logs in again before its token expires. The
old token is left to expire, because running blocking queries still use it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from datetime import datetime
from functools import cached_property
from urllib.parse import urlencode

import msgspec

from pyconsul_client.caller import decode
from pyconsul_client.errors import ApiError, ClientError, ProtocolError, TransportError
from pyconsul_support.redaction import SecretStr, hide_secrets

from ..vault.credentials import read_file
from .issuer import Issuer

REPLACE_AFTER = (0.55, 0.65)
"""When to log in again, as a range of fractions of the token's lifetime."""
DELAY_MIN_S = 0.25


@hide_secrets
class _Token(msgspec.Struct, rename="pascal"):
    secret_id: SecretStr = msgspec.field(name="SecretID")
    create_time: datetime
    expiration_time: datetime | None = None


class LoginError(ApiError):
    """Consul or Vault has refused to issue a token; ``text`` is the whole message."""

    def __str__(self) -> str:
        return self.text


class AuthMethodIssuer(Issuer):
    """Obtains tokens from ``/v1/acl/login``."""

    @cached_property
    def _wake(self) -> asyncio.Event:
        return asyncio.Event()

    def _replace(self) -> None:
        self._wake.set()

    async def aclose(self) -> None:
        """Log out, which deletes the token."""
        if self._token:
            with contextlib.suppress(ClientError):
                await self._request("POST", self._target("logout"), self._token)

    async def run(self) -> None:
        """Keep a valid token until cancelled."""
        clock = asyncio.get_running_loop().time
        retry, reported = self._consul.retry, ""
        retries = retry.retries(retry.delays(once=False))
        expires_at = 0.0
        while True:
            self._wake.clear()
            try:
                token = await self._log_in()
            except ClientError as error:
                self._publish(error)
                if str(error) != reported:
                    self._log("warn", reported := str(error))
                retries.failed(error)
                delay = retries.pause()
                if (left := expires_at - clock()) > 0:
                    delay = min(delay, left / 4)  # Try several times before it expires.
            else:
                retries.reset()
                delay, reported = None, ""
                if token.expiration_time is not None:
                    # Both times are the server's, so the local clock can be wrong.
                    ttl = (token.expiration_time - token.create_time).total_seconds()
                    delay = ttl * random.uniform(*REPLACE_AFTER)
                    expires_at = clock() + ttl
                await self._adopt(token.secret_id)
                self._log("info", f"logged in to Consul ({self._setting})")
            timeout = None if delay is None else max(delay, DELAY_MIN_S)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), timeout)

    async def _log_in(self) -> _Token:
        login = self._consul.login
        assert login is not None
        # Read the file each time, because platforms rotate it.
        bearer = read_file(
            f"{self._setting}.bearer_token_file", login.bearer_token_file
        )
        fields = {"AuthMethod": login.auth_method, "BearerToken": bearer}
        body = msgspec.json.encode({**fields, "Meta": login.meta})
        prefix = f"cannot log in to Consul ({self._setting})"
        try:
            response = await self._request("POST", self._target("login"), "", body)
            token = decode(msgspec.json.Decoder(_Token), response)
        except ApiError as error:
            text = error.text.replace(bearer, "<bearer token>")
            raise LoginError(
                error.status, f"{prefix}: {text} ({error.status})"
            ) from None
        except TransportError as error:
            raise TransportError(f"{prefix}: {error}") from None
        if not (token.secret_id.isascii() and token.secret_id.isprintable()):
            raise ProtocolError(f"{prefix}: the token is malformed")
        return token

    def _target(self, action: str) -> str:
        datacenter = self._consul.login and self._consul.login.datacenter
        query = f"?{urlencode({'dc': datacenter})}" if datacenter else ""
        return f"/v1/acl/{action}{query}"
