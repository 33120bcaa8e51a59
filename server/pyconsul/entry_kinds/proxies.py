"""The proxy settings that several kinds share."""

from __future__ import annotations

from typing import Annotated, Any

from pyconsul.entry_kinds.base import Find, check_choice, check_range
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature, Trait
from pyconsul.types.proxy_config import PERMISSIVE
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import (
    Nanoseconds,
    Newer,
    OptionalUint32,
    Plain,
    Uint32,
    decode_block,
    wire_name,
)

EXACT_BALANCE = "exact_balance"
UINT32_MAX = (1 << 32) - 1
FAILOVER_POLICY = Details(unsupported="ordering failover targets by locality")
_BY_LOCALITY = Details(feature=FieldFeature("Routing by locality", level=4))
_EXTENSIONS = Details(
    feature=FieldFeature("An Envoy extension", level=4, consul_since=(1, 20))
)
_Constraint = Annotated[str, Details(unsupported="version constraints of extensions")]
_PERCENT = 100
_OUTLIERS = FieldFeature(
    "Outlier detection by kind of failure", level=4, consul_since=(2, 0)
)
_Outliers = Annotated[int | None, Trait.UINT32, Details(feature=_OUTLIERS)]


class PassiveHealthCheck(Record, frozen=True, kw_only=True):
    """The settings of Envoy's outlier detection."""

    interval: Nanoseconds = 0
    """How often Envoy checks whether ejected instances can receive traffic again. The
    default is 10 s.
    """
    max_failures: Uint32 = 0
    """The number of consecutive failures after which an instance is ejected. The
    default is 5.
    """
    enforcing: Newer[OptionalUint32] = wire_name("EnforcingConsecutive5xx", None)
    """The probability, in percent, that an instance is ejected when it reaches
    `MaxFailures`. The default is 100. With 0, these failures never eject an instance.
    """
    max_ejection_percent: Newer[OptionalUint32] = None
    """The maximum percentage of instances that can be ejected. The default is 10, with
    which Envoy ejects none of fewer than ten instances. Set 50 to eject one of two.
    """
    base_ejection_time: Newer[Annotated[int | None, Trait.NANOSECONDS]] = None
    """How long a failing instance is ejected from load balancing the first time.
    Repeated ejections last longer. The default is 30 s.
    """
    consecutive_5xx: _Outliers = wire_name("Consecutive5xx", None)
    """Overrides `MaxFailures`."""
    consecutive_gateway_failure: _Outliers = None
    """The number of consecutive responses with status 502, 503 or 504 after which an
    instance is ejected. The default is 5.
    """
    enforcing_consecutive_gateway_failure: _Outliers = None
    """The probability, in percent, that an instance is ejected when it reaches
    `ConsecutiveGatewayFailure`. The default is 0.
    """


StoredHealthCheck = Annotated[Plain | None, Details(block=PassiveHealthCheck)]
"""A passive health check as a dict, which becomes part of an upstream's ``Config``."""


class EnvoyExtension(Record, frozen=True, kw_only=True):
    """A plugin that modifies the generated Envoy resources."""

    name: str = ""
    """Required. The [extension](how-to/mesh/extensions.md), such as `builtin/lua`."""
    required: bool = False
    """Denies the traffic if the extension cannot be applied or fails."""
    arguments: dict[str, Any] | None = None
    """The settings of the extension."""
    consul_version: _Constraint = ""
    envoy_version: _Constraint = ""


class Prioritization(Record, frozen=True, kw_only=True):
    """Whether proxies prefer the instances in their own zone."""

    mode: str = ""
    """`none` (the default), or `failover` for the [nearest healthy
    instances](how-to/mesh/traffic-management.md#routing-by-locality).
    """


class FailoverPolicy(Prioritization, frozen=True, kw_only=True):
    """The order in which proxies try the regions of failover targets."""

    regions: list[str] | None = None


EnvoyExtensions = Annotated[list[EnvoyExtension] | None, _EXTENSIONS]
ByLocality = Annotated[Prioritization | None, _BY_LOCALITY]


def check_prioritization(given: Prioritization | None) -> None:
    """Validate a ``PrioritizeByLocality`` field."""
    if given:
        check_choice("PrioritizeByLocality.Mode", given.mode, "none", "failover")


def check_passive_health_check(where: str, stored: Plain | None) -> None:
    """Validate the ``PassiveHealthCheck`` field of the struct at the path ``where``."""
    check = decode_block(stored or {}, PassiveHealthCheck)
    where += "PassiveHealthCheck."
    check_range(f"{where}EnforcingConsecutive5xx", check.enforcing, _PERCENT)
    check_range(f"{where}MaxEjectionPercent", check.max_ejection_percent, _PERCENT)
    gateway = check.enforcing_consecutive_gateway_failure
    check_range(f"{where}EnforcingConsecutiveGatewayFailure", gateway, _PERCENT)
    if (check.base_ejection_time or 0) < 0:
        raise ConsulError(f"{where}BaseEjectionTime cannot be negative")


def check_mtls_change(old_mode: str, new_mode: str, find: Find) -> None:
    """Reject turning on permissive mTLS unless the ``mesh`` entry allows it."""
    mesh = find(Mesh, Mesh.FIXED_NAME) or Mesh()
    if new_mode == PERMISSIVE != old_mode and not mesh.allow_permissive:
        raise ConsulError(
            "cannot set MutualTLSMode=permissive: first set "
            "AllowEnablingPermissiveMutualTLS = true in the mesh config entry"
        )
