"""The ``jwt`` auth method: verify a signed token and extract its claims."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

import msgspec

from pyconsul.acl import method_config
from pyconsul.acl.bindings import IdentityAttributes
from pyconsul.acl.rules import as_list
from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul.types.errors import ConsulError

if TYPE_CHECKING:
    from jwt.algorithms import AllowedPublicKeys

# PyJWT and the cryptography package are imported lazily, at the first login.

ALGORITHMS = frozenset(
    f"{family}{bits}" for family in ("RS", "ES", "PS") for bits in (256, 384, 512)
) | {"EdDSA"}
"""The supported JWT signature algorithms.

All are asymmetric, because a shared secret would also let a verifier sign tokens.
"""
_OIDC_ALGORITHM = "RS256"
"""The algorithm of an issuer that announces none (OpenID Connect Core, 3.1.3.7)."""
_NO_KEY = "no known key successfully validated the token signature"
_LEEWAY_S = 150
"""The default leeway in seconds for a JWT that lacks an ``nbf`` or ``exp`` claim.

The missing time is derived from the JWT's other time claims with this offset.
"""
_SKEW_S = 60
"""The default clock skew in seconds that is tolerated in a JWT's time claims."""


class UnknownKeyError(ConsulError):
    """No key and algorithm of the auth method verifies the token's signature."""


class JwtConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The ``Config`` of a ``jwt`` auth method.

    Each leeway field is a Go duration string or a number of nanoseconds.
    """

    public_keys: list[str] = msgspec.field(
        name="JWTValidationPubKeys", default_factory=list[str]
    )
    jwks_url: str = msgspec.field(name="JWKSURL", default="")
    jwks_ca_cert: str = msgspec.field(name="JWKSCACert", default="")
    discovery_url: str = msgspec.field(name="OIDCDiscoveryURL", default="")
    discovery_ca_cert: str = msgspec.field(name="OIDCDiscoveryCACert", default="")
    algorithms: list[str] = msgspec.field(
        name="JWTSupportedAlgs", default_factory=list[str]
    )
    issuer: str = msgspec.field(name="BoundIssuer", default="")
    audiences: list[str] = msgspec.field(
        name="BoundAudiences", default_factory=list[str]
    )
    claims: dict[str, str] = msgspec.field(
        name="ClaimMappings", default_factory=dict[str, str]
    )
    list_claims: dict[str, str] = msgspec.field(
        name="ListClaimMappings", default_factory=dict[str, str]
    )
    expiration_leeway: str | int = msgspec.field(name="ExpirationLeeway", default=0)
    not_before_leeway: str | int = msgspec.field(name="NotBeforeLeeway", default=0)
    clock_skew_leeway: str | int = msgspec.field(name="ClockSkewLeeway", default=0)


def read_config(given: Mapping[str, Any] | None) -> JwtConfig:
    """Parse and validate a ``jwt`` method's ``Config``; raises ``ConsulError``."""
    config = method_config.read(given, JwtConfig)
    sources = (config.public_keys, config.jwks_url, config.discovery_url)
    if sum(map(bool, sources)) != 1:
        raise ConsulError(
            "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' "
            'must be set for type "jwt"'
        )
    check_config(config)
    return config


def check_config(config: JwtConfig) -> None:
    """Validate the settings that ``jwt`` and ``oidc`` methods share."""
    read_keys(config.public_keys)
    for algorithm in config.algorithms:
        if algorithm not in ALGORITHMS:
            raise ConsulError(f"Invalid supported algorithm: {algorithm}")
    for field, mapped in (
        ("ClaimMappings", config.claims),
        ("ListClaimMappings", config.list_claims),
    ):
        names = list(mapped.values())
        for name in names:
            if names.count(name) > 1:
                raise ConsulError(
                    f'{field} contains multiple mappings for key "{name}"'
                )
    for field in ("expiration_leeway", "not_before_leeway", "clock_skew_leeway"):
        _leeway_s(getattr(config, field))


