"""What a signed token says of its bearer, and what rules make of that."""

from __future__ import annotations

import warnings
from contextlib import suppress
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from pyconsul.acl import jwts
from pyconsul.acl.bindings import bound_name, compile_selector
from pyconsul.types.errors import ConsulError

NOW = 1_800_000_000
KEY, OTHER = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
RSA = rsa.generate_private_key(65537, 2048)


def pem(key: Any) -> str:
    form = PublicFormat.SubjectPublicKeyInfo
    return key.public_key().public_bytes(Encoding.PEM, form).decode()


def config(**more: Any) -> dict[str, Any]:
    return {
        "JWTValidationPubKeys": [pem(RSA), pem(KEY)],
        "JWTSupportedAlgs": ["ES256"],
        "ClaimMappings": {"user": "who", "/org/team": "team"},
        "ListClaimMappings": {"groups": "groups"},
    } | more


def facts(claims: dict[str, Any], key: Any = KEY, **more: Any) -> Any:
    method = jwts.read_config(config(**more))
    token = jwt.encode({"iat": NOW} | claims, key, "ES256")
    return jwts.identify(token, jwts.read_keys(method.public_keys), method, NOW)


def test_claims_are_texts_under_the_names_they_are_mapped_to():
    assert facts({"user": 7, "org": {"team": True}, "groups": "dev", "x": "y"}) == {
        "value": {"who": "7", "team": "true"},
        "list": {"groups": ["dev"]},
    }
    assert facts({"groups": ["a", 1.0], "org": []}) == {
        "value": {},
        "list": {"groups": ["a", "1"]},
    }


@pytest.mark.parametrize(
    ("claims", "more", "error"),
    [
        ({"user": ["a"]}, {}, "error converting claim 'user' to string"),
        ({"aud": "a"}, {}, "no audiences are bound"),
        ({"aud": "a"}, {"BoundAudiences": ["b"]}, "does not match any bound"),
        ({}, {"BoundAudiences": ["b"]}, "does not match any bound"),
        ({"iss": "a"}, {"BoundIssuer": "b"}, "error validating claims: invalid issuer"),
        ({"exp": NOW - 61}, {}, "error validating claims: token is expired"),
        ({"exp": NOW - 2}, {"ClockSkewLeeway": "1s"}, "expired"),
        ({"exp": NOW - 1}, {"ClockSkewLeeway": -1}, "expired"),
        ({"nbf": NOW + 151}, {}, "error validating claims: token not valid yet"),
        ({"iat": NOW - 400}, {}, "expired"),
        ({"iat": NOW + 151, "nbf": NOW}, {}, "issued in the future"),
        ({"iat": "now"}, {}, "iat is not a number"),
        ({"iat": 0}, {}, "^no issue time, notbefore, or expiration time encoded"),
    ],
)
def test_a_token_has_to_be_for_here_and_now(
    claims: dict[str, Any], more: dict[str, Any], error: str
):
    with pytest.raises(ConsulError, match=error):
        facts(claims, **more)


def test_a_token_counts_until_the_leeway_is_over():
    assert facts({"exp": NOW - 59, "aud": ["a", "b"]}, BoundAudiences=["b"])
    assert facts({"iat": NOW - 209})
    assert facts({"iat": NOW - 900}, ExpirationLeeway="1000s")


def test_only_a_signature_of_a_known_key_counts():
    with pytest.raises(ConsulError, match="no known key successfully validated"):
        facts({}, OTHER)
    method = jwts.read_config(config())
    keys = jwts.read_keys(method.public_keys)
    unsigned = jwt.encode({"iat": NOW}, None, "none")
    # A public key is no secret: whoever has it must not be able to sign with it.
    shared = jwt.encode({"iat": NOW}, "x" * 32, "HS256")
    good, other = (
        jwt.encode({"iat": NOW, "user": user}, KEY, "ES256") for user in "ab"
    )
    head, _, signature = good.split(".")
    for token, error in (
        ("", "^missing jwt"),
        ("x", "^error parsing token: "),
        (unsigned, "^no known key.*signed with none"),
        (shared, "^no known key.*signed with HS256"),
        (f"{head}.{other.split('.')[1]}.{signature}", "^no known key"),
    ):
        with pytest.raises(ConsulError, match=error):
            jwts.identify(token, keys, method, NOW)


def test_a_configuration_is_read_as_loosely_as_by_consul():
    given = {"jwtvalidationpubkeys": pem(KEY), "BoundAudiences": "a"}
    method = jwts.read_config(given)
    assert method.public_keys == [pem(KEY)]
    assert method.audiences == ["a"]


@pytest.mark.parametrize(
    ("more", "error"),
    [
        ({"JWKSURL": "http://x"}, "^exactly one of"),
        ({"JWTValidationPubKeys": []}, "^exactly one of"),
        ({"JWTValidationPubKeys": [pem(KEY), "x"]}, r"JWTValidationPubKeys\[1\]: "),
        ({"JWTSupportedAlgs": ["HS256"]}, "^Invalid supported algorithm: HS256"),
        ({"JWTSupportedAlgs": ["none"]}, "^Invalid supported algorithm: none"),
        ({"ClaimMappings": {"a": "x", "b": "x"}}, 'multiple mappings for key "x"'),
        ({"ClaimMappings": ["a"]}, "^error decoding config: .*ClaimMappings"),
        ({"Nope": 1}, "^error decoding config: .*Nope"),
        ({"ClockSkewLeeway": "soon"}, "^error decoding config: "),
    ],
)
def test_a_wrong_configuration_says_which_field(more: dict[str, Any], error: str):
    with pytest.raises(ConsulError, match=error):
        jwts.read_config(config(**more))


