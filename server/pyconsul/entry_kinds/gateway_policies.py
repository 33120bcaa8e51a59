"""The JWT checks, limits and certificates that API gateways and routes can set."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec.structs import replace

from pyconsul.entry_kinds.ingress_gateway import (
    IngressLimits,
    SecretDiscovery,
    ServiceTLS,
)
from pyconsul.entry_kinds.malformed import UNUSABLE
from pyconsul.entry_kinds.proxies import check_passive_health_check
from pyconsul.entry_kinds.service_intentions import jwt_requirement
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature
from pyconsul.types.intentions import (
    IntentionJWTClaimVerification,
    IntentionJWTProvider,
    IntentionJWTRequirement,
)
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import (
    Plain,
    decode_block,
    is_zero,
    newer_fields,
    wire_fields,
    wire_name,
)

_JWT = FieldFeature("A JWT check on an API gateway", level=4)
_LIMITS = FieldFeature("An API gateway's upstream limit", level=4, consul_since=(2, 1))
_TLS = FieldFeature("An API gateway's TLS default or SDS", level=4, consul_since=(2, 0))
TLS_SETTING = Details(feature=_TLS)
NO_TOKEN: Plain = {"Providers": [{"Name": UNUSABLE}]}
"""A ``JWT`` block that no token satisfies."""

# These stay dicts, so that an unknown field in them also restricts traffic.
GatewayJWT = Annotated[
    Plain | None, Details(block=IntentionJWTRequirement, feature=_JWT)
]
GatewaySDS = Annotated[Plain | None, Details(block=SecretDiscovery, feature=_TLS)]
GatewayLimits = Annotated[IngressLimits | None, Details(feature=_LIMITS)]


class ListenerPolicy(Record, frozen=True, kw_only=True):
    """The requirements of a listener for all of its routes."""

    jwt: GatewayJWT = wire_name("JWT", None)
    """The [JWT](how-to/mesh/api-gateway.md#require-a-jwt) that requests must have."""


GatewayPolicy = Annotated[ListenerPolicy | None, Details(feature=_JWT)]


class Backend(Record, frozen=True, kw_only=True):
    """The settings that the services of HTTP and TCP routes share."""

    limits: GatewayLimits = None
    """Overrides the gateway's `Defaults`. If several routes set a limit for one
    service, the lowest applies.
    """
    tls: Annotated[ServiceTLS | None, TLS_SETTING] = wire_name("TLS", None)
    """The certificate that TLS listeners present for the route."""

    @property
    def certificate(self) -> SecretDiscovery:
        """The service's own SDS settings."""
        return secret_discovery(self.tls and self.tls.sds)

    def validate(self, where: str) -> None:
        """Validate the limits and the certificate."""
        check_limits(f"{where}Limits.", self.limits)
        if self.certificate.cluster_name and not self.certificate.cert_resource:
            raise ConsulError(
                f"{where}TLS.SDS.CertResource is required if ClusterName is set"
            )


def secret_discovery(stored: Plain | None) -> SecretDiscovery:
    """Decode an ``SDS`` block."""
    return decode_block(stored or {}, SecretDiscovery)


def check_limits(where: str, limits: IngressLimits | None) -> None:
    """Raise ``ConsulError`` for a limit that Envoy would reject."""
    if limits:
        check_passive_health_check(where, limits.passive_health_check)


def accepted_tokens(levels: Iterable[Plain | None]) -> list[IntentionJWTProvider]:
    """Merge ``JWT`` blocks of rising precedence; an empty result needs no token.

    The last block that is set selects the providers, so that a route cannot get around
    a listener's override by naming another one. A provider keeps its claims from the
    earlier blocks, unless a later block has a claim with the same path.
    """
    accepted: list[IntentionJWTProvider] = []
    inherited: dict[str, list[IntentionJWTClaimVerification]] = {}
    for stored in levels:
        if stored is None or is_zero(stored):
            continue
        fields = newer_fields(wire_fields(IntentionJWTRequirement), stored)
        is_understood = all(field.has_effect for field in fields)
        providers = jwt_requirement(stored if is_understood else NO_TOKEN).providers
        accepted = [
            _with_claims(provider, inherited.get(provider.name.lower(), []))
            for provider in providers or ()
        ]
        inherited |= {item.name.lower(): item.verify_claims or [] for item in accepted}
    return accepted


def _with_claims(
    provider: IntentionJWTProvider, inherited: list[IntentionJWTClaimVerification]
) -> IntentionJWTProvider:
    own = provider.verify_claims or []
    paths = {tuple(claim.path or ()) for claim in own}
    kept = [claim for claim in inherited if tuple(claim.path or ()) not in paths]
    return replace(provider, verify_claims=kept + own)
