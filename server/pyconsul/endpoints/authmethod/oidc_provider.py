"""Exchange an authorization code for a user's claims at an OIDC provider."""

from __future__ import annotations

import asyncio
import base64
import logging
from typing import Any
from urllib.parse import quote_plus

from pyconsul.acl import jwts, oidc
from pyconsul.acl.bindings import IdentityAttributes
from pyconsul.endpoints.authmethod.http_client import fetch_json
from pyconsul.endpoints.authmethod.jwks import Issuer, JwksCache, KeysUnavailableError
from pyconsul.types.errors import BadRequestError, ConsulError, TooManyRequestsError
from pyconsul_support.bounded import BoundedDict
from pyconsul_support.limits import Limit

log = logging.getLogger("agent.server.acl")
EXCHANGES_MAX = Limit(32, "oidc_exchanges")
"""OIDC logins for which the leader is waiting on a provider; more get status 429.

A caller needs no token to make the leader send these requests.
"""
USED_STATE = "Invalid OIDC state: it has already been used; start the login again"


class OidcProviders:
    """The requests that a server sends to OIDC providers to finish logins."""

    def __init__(self) -> None:
        self._running: set[bytes] = set()
        self._finished = BoundedDict[bytes, None]()
        """The seeds of recent logins, whose tokens might not exist yet or anymore."""
        self.key_lock = asyncio.Lock()
        """Keeps concurrent first logins from creating different state keys."""

    async def identify(
        self,
        config: oidc.OidcConfig,
        issuers: JwksCache,
        secrets: oidc.LoginSecrets,
        code: str,
        redirect_uri: str,
        response_issuer: str | None = None,
    ) -> IdentityAttributes:
        """Return the user that ``code`` was issued to; raises ``ConsulError``."""
        if secrets.seed in self._running or secrets.seed in self._finished:
            raise BadRequestError(USED_STATE)
        if EXCHANGES_MAX.is_full(len(self._running)):
            raise TooManyRequestsError(
                "too many OIDC logins are in progress; try again"
            )
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": redirect_uri,
            "code_verifier": secrets.code_verifier,
        }
        self._running.add(secrets.seed)
        try:
            issuer = await issuers.find(config)
            oidc.check_response_issuer(
                response_issuer, config, is_required=issuer.names_itself
            )
            tokens = await _request_tokens(config, issuer, form)
            if not isinstance(id_token := tokens.get("id_token"), str):
                raise ConsulError("the provider's response has no ID token")
            claims = await _verify(config, issuers, id_token, secrets.nonce)
            if not jwts.has_mapped_claims(claims, config):
                claims = await _user_info(config, issuer, tokens, claims) | claims
        finally:
            self._running.remove(secrets.seed)
        # Only a verified user gets here, so anonymous callers cannot empty the table.
        self._finished.put(secrets.seed, None)
        if config.verbose_logging:
            log.debug("OIDC provider response: claims=%r", claims)
        return jwts.map_claims(claims, config)


async def _verify(
    config: oidc.OidcConfig, issuers: JwksCache, id_token: str, nonce: str
) -> dict[str, Any]:
    """Return an ID token's claims. Only an outage is an error of the server."""
    try:
        claims = await issuers.verify(config, id_token)
        oidc.check_id_token(claims, config, nonce)
    except KeysUnavailableError:
        raise
    except ConsulError as error:
        raise BadRequestError(f"Invalid ID token: {error}") from None
    return claims


async def _request_tokens(
    config: oidc.OidcConfig, issuer: Issuer, form: dict[str, str]
) -> dict[str, Any]:
    authorization = ""
    if config.client_secret and issuer.accepts_basic_auth:
        # RFC 6749 section 2.3.1: both parts are form-encoded first.
        pair = f"{quote_plus(config.client_id)}:{quote_plus(config.client_secret)}"
        authorization = f"Basic {base64.b64encode(pair.encode()).decode()}"
    else:
        form = form | {"client_id": config.client_id}
        if config.client_secret:
            form["client_secret"] = config.client_secret
    url, ca_pem = issuer.endpoint("token_endpoint"), config.discovery_ca_cert
    try:
        return await fetch_json(url, ca_pem, authorization=authorization, form=form)
    except ConsulError as error:
        if "invalid_grant" in str(error):  # RFC 6749 section 5.2
            raise BadRequestError(f"Invalid Code: {error}") from None
        raise


async def _user_info(
    config: oidc.OidcConfig,
    issuer: Issuer,
    tokens: dict[str, Any],
    claims: dict[str, Any],
) -> dict[str, Any]:
    """Return the claims that the provider serves only at its UserInfo endpoint."""
    token = tokens.get("access_token")
    if "userinfo_endpoint" not in issuer.urls or not isinstance(token, str):
        return {}
    # A failure fails the login, because a missing claim can change the permissions.
    url, ca_pem = issuer.endpoint("userinfo_endpoint"), config.discovery_ca_cert
    info = await fetch_json(url, ca_pem, authorization=f"Bearer {token}")
    if info.get("sub") != claims["sub"]:
        raise ConsulError("the provider's UserInfo is about another user (sub)")
    return info
