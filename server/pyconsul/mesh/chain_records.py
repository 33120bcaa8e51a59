"""Wire records of discovery chains, which describe how a service is routed.

Wire names and fields follow ``rpc-schema.json``, and durations are in nanoseconds.
Graph nodes refer to each other and to their targets by ID. HTTP responses list the
fields in the order of their declaration.
"""

from __future__ import annotations

from typing import Annotated

from msgspec.structs import force_setattr

from pyconsul.entry_kinds.proxies import EnvoyExtension, Prioritization
from pyconsul.entry_kinds.service_resolver import LoadBalancer, ServiceResolverSubset
from pyconsul.entry_kinds.service_router import ServiceRoute
from pyconsul.entry_kinds.service_splitter import ServiceSplit
from pyconsul.types.catalog_keys import LOCAL, Scope, ScopedName
from pyconsul.types.field_table import Trait
from pyconsul.types.messages import QueryOptions
from pyconsul.types.proxy_config import MeshGatewayConfig, TransparentProxyConfig
from pyconsul.types.records import Duration, Record
from pyconsul.types.wire_fields import Newer, Shown, wire_name

LAMBDA = "builtin/aws/lambda"
"""The only Envoy extension that changes the callers of its service."""


class DiscoveryChainRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``DiscoveryChain.Get``.

    An ``override_*`` field that is empty or zero is ignored.
    """

    name: str = ""
    evaluate_in_datacenter: str = ""
    evaluate_in_namespace: str = ""
    override_mesh_gateway: MeshGatewayConfig = MeshGatewayConfig()
    override_protocol: str = ""
    override_connect_timeout: int = 0
    evaluate_in_partition: Newer[str | None] = None
    """If set, as by Consul 1.11 and the HTTP API, IDs include the partition."""

    def __post_init__(self) -> None:
        # An empty value would be omitted when the request is forwarded.
        if self.evaluate_in_partition == "":
            force_setattr(self, "evaluate_in_partition", "default")


class DiscoveryRoute(Record, frozen=True, kw_only=True):
    """A compiled route, with the ID of the next graph node."""

    definition: ServiceRoute | None = None
    next_node: Shown[str] = ""


class DiscoverySplit(Record, frozen=True, kw_only=True):
    """One traffic split: a weight in percent and the ID of the next graph node.

    For a caller that expects Consul 1.10, ``definition`` is set only if the split
    modifies headers. It includes the header modifications of any outer splits.
    """

    definition: Annotated[ServiceSplit | None, Trait.NEWER] = None
    weight: float = 0.0
    next_node: Shown[str] = ""


class DiscoveryFailover(Record, frozen=True, kw_only=True):
    """The IDs of the targets to try, in order, if the primary one has no instance."""

    targets: Shown[list[str] | None] = None


class DiscoveryResolver(Record, frozen=True, kw_only=True):
    """The step of a discovery chain that selects the instances of a service.

    ``default`` is true if no ``service-resolver`` config entry defines the step.
    """

    connect_timeout: Duration = 0
    request_timeout: Newer[Duration] = 0
    default: bool = False
    target: Shown[str] = ""
    failover: DiscoveryFailover | None = None


class DiscoveryGraphNode(Record, frozen=True, kw_only=True):
    """A node in the graph of a discovery chain.

    ``type`` is ``router``, ``splitter`` or ``resolver``.
    """

    type: Shown[str] = ""
    name: Shown[str] = ""
    routes: list[DiscoveryRoute] | None = None
    splits: list[DiscoverySplit] | None = None
    resolver: DiscoveryResolver | None = None
    load_balancer: LoadBalancer | None = None


class DiscoveryTarget(Record, frozen=True, kw_only=True):
    """A set of service instances to which a discovery chain resolves."""

    connect_timeout: Duration = 0
    id: Shown[str] = wire_name("ID", "")
    service: Shown[str] = ""
    service_subset: str = ""
    namespace: Shown[str] = ""
    partition: Newer[str] = ""
    peer: Newer[str] = ""
    datacenter: str = ""
    mesh_gateway: Shown[MeshGatewayConfig] = MeshGatewayConfig()
    subset: Shown[ServiceResolverSubset] = ServiceResolverSubset()
    transparent_proxy: Newer[TransparentProxyConfig | None] = None
    external: bool = False
    sni: str = wire_name("SNI", "")
    name: str = ""
    prioritize_by_locality: Newer[Prioritization | None] = None

    @property
    def destination(self) -> ScopedName:
        """The target's service."""
        return ScopedName(self.service, Scope(self.peer) if self.peer else LOCAL)


class CompiledDiscoveryChain(Record, frozen=True, kw_only=True):
    """The compiled routing graph of a service, with its nodes and targets by ID.

    ``default`` is true if the service has no router, splitter or resolver entry.
    ``service_meta`` is the ``Meta`` of its ``service-defaults`` entry. Only HTTP
    responses and replies to Consul 1.11 or later set ``partition``.
    """

    service_name: Shown[str] = ""
    namespace: Shown[str] = ""
    partition: Newer[str] = ""
    datacenter: Shown[str] = ""
    customization_hash: str = ""
    default: Newer[bool] = False
    service_meta: Newer[dict[str, str] | None] = None
    protocol: Shown[str] = ""
    envoy_extensions: Newer[list[EnvoyExtension] | None] = None
    start_node: Shown[str] = ""
    nodes: dict[str, DiscoveryGraphNode] | None = None
    targets: dict[str, DiscoveryTarget] | None = None
    auto_virtual_ips: Newer[list[str] | None] = wire_name("AutoVirtualIPs", None)
    manual_virtual_ips: Newer[list[str] | None] = wire_name("ManualVirtualIPs", None)


class DiscoveryChain(Record, frozen=True, kw_only=True):
    """Reply of ``DiscoveryChain.Get`` (``DiscoveryChainResponse`` on the wire).

    ``entries`` is a pyconsul extension that lists the config entries used, as
    ``KIND/NAME``.
    """

    chain: CompiledDiscoveryChain | None = None
    entries: list[str] | None = None
