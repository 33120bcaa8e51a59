"""The ``proxy-defaults`` config entry.

The key ``protocol`` of its ``Config`` can have any case, but the frozen log rules read
only this spelling. The leader therefore stores a copy under it, which responses omit.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from pyconsul.entry_kinds.base import Entry, Find, Role, check_choice
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.proxies import (
    FAILOVER_POLICY,
    ByLocality,
    EnvoyExtensions,
    FailoverPolicy,
    check_mtls_change,
    check_prioritization,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.proxy_config import (
    MTLS_MODES,
    AccessLogsConfig,
    ExposeConfig,
    MeshGatewayConfig,
    TransparentProxyConfig,
)
from pyconsul.types.wire_fields import Newer, Plain, Shown, wire_name


class ProxyDefaults(Entry, frozen=True, kw_only=True):
    """Sets the defaults of all proxies."""

    KIND = "proxy-defaults"
    PURPOSE = "defaults for all proxies"
    EXAMPLE: ClassVar[Plain] = {"Config": {"protocol": "http"}}
    READ_PERMISSION = ""
    ROLES = Role.CHAIN_INPUT
    FIXED_NAME = "global"
    WRITE_ORDER = 0
    PACKED = True
    DERIVED_FIELDS = ("Protocol",)

    name: Shown[str] = ""
    """Required. It must be `global`."""
    config: Shown[Plain | None] = None
    """[Proxy settings](reference/envoy.md#proxy-settings), such as `protocol`."""
    mode: str = ""
    """`direct`, or `transparent` for a [transparent
    proxy](how-to/mesh/envoy.md#transparent-proxy).
    """
    transparent_proxy: Shown[TransparentProxyConfig] = TransparentProxyConfig()
    """Settings for transparent proxies."""
    mesh_gateway: Shown[MeshGatewayConfig] = MeshGatewayConfig()
    """How connections reach other datacenters."""
    expose: Shown[ExposeConfig] = ExposeConfig()
    """HTTP paths that the sidecar serves without mTLS."""
    mutual_tls_mode: Newer[str] = wire_name("MutualTLSMode", "")
    """`strict` (the default) or
    [`permissive`](reference/config-entries.md#permissive-mtls).
    """
    access_logs: Newer[AccessLogsConfig | None] = None
    """Envoy access logs for all sidecars and gateways. If a proxy's registration has an
    `access_logs` block, the proxy uses that block instead.
    """
    envoy_extensions: EnvoyExtensions = None
    """Envoy extensions for all proxies. They run before those of `service-defaults`."""
    failover_policy: Annotated[FailoverPolicy | None, FAILOVER_POLICY] = None
    prioritize_by_locality: ByLocality = None
    """The default for services whose `service-resolver` does not set it."""

    @property
    def default_protocol(self) -> str:
        """The protocol of the services that set none, or ``""``."""
        return protocol_in(self.config or {})

    def validate(self) -> None:
        """Validate the settings that are passed to Envoy."""
        super().validate()
        check_choice("MutualTLSMode", self.mutual_tls_mode, *MTLS_MODES)
        check_prioritization(self.prioritize_by_locality)
        if self.access_logs and (problem := self.access_logs.problem()):
            raise ConsulError(f"AccessLogs: {problem}")

    def validate_change(self, find: Find) -> None:
        """Check a change to permissive mTLS."""
        old = find(ProxyDefaults, self.name) or ProxyDefaults()
        check_mtls_change(old.mutual_tls_mode, self.mutual_tls_mode, find)


def protocol_in(config: Plain) -> str:
    """Return the protocol in a ``Config`` map, or ``""``. The lower-case key wins."""
    protocol = config.get("protocol", _under_other_spelling(config))
    return protocol if isinstance(protocol, str) else ""


def with_protocol_copy(fields: Plain) -> Plain:
    """Return an entry's fields with the protocol under the key that log rules read."""
    config = as_map(fields.get("Config"))
    if "protocol" in config or not (protocol := _under_other_spelling(config)):
        return fields
    return fields | {"Config": config | {"protocol": protocol}}


def without_protocol_copy(fields: Plain) -> Plain:
    """Reverse ``with_protocol_copy``, so that Terraform reads back what it wrote."""
    config = dict(as_map(fields.get("Config")))
    copy = config.pop("protocol", None)
    is_copy = copy and copy == _under_other_spelling(config)
    return fields | {"Config": config} if is_copy else fields


def _under_other_spelling(config: Plain) -> str:
    keys = [key for key in config if key.lower() == "protocol"]
    value = config[min(keys)] if keys else None  # Servers order a map differently.
    return value.lower() if isinstance(value, str) else ""
