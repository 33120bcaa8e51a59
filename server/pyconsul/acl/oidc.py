"""The ``oidc`` auth method: the authorization code flow of OpenID Connect, with PKCE.

Servers store nothing for a pending login. Its ``state`` parameter is the login's
encrypted data, so any leader can finish it, and anonymous callers cannot fill a table.
A finished login's token has an accessor ID that is derived from the ``state``, by which
any leader recognizes a replay.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

import msgspec

from pyconsul.acl import jwts, method_config
from pyconsul.types.acl import ACLAuthMethod
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets

TYPE: Final = "oidc"
LOGIN_TTL_S: Final = 600
SEED_BYTES: Final = 32
PENDING_BYTES_MAX = Limit(1024, "oidc_login_bytes")
"""Size of the ``Meta`` and ``RedirectURI`` of an OIDC login; larger ones are rejected.

They are part of the ``state`` parameter, and providers limit the length of URLs.
"""
_IV: Final = bytes(12)  # Each login has its own encryption key.


@hide_secrets
class OidcConfig(jwts.JwtConfig, frozen=True, kw_only=True):
    """The ``Config`` of an ``oidc`` auth method."""

    client_id: str = msgspec.field(name="OIDCClientID", default="")
    client_secret: SecretStr = msgspec.field(name="OIDCClientSecret", default="")
    redirect_uris: list[str] = msgspec.field(
        name="AllowedRedirectURIs", default_factory=list[str]
    )
    scopes: list[str] = msgspec.field(name="OIDCScopes", default_factory=list[str])
    acr_values: list[str] = msgspec.field(
        name="OIDCACRValues", default_factory=list[str]
    )
    requires_iss: bool = msgspec.field(name="OIDCRequireIss", default=False)
    """Off by default, because Consul's clients never pass on the ``iss`` parameter."""
    use_pkce: bool = msgspec.field(name="OIDCClientUsePKCE", default=True)
    """PKCE is always used, because a provider that lacks it ignores its parameters."""
    verbose_logging: bool = msgspec.field(name="VerboseOIDCLogging", default=False)


def read_config(given: Mapping[str, Any] | None) -> OidcConfig:
    """Parse and validate an ``oidc`` method's ``Config``; raises ``ConsulError``."""
    config = method_config.read(given, OidcConfig)
    for name, value in (
        ("OIDCDiscoveryURL", config.discovery_url),
        ("OIDCClientID", config.client_id),
        ("AllowedRedirectURIs", config.redirect_uris),
    ):
        if not value:
            raise ConsulError(f"'{name}' must be set for type \"oidc\"")
    for name, value in (
        ("JWKSURL", config.jwks_url),
        ("JWKSCACert", config.jwks_ca_cert),
        ("JWTValidationPubKeys", config.public_keys),
        ("BoundIssuer", config.issuer),
    ):
        if value:
            raise ConsulError(f"'{name}' must not be set for type \"oidc\"")
    jwts.check_config(config)
    return config


class PendingLogin(msgspec.Struct, frozen=True, array_like=True):
    """The data that a login's callback needs from its start."""

    expires: int
    """A Unix time in seconds."""
    redirect_uri: str
    meta: dict[str, str] | None