def read_keys(texts: Iterable[str]) -> list[AllowedPublicKeys]:
    """Load public keys from PEM keys or certificates; raises ``ConsulError``."""
    from cryptography.hazmat.primitives.serialization import load_pem_public_key
    from cryptography.x509 import load_pem_x509_certificate

    keys: list[AllowedPublicKeys] = []
    for at, text in enumerate(texts):
        data = text.encode()
        try:
            if "BEGIN CERTIFICATE" in text:
                key = load_pem_x509_certificate(data).public_key()
            else:
                key = load_pem_public_key(data)
        except ValueError:
            raise ConsulError(
                f"error parsing public key JWTValidationPubKeys[{at}]: data does not "
                "contain any valid RSA, ECDSA, or ED25519 public keys"
            ) from None
        keys.append(cast("AllowedPublicKeys", key))
    return keys


def read_key_set(found: Mapping[str, Any]) -> list[AllowedPublicKeys]:
    """Return the public keys in ``found``, a decoded JSON Web Key Set.

    Raises ``ConsulError`` if the key set is invalid or empty.
    """
    import jwt

    try:
        keys = jwt.PyJWKSet.from_dict(dict(found)).keys
    except (jwt.PyJWTError, AttributeError, TypeError, ValueError) as error:
        raise ConsulError(f"invalid JSON Web Key Set: {error}") from None
    # A key of type "oct" is a shared secret.
    return [key.key for key in keys if key.key_type != "oct"]


def sample_attributes(config: JwtConfig) -> IdentityAttributes:
    """Return placeholder login attributes for a ``jwt`` auth method.

    The result has a dummy value for every name in ``ClaimMappings`` and
    ``ListClaimMappings``.
    """
    return {
        "value": dict.fromkeys(config.claims.values(), "x"),
        "list": {name: ["x"] for name in config.list_claims.values()},
    }


def identify(
    token: str, keys: Sequence[AllowedPublicKeys], config: JwtConfig, now: float
) -> IdentityAttributes:
    """Validate a JWT and return the login attributes that its claims map to.

    ``now`` is a Unix time in seconds. Raises ``ConsulError`` if the JWT is invalid.
    """
    return map_claims(verify(token, keys, config, now), config)


def verify(
    token: str,
    keys: Sequence[AllowedPublicKeys],
    config: JwtConfig,
    now: float,
    announced: Sequence[str] = (),
) -> dict[str, Any]:
    """Return a JWT's claims; raise ``ConsulError`` if it is invalid at ``now``.

    ``announced`` has the algorithms of the issuer's discovery document.
    """
    if config.discovery_url and not config.algorithms:
        algorithms = sorted(ALGORITHMS.intersection(announced)) or [_OIDC_ALGORITHM]
        source = "JWTSupportedAlgs is not set, and the issuer's discovery allows"
    else:
        algorithms = config.algorithms or sorted(ALGORITHMS)
        source = "JWTSupportedAlgs has"
    claims = _verify_signature(token, keys, algorithms, source)
    _check_claims(claims, config, now)
    return claims


def has_mapped_claims(claims: Mapping[str, Any], config: JwtConfig) -> bool:
    """Return whether every claim that the auth method maps is present."""
    keys = (*config.claims, *config.list_claims)
    return all(_claim(claims, key) is not None for key in keys)


def map_claims(claims: Mapping[str, Any], config: JwtConfig) -> IdentityAttributes:
    """Return the login attributes that verified claims map to."""
    return {
        "value": {
            name: _claim_to_string(claim, key)
            for key, name in config.claims.items()
            if (claim := _claim(claims, key)) is not None
        },
        "list": {
            name: _claim_to_strings(claim, key)
            for key, name in config.list_claims.items()
            if (claim := _claim(claims, key)) is not None
        },
    }


def _verify_signature(
    token: str,
    keys: Sequence[AllowedPublicKeys],
    algorithms: Sequence[str],
    source: str,
) -> dict[str, Any]:
    """Verify a token's signature against the keys and return its claims.

    ``source`` introduces the list of ``algorithms`` in an error.
    """
    import jwt

    if not token:
        raise ConsulError("missing jwt")
    signatures = jwt.PyJWS()
    try:
        algorithm = str(signatures.get_unverified_header(token).get("alg"))
        if algorithm not in algorithms:
            raise UnknownKeyError(
                f"{_NO_KEY}: it is signed with {algorithm}, but {source} "
                f"{', '.join(algorithms)}"
            )
        for key in keys:
            try:
                payload = signatures.decode(token, jwt.Key.load(key, algorithm))
            except jwt.InvalidKeyError, jwt.InvalidSignatureError, TypeError:
                continue  # The key does not match or has another type.
            claims = msgspec.json.decode(payload, type=dict[str, Any])
            return claims
    except (jwt.PyJWTError, msgspec.DecodeError) as error:
        raise ConsulError(f"error parsing token: {error}") from None
    raise UnknownKeyError(_NO_KEY)


