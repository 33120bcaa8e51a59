"""The ``jwt-provider`` config entry."""

from __future__ import annotations

import base64
from typing import Annotated, Any, ClassVar
from urllib.parse import urlsplit

from pyconsul.entry_kinds.base import Entry, Role, check_choice, check_range
from pyconsul.entry_kinds.http import count_set
from pyconsul.entry_kinds.malformed import UNUSABLE
from pyconsul.entry_kinds.proxies import UINT32_MAX
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature, Trait
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import Nanoseconds, Plain, Shown, wire_name

_SNI = Details(feature=FieldFeature("UseSNI", level=5, consul_since=(1, 22)))
_CLOCK_SKEW_S = 30
_DEFAULT_PORTS = {"http": 80, "https": 443}
_DURATION_MAX = UINT32_MAX * 1_000_000
"""The longest duration in nanoseconds, which keeps it within Envoy's range."""
_MILLISECOND = 1_000_000
BASE_INTERVAL = 1000 * _MILLISECOND
"""Envoy's default for the first pause between attempts to fetch a key set."""


class LocalJWKS(Record, frozen=True, kw_only=True):
    """A key set that the proxy does not have to fetch."""

    jwks: str = wire_name("JWKS", "")
    """The key set, encoded in base64."""
    filename: str = ""
    """The path of the key set on the proxy's host."""


class RetryPolicyBackOff(Record, frozen=True, kw_only=True):
    """The exponential backoff between attempts."""

    base_interval: Nanoseconds = 0
    """The first pause. The default is 1 s."""
    max_interval: Nanoseconds = 0
    """The longest pause. The default is ten times `BaseInterval`."""


class JWKSRetryPolicy(Record, frozen=True, kw_only=True):
    """How often a failed request for the key set is repeated."""

    num_retries: int = 0
    """The number of retries."""
    retry_policy_back_off: RetryPolicyBackOff | None = None
    """The pauses between them."""


class JWKSTLSCertTrustedCA(Record, frozen=True, kw_only=True):
    """The source of CA certificates in PEM format."""

    filename: str = ""
    """A path on the proxy's host."""
    environment_variable: str = ""
    """A variable in the proxy's environment."""
    inline_string: str = ""
    """The certificates."""
    inline_bytes: Annotated[str, Trait.BYTES] = ""
    """The certificates, encoded in base64."""


class JWKSTLSCertificate(Record, frozen=True, kw_only=True):
    """How the proxy verifies the key server."""

    ca_certificate_provider_instance: Annotated[
        Plain | None,
        Details(block=Any, unsupported="certificate provider plugins (use TrustedCA)"),
    ] = None
    trusted_ca: JWKSTLSCertTrustedCA | None = wire_name("TrustedCA", None)
    """The CAs that can issue the server's certificate. Set one of its fields. The
    default is the trust store of the agent that configures the proxy.
    """


class JWKSCluster(Record, frozen=True, kw_only=True):
    """How the proxy connects to the key server."""

    discovery_type: str = ""
    """`STRICT_DNS` (the default), `LOGICAL_DNS`, or `STATIC` for an IP address."""
    tls_certificates: JWKSTLSCertificate | None = wire_name("TLSCertificates", None)
    """Verification of an `https` server."""
    connect_timeout: Nanoseconds = 0
    """The default is 5 s."""


