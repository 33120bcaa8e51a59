"""Validate auth method configurations and bearer tokens, by auth method type."""

from __future__ import annotations

import asyncio
import time
from asyncio import Future

from pyconsul.acl import aws_iam, jwts, oidc
from pyconsul.acl.bindings import IdentityAttributes
from pyconsul.endpoints.authmethod import aws, kubernetes
from pyconsul.endpoints.authmethod.http_client import check_url
from pyconsul.endpoints.authmethod.jwks import JwksCache
from pyconsul.types.acl import ACLAuthMethod
from pyconsul.types.errors import BadRequestError, ConsulError, TooLargeError
from pyconsul_support.limits import Limit

BEARER_BYTES_MAX = Limit(48 << 10, "bearer_token_bytes")
"""Size of the bearer token in a login or auto-config request; larger ones get status
413.
"""

TYPES = frozenset(("jwt", "kubernetes", oidc.TYPE, aws_iam.TYPE))


def sample_identity(method: ACLAuthMethod) -> IdentityAttributes:
    """Validate an auth method's config and return a placeholder login identity.

    The identity has every attribute that a login with this method can have. Raises
    ``ConsulError`` if the configuration is invalid.
    """
    if method.type == "kubernetes":
        kubernetes.read_config(method.config)
        return kubernetes.account_attributes("x", "x", "x")
    if method.type == aws_iam.TYPE:
        iam = aws_iam.read_config(method.config)
        urls = {"STSEndpoint": iam.sts_endpoint, "IAMEndpoint": iam.iam_endpoint}
        for field, url in urls.items():
            if url:
                check_url(field, url, "")
        return aws_iam.sample_attributes(iam)
    config = _jwt_config(method)
    if isinstance(config, oidc.OidcConfig):
        for uri in config.redirect_uris:
            check_url("AllowedRedirectURIs", uri, "")
    if config.jwks_url:
        check_url("JWKSURL", config.jwks_url, config.jwks_ca_cert)
    if config.discovery_url:
        authority = config.discovery_ca_cert
        check_url("OIDCDiscoveryURL", config.discovery_url, authority)
    return jwts.sample_attributes(config)


def _jwt_config(method: ACLAuthMethod) -> jwts.JwtConfig:
    read = oidc.read_config if method.type == oidc.TYPE else jwts.read_config
    return read(method.config)


def check_issuer(method: ACLAuthMethod, key_sets: JwksCache) -> Future[None] | None:
    """Start a check that the public keys of a JWT auth method's issuer can be fetched.

    Returns a future that fails with ``ConsulError`` if the fetch fails, or ``None`` if
    the method has no remote keys.
    """
    if method.type in ("kubernetes", aws_iam.TYPE):
        return None
    config = _jwt_config(method)
    if config.public_keys:
        return None
    return asyncio.ensure_future(_fetch_issuer_keys(config, key_sets))


async def _fetch_issuer_keys(config: jwts.JwtConfig, key_sets: JwksCache) -> None:
    try:
        issuer = await key_sets.find(config, is_probe=True)
        if isinstance(config, oidc.OidcConfig):
            issuer.endpoint("authorization_endpoint")
            issuer.endpoint("token_endpoint")
    except ConsulError as error:
        field = "JWKSURL" if config.jwks_url else "OIDCDiscoveryURL"
        raise ConsulError(
            f"Invalid Auth Method: error checking {field}: {error}"
        ) from None


def identify(
    method: ACLAuthMethod, token: str, key_sets: JwksCache
) -> IdentityAttributes | Future[IdentityAttributes]:
    """Validate a bearer token and return its identity; raises ``ConsulError``."""
    if BEARER_BYTES_MAX.is_below(len(token)):
        raise TooLargeError(
            f"Request too large: the bearer token has {len(token)} bytes; the limit "
            f"is {BEARER_BYTES_MAX}"
        )
    if method.type == oidc.TYPE:
        # An ID token from another login must not work without its nonce and PKCE.
        raise BadRequestError(
            f'The auth method "{method.name}" accepts no bearer token; use '
            '"pyconsul login -type=oidc" or /v1/acl/oidc/auth-url'
        )
    if method.type == "kubernetes":
        config = kubernetes.read_config(method.config)
        return asyncio.ensure_future(kubernetes.identify(config, token))
    if method.type == aws_iam.TYPE:
        iam = aws_iam.read_config(method.config)
        return asyncio.ensure_future(aws.identify(iam, token))
    config = jwts.read_config(method.config)
    if config.public_keys:
        return jwts.identify(
            token, jwts.read_keys(config.public_keys), config, time.time_ns() / 1e9
        )
    return asyncio.ensure_future(_identify_with_issuer_keys(config, token, key_sets))


async def _identify_with_issuer_keys(
    config: jwts.JwtConfig, token: str, key_sets: JwksCache
) -> IdentityAttributes:
    return jwts.map_claims(await key_sets.verify(config, token), config)