# -- claims


def _check_claims(claims: Mapping[str, Any], config: JwtConfig, now: float) -> None:
    """Raise ``ConsulError`` unless the issuer, audience and time claims are valid."""
    if config.issuer and claims.get("iss") != config.issuer:
        raise _invalid("invalid issuer (iss)")
    audiences = set(map(str, as_list(claims.get("aud") or [])))
    if config.audiences and not audiences & set(config.audiences):
        raise _invalid("aud claim does not match any bound audience")
    # OIDC tokens always have an audience, so Consul does not require a bound one.
    if audiences and not config.audiences and not config.discovery_url:
        raise _invalid("audience claim found in JWT but no audiences are bound")
    issued, not_before, expires = (
        _time(claims, name) for name in ("iat", "nbf", "exp")
    )
    if config.discovery_url and not expires:
        raise _invalid("token is expired (exp): an OIDC token must have an exp claim")
    if not (issued or not_before or expires):
        raise ConsulError(
            "no issue time, notbefore, or expiration time encoded in token"
        )
    if not expires:
        expires = max(issued, not_before) + _leeway_s(config.expiration_leeway)
    if not not_before:
        not_before = issued or expires - _leeway_s(config.not_before_leeway)
    skew = _leeway_s(config.clock_skew_leeway, _SKEW_S)
    if now - skew > expires:
        raise _invalid("token is expired (exp)")
    if now + skew < not_before:
        raise _invalid("token not valid yet (nbf)")
    if now + skew < issued:
        raise _invalid("token issued in the future (iat)")


def _invalid(reason: str) -> ConsulError:
    return ConsulError(f"error validating claims: {reason}")


def _time(claims: Mapping[str, Any], name: str) -> float:
    value = claims.get(name) or 0
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise _invalid(f"{name} is not a number of seconds")
    return value


def _leeway_s(given: str | int, default: int = _LEEWAY_S) -> float:
    """Return the tolerance, in seconds, for validating a JWT's time claims.

    ``given`` is a leeway setting of the auth method. An unset or zero value selects
    ``default``, and a negative value gives 0.
    """
    try:
        value = parse_duration(given) if isinstance(given, str) and given else given
    except DurationError as error:
        raise ConsulError(f"error decoding config: {error}") from None
    return max(int(value), 0) / SECOND if value else default


def _claim(claims: Mapping[str, Any], key: str) -> Any:
    """Return a claim by its name or its JSON pointer (``/org/team``), or ``None``."""
    if not key.startswith("/"):
        return claims.get(key)
    claim: Any = claims
    for part in key[1:].split("/"):
        name = part.replace("~1", "/").replace("~0", "~")
        if isinstance(claim, dict):
            claim = cast("dict[str, Any]", claim).get(name)
        elif isinstance(claim, list) and name.isdecimal():
            items = cast("list[Any]", claim)
            claim = items[int(name)] if int(name) < len(items) else None
        else:
            return None
    return claim


def _claim_to_string(value: Any, key: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    if isinstance(value, int | float):
        return str(value)
    kind = "[]" if isinstance(value, list) else "map[string]"
    raise ConsulError(
        f"error converting claim '{key}' to string from unknown type "
        f"{kind}interface {{}}"
    )


def _claim_to_strings(value: Any, key: str) -> list[str]:
    if isinstance(value, dict):
        raise ConsulError(f'"{key}" list claim could not be converted to string list')
    for element in as_list(value):
        if element is None or isinstance(element, list | dict):
            shown = msgspec.json.encode(element).decode()
            raise ConsulError(
                f'value {shown} in "{key}" list claim could not be parsed as string'
            )
    return [_claim_to_string(part, key) for part in as_list(value)]
