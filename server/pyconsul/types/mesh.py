"""RPC records for the service mesh: certificates, federation and central config.

Wire names and fields follow ``rpc-schema.json``. The reply records omit Consul's
``QueryMeta`` fields, such as the index, because the generic ``Reply`` class carries
them. Times are in nanoseconds since the Unix epoch.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from pyconsul.types.config_entries import GatewayService
from pyconsul.types.field_table import Trait
from pyconsul.types.gotime import Time
from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.proxy_config import (
    AccessLogsConfig,
    ExposeConfig,
    MeshGatewayConfig,
    TransparentProxyConfig,
)
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    Record,
)
from pyconsul.types.wire_fields import wire_name
from pyconsul_support.redaction import SecretStr, hide_secrets

# -- the certificate authority


@hide_secrets
class CARoot(Record, frozen=True, kw_only=True):
    """A root certificate of the service mesh CA; keys and certificates are in PEM."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    serial_number: int = 0
    signing_key_id: str = msgspec.field(name="SigningKeyID", default="")
    external_trust_domain: str = ""
    not_before: Time = Time(0)
    not_after: Time = Time(0)
    root_cert: str = ""
    intermediate_certs: list[str] | None = None
    signing_cert: str = ""
    signing_key: SecretStr = ""
    active: bool = False
    rotated_out_at: Time = Time(0)
    private_key_type: str = ""
    private_key_bits: int = 0
    create_index: int = 0
    modify_index: int = 0


class CARoots(Record, frozen=True, kw_only=True):
    """Reply of ``ConnectCA.Roots`` (``IndexedCARoots`` on the wire)."""

    active_root_id: str = msgspec.field(name="ActiveRootID", default="")
    trust_domain: str = ""
    roots: list[CARoot] | None = None


class CAConfiguration(Record, frozen=True, kw_only=True):
    """The CA configuration; ``config`` holds the provider-specific settings."""

    cluster_id: str = msgspec.field(name="ClusterID", default="")
    provider: str = ""
    config: dict[str, Any] | None = None
    state: dict[str, str] | None = None
    force_without_cross_signing: bool = False
    create_index: int = 0
    modify_index: int = 0


@hide_secrets
class CAProviderState(Record, frozen=True, kw_only=True):
    """The private key and certificates with which the built-in CA provider signs.

    The API never returns the private key.
    """

    id: str = msgspec.field(name="ID", default="")
    private_key: SecretStr = ""
    root_cert: str = ""
    intermediate_cert: str = ""
    create_index: int = 0
    modify_index: int = 0


class CASignRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ConnectCA.Sign`` and ``AutoEncrypt.Sign``; ``csr`` is PEM."""

    csr: str = msgspec.field(name="CSR", default="")


@hide_secrets
class IssuedCert(Record, frozen=True, kw_only=True):
    """A leaf certificate for a service or an agent.

    ``cert_pem`` holds the leaf certificate, followed by its intermediate certificates.
    ``ConnectCA.Sign`` leaves the private key empty, because only the requester has it.
    """

    serial_number: str = ""
    cert_pem: str = msgspec.field(name="CertPEM", default="")
    private_key_pem: SecretStr = msgspec.field(name="PrivateKeyPEM", default="")
    service: str = ""
    service_uri: str = msgspec.field(name="ServiceURI", default="")
    agent: str = ""
    agent_uri: str = msgspec.field(name="AgentURI", default="")
    valid_after: Time = Time(0)
    valid_before: Time = Time(0)
    create_index: int = 0
    modify_index: int = 0


class SignedResponse(Record, frozen=True, kw_only=True):
    """Reply of ``AutoEncrypt.Sign``: the certificate and CA roots for an agent's TLS.

    ``manual_ca_roots`` are the CAs that issued the servers' own certificates.
    """

    issued_cert: IssuedCert = IssuedCert()
    connect_ca_roots: CARoots = msgspec.field(name="ConnectCARoots", default=CARoots())
    manual_ca_roots: list[str] | None = msgspec.field(
        name="ManualCARoots", default=None
    )
    gossip_key: str = ""
    verify_server_hostname: bool = False


class CARequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ConnectCA.ConfigurationSet``, and the body of CA Raft commands.

    Root certificates are written with check-and-set. The ``roots`` field replaces the
    stored certificates only if the ``index`` field equals the Raft index at which the
    stored certificates were last written.
    """

    op: str = ""
    index: int = 0
    roots: list[CARoot] | None = None
    config: CAConfiguration | None = None
    provider_state: CAProviderState | None = None


# -- federation


class FederationState(Record, frozen=True, kw_only=True):
    """The mesh gateways that a datacenter advertises to other datacenters."""

    datacenter: str = ""
    mesh_gateways: list[CheckServiceNode] = msgspec.field(
        default_factory=list[CheckServiceNode]
    )
    updated_at: Time = Time(0)
    primary_modify_index: int = 0
    create_index: int = 0
    modify_index: int = 0


class FederationStateRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``FederationState.Apply``; ``op`` is ``upsert`` or ``delete``."""

    op: str = ""
    state: FederationState = FederationState()


class FederationStateQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``FederationState.Get``."""

    target_datacenter: str = ""
    """The datacenter whose state is read."""
    is_from_consul: bool = False
    """Whether the two datacenters have each other's names on the wire."""


# -- gateways


class ServiceInfo(Record, frozen=True, kw_only=True):
    """One instance of a service that a gateway serves, with its node and checks.

    The ``gateway_service`` field associates the gateway with the service. If the
    service has no instances, only that field is set.
    """

    node: Node | None = None
    service: NodeService | None = None
    checks: list[HealthCheck] = msgspec.field(default_factory=list[HealthCheck])
    gateway_service: GatewayService | None = None


# -- proxy settings from config entries


class ConfigEntryListAllRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.ListAll``; empty ``kinds`` lists all kinds."""

    kinds: list[str] | None = None


class ServiceID(Record, frozen=True, kw_only=True):
    """The ID of a service in an RPC message; an upstream's ID is its service name."""

    id: str = msgspec.field(name="ID", default="")


class ServiceName(Record, frozen=True, kw_only=True):
    """The name of a service, as Consul nests it in other records."""

    name: str = ""


class PeeredName(Record, frozen=True, kw_only=True):
    """The name of a local service, or of a service that a peer exports."""

    service_name: ServiceName = ServiceName()
    peer: str = ""


class ServiceConfigRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ConfigEntry.ResolveServiceConfig``: a proxy's central
    configuration.

    ``mesh_gateway`` and ``mode`` are the mesh gateway mode and the proxy mode from the
    proxy's own registration. Each generation of agents lists the proxy's upstreams in
    another field: ``upstream_service_names``, which can name peers, or else
    ``upstream_ids``, or ``upstreams`` before Consul 1.9.
    """

    name: str = ""
    mesh_gateway: MeshGatewayConfig = MeshGatewayConfig()
    mode: str = ""
    upstream_ids: list[ServiceID] | None = msgspec.field(
        name="UpstreamIDs", default=None
    )
    upstreams: list[str] | None = None
    upstream_service_names: list[PeeredName] | None = None


class PeeredUpstreamConfig(Record, frozen=True, kw_only=True):
    """Like ``OpaqueUpstreamConfig``, but the upstream can be a service of a peer."""

    upstream: PeeredName = PeeredName()
    config: dict[str, Any] | None = None


class OpaqueUpstreamConfig(Record, frozen=True, kw_only=True):
    """The ID of one upstream service, with the proxy settings for that upstream.

    ``config`` holds the settings as a free-form map with ``snake_case`` keys.
    """

    upstream: ServiceID = ServiceID()
    config: dict[str, Any] | None = None


class ServiceConfig(Record, frozen=True, kw_only=True):
    """A proxy's central configuration: the reply of
    ``ConfigEntry.ResolveServiceConfig``.

    Its wire name is ``ServiceConfigResponse``. If the request listed the upstreams by
    name, their settings are in ``upstream_configs``. If it listed them by ID, they are
    in ``upstream_id_configs``. ``peered_configs`` answers ``upstream_service_names``,
    and takes the place of ``upstream_configs`` on the wire.
    """

    proxy_config: dict[str, Any] | None = None
    upstream_configs: dict[str, dict[str, Any]] | None = None
    upstream_id_configs: list[OpaqueUpstreamConfig] | None = msgspec.field(
        name="UpstreamIDConfigs", default=None
    )
    peered_configs: Annotated[list[PeeredUpstreamConfig] | None, Trait.NEWER] = None
    mesh_gateway: MeshGatewayConfig = MeshGatewayConfig()
    expose: ExposeConfig = ExposeConfig()
    transparent_proxy: TransparentProxyConfig = TransparentProxyConfig()
    mode: str = ""
    mutual_tls_mode: Annotated[str, Trait.NEWER] = msgspec.field(
        name="MutualTLSMode", default=""
    )
    access_logs: Annotated[AccessLogsConfig | None, Trait.NEWER] = None
    destination: Annotated[dict[str, Any] | None, Trait.NEWER] = None
    """The ``Destination`` of ``service-defaults``, which Consul's gateways read."""
    envoy_extensions: Annotated[list[dict[str, Any]] | None, Trait.NEWER] = None


class ManualIPsRequest(WriteOptions, frozen=True, kw_only=True):
    """Request to replace the manual virtual IPs of a service."""

    service: str = ""
    manual_vips: list[str] | None = wire_name("ManualVIPs", None)


class ManualIPsResult(Record, frozen=True, kw_only=True):
    """Whether the service has a virtual IP, and which services lost an address."""

    found: bool = False
    unassigned_from: list[PeeredName] | None = None