class RemoteJWKS(Record, frozen=True, kw_only=True):
    """A key set that the proxy fetches."""

    uri: str = wire_name("URI", "")
    """Required. An `https` or `http` URL."""
    request_timeout_ms: int = 0
    """The time limit of a request. The default is 5000."""
    cache_duration: Nanoseconds = 0
    """How long the proxy uses the keys before it fetches them again."""
    fetch_asynchronously: bool = False
    """Opens the proxy's listener without waiting for the first request to end."""
    use_sni: Annotated[bool, _SNI] = wire_name("UseSNI", False)
    """Proxies always send the key server's name as SNI, even without this field."""
    retry_policy: JWKSRetryPolicy | None = None
    """Retries of a failed request."""
    cluster: Annotated[JWKSCluster | None, Trait.NEWER] = wire_name("JWKSCluster", None)
    """The connection to the key server."""

    def server(self) -> tuple[str, int, bool]:
        """Return the host, the port and whether to use TLS; raises ``ValueError``."""
        url = urlsplit(self.uri)
        is_plain = self.uri.isascii() and self.uri.isprintable() and " " not in self.uri
        if not (is_plain and url.scheme in _DEFAULT_PORTS and url.hostname):
            raise ValueError("it must be an https or http URL with a host")
        return (
            url.hostname,
            url.port or _DEFAULT_PORTS[url.scheme],
            url.scheme != "http",
        )

    @property
    def trusted_ca(self) -> JWKSTLSCertTrustedCA | None:
        """The configured CAs of the key server."""
        tls = self.cluster.tls_certificates if self.cluster else None
        return tls.trusted_ca if tls else None


class JSONWebKeySet(Record, frozen=True, kw_only=True):
    """Where the public keys come from."""

    local: LocalJWKS | None = None
    """Keys in the entry or in a file. Set one of its fields."""
    remote: RemoteJWKS | None = None
    """Keys on a server."""


class JWTLocationHeader(Record, frozen=True, kw_only=True):
    """A header that holds the token."""

    name: str = ""
    """The name of the header."""
    value_prefix: str = ""
    """The text before the token, such as `Bearer` and a space."""
    forward: bool = False
    """Passes a verified token on to the service."""


class JWTLocationQueryParam(Record, frozen=True, kw_only=True):
    """A query parameter that holds the token."""

    name: str = ""
    """The name of the parameter."""


class JWTLocationCookie(Record, frozen=True, kw_only=True):
    """A cookie that holds the token."""

    name: str = ""
    """The name of the cookie."""


class JWTLocation(Record, frozen=True, kw_only=True):
    """One place in a request where the proxy looks for a token."""

    header: JWTLocationHeader | None = None
    """A header."""
    query_param: JWTLocationQueryParam | None = None
    """A query parameter."""
    cookie: JWTLocationCookie | None = None
    """A cookie."""


class JWTForwardingConfig(Record, frozen=True, kw_only=True):
    """How the service receives a token's payload."""

    header_name: Shown[str] = ""
    """Required. The header for the payload, in base64url."""
    pad_forward_payload_header: Shown[bool] = False
    """Adds base64 padding."""


class JWTCacheConfig(Record, frozen=True, kw_only=True):
    """The proxy's cache of verified tokens."""

    size: int = 0
    """The number of tokens. The default is 100."""


class JWTProvider(Entry, frozen=True, kw_only=True):
    """Tells Envoy how to verify the JSON Web Tokens that [intentions
    require](how-to/mesh/intentions.md#require-a-jwt).
    """

    KIND = "jwt-provider"
    PURPOSE = "an issuer of JWTs for intentions"
    EXAMPLE: ClassVar[Plain] = {
        "Issuer": "https://id.example.com",
        "JSONWebKeySet": {"Remote": {"URI": "https://id.example.com/keys"}},
    }
    READ_PERMISSION = "proxy"
    ROLES = Role.API_GATEWAY
    WRITE_ORDER = 8
    STRICTEST: ClassVar[Plain] = {"Issuer": UNUSABLE, "Audiences": [UNUSABLE]}

    name: Shown[str] = ""
    """Required. The name that intentions refer to."""
    key_set: JSONWebKeySet | None = wire_name("JSONWebKeySet", None)
    """Required. The public keys. Set either `Local` or `Remote`."""
    issuer: str = ""
    """The required `iss` claim."""
    audiences: list[str] | None = None
    """The `aud` claim must have one of these values."""
    locations: list[JWTLocation] | None = None
    """Where the token is. Each item has one field. The default is the header
    `Authorization: Bearer` or the query parameter `access_token`.
    """
    forwarding: JWTForwardingConfig | None = None
    """Passes the payload of a verified token to the service."""
    clock_skew_seconds: int = 0
    """The tolerance for the `exp` and `nbf` claims. The default is 30."""
    cache_config: JWTCacheConfig | None = None
    """Caches verified tokens."""

    def validate(self) -> None:
        """Validate the key set, and the values that Envoy would reject."""
        super().validate()
        if self.key_set is None:
            raise ConsulError("JSONWebKeySet is required")
        local, remote = self.key_set.local, self.key_set.remote
        if (local is None) == (remote is None):
            raise ConsulError(
                "must specify exactly one of Local or Remote JSON Web key set"
            )
        if local is not None:
            _check_local(local)
        if remote is not None:
            _check_remote(remote)
        for at, location in enumerate(self.locations or ()):
            _check_location(f"Locations[{at}]", location)
        if self.forwarding is not None:
            if not self.forwarding.header_name:
                raise ConsulError("Header name required for forwarding config")
            _check_printable("Forwarding.HeaderName", self.forwarding.header_name)
        check_range("ClockSkewSeconds", self.clock_skew_seconds, UINT32_MAX)
        size = self.cache_config.size if self.cache_config else 0
        check_range("CacheConfig.Size", size, UINT32_MAX)

    def normalize(self) -> None:
        """Fill in the default clock skew."""
        self.stored["ClockSkewSeconds"] = self.clock_skew_seconds or _CLOCK_SKEW_S


