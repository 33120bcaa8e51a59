"""The ``proxy-defaults`` config entry."""

from __future__ import annotations

from typing import Annotated, ClassVar

from pyconsul.entry_kinds.base import Entry, Find, Role, check_choice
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