@dataclass(frozen=True, slots=True, repr=False)
class LoginSecrets:
    """The secrets of one login, derived from the datacenter's key and a random seed."""

    key: str
    seed: bytes

    def _derive(self, purpose: bytes) -> bytes:
        return hmac.digest(self.key.encode(), self.seed + purpose, "sha256")

    @property
    def nonce(self) -> str:
        """The value that binds the ID token to this login."""
        return _encode(self._derive(b"nonce"))

    @property
    def code_verifier(self) -> str:
        """The PKCE secret (RFC 7636), which only the provider receives."""
        return _encode(self._derive(b"verifier"))

    @property
    def accessor_id(self) -> str:
        """The accessor ID of the ACL token that this login creates."""
        return str(uuid.UUID(bytes=self._derive(b"accessor")[:16], version=4))

    def seal(
        self, login: PendingLogin, method: ACLAuthMethod, client_nonce: str
    ) -> str:
        """Return the ``state``, which opens only for this method and client nonce."""
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        data = msgspec.msgpack.encode(login)
        if PENDING_BYTES_MAX.is_below(len(data)):
            raise BadRequestError(
                f"Meta and RedirectURI have {len(data)} bytes; the limit is "
                f"{PENDING_BYTES_MAX}"
            )
        cipher = AESGCM(self._derive(b"state"))
        bound_to = _binding(method, client_nonce)
        return _encode(self.seed + cipher.encrypt(_IV, data, bound_to))

    @classmethod
    def unseal(
        cls, key: str, state: str, method: ACLAuthMethod, client_nonce: str, now: float
    ) -> tuple[LoginSecrets, PendingLogin]:
        """Open a ``state`` that ``seal`` returned; raises ``BadRequestError``."""
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        try:
            if not key or len(state) > 2 * PENDING_BYTES_MAX:
                raise InvalidTag
            sealed = base64.urlsafe_b64decode(state + "==")
            secrets = cls(key, sealed[:SEED_BYTES])
            cipher = AESGCM(secrets._derive(b"state"))
            bound_to = _binding(method, client_nonce)
            data = cipher.decrypt(_IV, sealed[SEED_BYTES:], bound_to)
        except InvalidTag, ValueError:
            raise BadRequestError(
                "Invalid OIDC state: it does not belong to this ClientNonce and this "
                "version of the auth method; start the login again"
            ) from None
        login = msgspec.msgpack.decode(data, type=PendingLogin)
        if now > login.expires:
            raise BadRequestError(
                f"Expired OIDC state: a login must finish within {LOGIN_TTL_S // 60} "
                "minutes; start the login again"
            )
        return secrets, login


def _binding(method: ACLAuthMethod, client_nonce: str) -> bytes:
    return msgspec.msgpack.encode((method.name, method.modify_index, client_nonce))


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def authorization_url(
    endpoint: str, config: OidcConfig, secrets: LoginSecrets, uri: str, state: str
) -> str:
    """Return the provider's URL at which the user logs in and is sent to ``uri``."""
    challenge = hashlib.sha256(secrets.code_verifier.encode()).digest()
    parameters = {
        "client_id": config.client_id,
        "response_type": "code",
        "redirect_uri": uri,
        "scope": " ".join(dict.fromkeys(["openid", *config.scopes])),
        "state": state,
        "nonce": secrets.nonce,
        "code_challenge": _encode(challenge),
        "code_challenge_method": "S256",
    }
    if config.acr_values:
        parameters["acr_values"] = " ".join(config.acr_values)
    return endpoint + ("&" if urlsplit(endpoint).query else "?") + urlencode(parameters)


def check_response_issuer(
    named: str | None, config: OidcConfig, *, is_required: bool
) -> None:
    """Raise ``BadRequestError`` unless the method's provider sent the response.

    All methods share the redirect URIs, so one provider could get another's code
    (RFC 9207). ``named`` is the response's ``iss``, or ``None`` if the client does not
    pass it on. ``is_required`` says whether the provider advertises the parameter.
    """
    if named is None and is_required and config.requires_iss:
        raise BadRequestError(
            "Missing Iss: the auth method sets OIDCRequireIss, so pass the provider's "
            "iss parameter"
        )
    if named is None or named == config.discovery_url or not (named or is_required):
        return
    raise BadRequestError(
        f'Invalid OIDC state: the response has the issuer (iss) "{named[:256]}", but '
        f"the login started at {config.discovery_url}"
    )


def check_id_token(claims: Mapping[str, Any], config: OidcConfig, nonce: str) -> None:
    """Raise ``ConsulError`` unless an ID token was issued for this client and login.

    These are the checks of OpenID Connect Core 3.1.3.7 that a plain JWT does not get.
    """
    audience = claims.get("aud")
    is_for_client = config.client_id == audience or (
        isinstance(audience, list) and config.client_id in audience
    )
    if not is_for_client or claims.get("azp", config.client_id) != config.client_id:
        raise ConsulError("the ID token was not issued for OIDCClientID")
    if audience not in (config.client_id, [config.client_id]) and "azp" not in claims:
        raise ConsulError(
            "the ID token has several audiences, but no authorized party (azp)"
        )
    classes = " ".join(config.acr_values).split()
    if classes and claims.get("acr") not in classes:
        raise ConsulError(
            "the ID token's authentication class (acr) is not in OIDCACRValues"
        )
    if claims.get("nonce") != nonce:
        raise ConsulError("the ID token belongs to another login (nonce)")
    if not claims.get("sub"):
        raise ConsulError("the ID token has no subject (sub)")