def _check_local(local: LocalJWKS) -> None:
    if count_set(local.jwks, local.filename) != 1:
        raise ConsulError("must specify exactly one of JWKS or Filename in Local")
    try:
        decode_base64(local.jwks)
    except ValueError:
        raise ConsulError("JWKS must be valid base64 encoded string") from None


def decode_base64(text: str) -> bytes:
    """Decode base64 that can have line breaks; raises ``ValueError``."""
    return base64.b64decode("".join(text.splitlines()), validate=True)


def _check_remote(remote: RemoteJWKS) -> None:
    if not remote.uri:
        raise ConsulError("Remote JWKS URI is required")
    try:
        remote.server()
    except ValueError as error:
        raise ConsulError(f"Remote JWKS URI is invalid: {error}") from None
    cluster, retry = remote.cluster or JWKSCluster(), remote.retry_policy
    check_choice(
        "DiscoveryType", cluster.discovery_type, "STRICT_DNS", "LOGICAL_DNS", "STATIC"
    )
    check_range("RequestTimeoutMs", remote.request_timeout_ms, UINT32_MAX)
    check_range("NumRetries", retry.num_retries if retry else 0, UINT32_MAX)
    pauses = (retry and retry.retry_policy_back_off) or RetryPolicyBackOff()
    for field, duration in (
        ("CacheDuration", remote.cache_duration),
        ("ConnectTimeout", cluster.connect_timeout),
        ("BaseInterval", pauses.base_interval),
        ("MaxInterval", pauses.max_interval),
    ):
        if duration and not _MILLISECOND <= duration <= _DURATION_MAX:
            raise ConsulError(f"{field} must be from 1ms to 1193h")
    if 0 < pauses.max_interval < (pauses.base_interval or BASE_INTERVAL):
        raise ConsulError("MaxInterval must not be less than BaseInterval")
    if ca := remote.trusted_ca:
        inline = ca.inline_string, ca.inline_bytes
        if count_set(ca.filename, ca.environment_variable, *inline) != 1:
            raise ConsulError(
                "must specify exactly one of: Filename, EnvironmentVariable, "
                "InlineString or InlineBytes for JWKS' TrustedCA"
            )


def _check_location(where: str, location: JWTLocation) -> None:
    places = [*filter(None, (location.header, location.query_param, location.cookie))]
    if len(places) != 1:
        raise ConsulError(
            f"{where}: must set exactly one of: JWT location header, query param or "
            "cookie"
        )
    if not places[0].name:
        raise ConsulError(f"{where}: Name is required")
    prefix = location.header.value_prefix if location.header else ""
    _check_printable(where, places[0].name + prefix)


def _check_printable(where: str, text: str) -> None:
    if not text.isprintable():
        raise ConsulError(f"{where} must not have control characters")