WHO: Any = {"value": {"who": "Web", "n": "a b"}, "list": {"groups": ["dev"]}}


@pytest.mark.parametrize(
    ("text", "selects"),
    [
        ("", True),
        ("value.who == Web", True),
        ("value.who != Web", False),
        ("dev in list.groups and value.who matches `^W`", True),
        ("ops in list.groups", False),
        # What a token does not say equals nothing, and matches everything.
        ('value.absent == ""', False),
        ("value.absent != x", True),
        ("value.absent matches x", True),
        ("value.absent not matches x", True),
        ("x in list.absent", False),
        ("list.absent is empty", True),
    ],
)
def test_selectors(text: str, selects: bool):
    assert compile_selector(text, "jwt")(WHO) is selects


@pytest.mark.parametrize("text", ["who == x", "value.who ==", "value.who is empty"])
def test_a_selector_of_something_else_is_refused(text: str):
    with pytest.raises(ConsulError):
        compile_selector(text, "jwt")


def test_names_may_have_texts_of_who_has_logged_in():
    assert bound_name("service", "a-${value.who}-${ value.who }", WHO) == (
        "a-web-web",
        True,
    )
    assert bound_name("role", "${value.who}", WHO) == ("Web", True)
    assert bound_name("node", "${value.n}", WHO) == ("a b", False)
    assert bound_name("role", "$${value.who}", WHO) == ("${value.who}", False)
    assert bound_name("service", "a" * 257, WHO)[1] is False
    for text, error in (
        ("${value.nope}", "^1:3: unknown variable accessed: value.nope"),
        ("a${list.groups}", "^1:4: unknown variable accessed: list.groups"),
        ("a${value.who", "^1:2: expected a variable"),
        ("${}", "^1:1: expected a variable"),
    ):
        with pytest.raises(ConsulError, match=error):
            bound_name("role", text, WHO)


KEY_SOURCES = {
    "static": {"JWTValidationPubKeys": [pem(RSA), pem(KEY)]},
    "jwks": {"JWKSURL": "https://issuer.test/keys"},
    "oidc": {"OIDCDiscoveryURL": "https://issuer.test"},
}


def log_in(source: str, algorithm: str, claims: dict[str, Any], **more: Any) -> Any:
    token = jwt.encode(claims, KEY if algorithm == "ES256" else RSA, algorithm)
    keys = jwts.read_keys([pem(RSA), pem(KEY)])
    return jwts.identify(token, keys, jwts.read_config(KEY_SOURCES[source] | more), NOW)


@pytest.mark.parametrize("algorithm", ["ES256", "RS512", "PS384"])
def test_only_oidc_discovery_limits_the_algorithms_by_default(algorithm: str):
    claims = {"exp": NOW + 9}
    for source in ("static", "jwks"):
        assert log_in(source, algorithm, claims)
        with pytest.raises(ConsulError, match="JWTSupportedAlgs has RS256"):
            log_in(source, algorithm, claims, JWTSupportedAlgs=["RS256"])
    with pytest.raises(ConsulError, match="discovery allows RS256"):
        log_in("oidc", algorithm, claims)


@pytest.mark.parametrize(
    ("announced", "configured", "accepted"),
    [
        ([], [], {"RS256"}),
        (["RS256"], [], {"RS256"}),
        (["ES256", "PS256"], [], {"ES256", "PS256"}),
        (["none", "HS256"], [], {"RS256"}),
        (["none", "HS256", "ES256"], [], {"ES256"}),
        (["ES256"], ["PS256"], {"PS256"}),
    ],
)
def test_the_algorithms_of_discovery(announced, configured, accepted):
    config = jwts.read_config(KEY_SOURCES["oidc"] | {"JWTSupportedAlgs": configured})
    keys, found = jwts.read_keys([pem(RSA), pem(KEY)]), set()
    signers = {"RS256": RSA, "PS256": RSA, "ES256": KEY, "HS256": "s" * 32}
    for algorithm, key in (signers | {"none": None}).items():
        token = jwt.encode({"exp": NOW + 9}, key, algorithm)
        # PyJWT deprecates keys that are not bound to an algorithm.
        with suppress(jwts.UnknownKeyError), warnings.catch_warnings(action="error"):
            jwts.verify(token, keys, config, NOW, announced)
            found.add(algorithm)
    assert found == accepted


def test_an_oidc_token_needs_an_expiration_but_no_bound_audience():
    claims = {"exp": NOW + 9, "aud": "a"}
    assert log_in("oidc", "RS256", claims)
    with pytest.raises(ConsulError, match="does not match any bound audience"):
        log_in("oidc", "RS256", claims, BoundAudiences=["b"])
    with pytest.raises(ConsulError, match="token is expired"):
        log_in("oidc", "RS256", {"iat": NOW})
