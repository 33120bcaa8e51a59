"""Wire records of discovery chains, which describe how a service is routed.

Wire names and fields follow ``rpc-schema.json``, and durations are in nanoseconds.
Graph nodes refer to each other and to their targets by ID.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from pyconsul.types.field_table import Trait
from pyconsul.types.mesh import MeshGatewayConfig
from pyconsul.types.messages import QueryOptions
from pyconsul.types.records import Record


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


# -- routes


class ServiceRouteHTTPMatchHeader(Record, frozen=True, kw_only=True):
    """A route's match condition on one HTTP request header."""

    name: str = ""
    present: bool = False
    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    regex: str = ""
    invert: bool = False


class ServiceRouteHTTPMatchQueryParam(Record, frozen=True, kw_only=True):
    """A route's match condition on one query parameter."""

    name: str = ""
    present: bool = False
    exact: str = ""
    regex: str = ""


class ServiceRouteHTTPMatch(Record, frozen=True, kw_only=True):
    """Matches HTTP requests by path, headers, query parameters and method."""

    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    case_insensitive: Annotated[bool, Trait.NEWER] = False
    header: list[ServiceRouteHTTPMatchHeader] | None = None
    query_param: list[ServiceRouteHTTPMatchQueryParam] | None = None
    methods: list[str] | None = None


class ServiceRouteMatch(Record, frozen=True, kw_only=True):
    """The criteria that select the requests for a route."""

    http: ServiceRouteHTTPMatch | None = msgspec.field(name="HTTP", default=None)


class HTTPHeaderModifiers(Record, frozen=True, kw_only=True):
    """The headers to append to, replace in and remove from a request or response."""

    add: dict[str, str] | None = None
    set: dict[str, str] | None = None
    remove: list[str] | None = None


class ServiceRouteDestination(Record, frozen=True, kw_only=True):
    """A route's destination service, with its rewrite, timeout and retry settings."""

    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    prefix_rewrite: str = ""
    request_timeout: int = 0
    num_retries: int = 0
    retry_on_connect_failure: bool = False
    retry_on_status_codes: list[int] | None = None
    retry_on: Annotated[list[str] | None, Trait.NEWER] = None
    idle_timeout: Annotated[int, Trait.NEWER] = 0
    request_headers: Annotated[HTTPHeaderModifiers | None, Trait.NEWER] = None
    response_headers: Annotated[HTTPHeaderModifiers | None, Trait.NEWER] = None


class ServiceRoute(Record, frozen=True, kw_only=True):
    """One route of a ``service-router`` config entry."""

    match: ServiceRouteMatch | None = None
    destination: ServiceRouteDestination | None = None


class DiscoveryRoute(Record, frozen=True, kw_only=True):
    """A compiled route, with the ID of the next graph node."""

    definition: ServiceRoute | None = None
    next_node: str = ""


# -- load balancing


class RingHashConfig(Record, frozen=True, kw_only=True):
    """The ring size limits of the ``ring_hash`` load balancing policy."""

    minimum_ring_size: int = 0
    maximum_ring_size: int = 0


class LeastRequestConfig(Record, frozen=True, kw_only=True):
    """The number of candidate instances that the ``least_request`` policy compares."""

    choice_count: int = 0


class CookieConfig(Record, frozen=True, kw_only=True):
    """The settings of the cookie that a hash policy uses."""

    session: bool = False
    ttl: int = msgspec.field(name="TTL", default=0)
    path: str = ""


class HashPolicy(Record, frozen=True, kw_only=True):
    """Selects the request attribute that hash-based load balancing uses."""

    field: str = ""
    field_value: str = ""
    cookie_config: CookieConfig | None = None
    source_ip: bool = msgspec.field(name="SourceIP", default=False)
    terminal: bool = False


class LoadBalancer(Record, frozen=True, kw_only=True):
    """The load balancing policy for choosing a service instance."""

    policy: str = ""
    ring_hash_config: RingHashConfig | None = None
    least_request_config: LeastRequestConfig | None = None
    hash_policies: list[HashPolicy] | None = None


# -- the chain


class ServiceSplit(Record, frozen=True, kw_only=True):
    """One split of a ``service-splitter`` config entry."""

    weight: float = 0.0
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    request_headers: Annotated[HTTPHeaderModifiers | None, Trait.NEWER] = None
    response_headers: Annotated[HTTPHeaderModifiers | None, Trait.NEWER] = None


class DiscoverySplit(Record, frozen=True, kw_only=True):
    """One traffic split: a weight in percent and the ID of the next graph node.

    ``definition`` is set only if the split modifies headers. If splitters are nested,
    ``definition`` also includes the header modifications of the outer splits.
    """

    definition: Annotated[ServiceSplit | None, Trait.NEWER] = None
    weight: float = 0.0
    next_node: str = ""


class DiscoveryFailover(Record, frozen=True, kw_only=True):
    """The IDs of the targets to try, in order, if the primary target has no
    instance.
    """

    targets: list[str] | None = None


class DiscoveryResolver(Record, frozen=True, kw_only=True):
    """The step of a discovery chain that selects the instances of a service.

    ``default`` is true if no ``service-resolver`` config entry defines the step.
    """

    default: bool = False
    connect_timeout: int = 0
    request_timeout: Annotated[int, Trait.NEWER] = 0
    target: str = ""
    failover: DiscoveryFailover | None = None


class DiscoveryGraphNode(Record, frozen=True, kw_only=True):
    """A node in the graph of a discovery chain.

    ``type`` is ``router``, ``splitter`` or ``resolver``.
    """

    type: str = ""
    name: str = ""
    routes: list[DiscoveryRoute] | None = None
    splits: list[DiscoverySplit] | None = None
    resolver: DiscoveryResolver | None = None
    load_balancer: LoadBalancer | None = None


class ServiceResolverSubset(Record, frozen=True, kw_only=True):
    """The filter that selects a subset of a service's instances."""

    filter: str = ""
    only_passing: bool = False


class DiscoveryTarget(Record, frozen=True, kw_only=True):
    """A set of service instances to which a discovery chain resolves."""

    id: str = msgspec.field(name="ID", default="")
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    datacenter: str = ""
    mesh_gateway: MeshGatewayConfig = MeshGatewayConfig()
    subset: ServiceResolverSubset = ServiceResolverSubset()
    connect_timeout: int = 0
    external: bool = False
    sni: str = msgspec.field(name="SNI", default="")
    name: str = ""


class CompiledDiscoveryChain(Record, frozen=True, kw_only=True):
    """The compiled routing graph of a service, with its nodes and targets by ID.

    ``default`` is true if the service has no router, splitter or resolver entry.
    ``service_meta`` is the ``Meta`` of its ``service-defaults`` entry.
    """

    service_name: str = ""
    default: Annotated[bool, Trait.NEWER] = False
    service_meta: Annotated[dict[str, str] | None, Trait.NEWER] = None
    namespace: str = ""
    datacenter: str = ""
    customization_hash: str = ""
    protocol: str = ""
    start_node: str = ""
    nodes: dict[str, DiscoveryGraphNode] | None = None
    targets: dict[str, DiscoveryTarget] | None = None
    auto_virtual_ips: Annotated[list[str] | None, Trait.NEWER] = msgspec.field(
        name="AutoVirtualIPs", default=None
    )


class DiscoveryChain(Record, frozen=True, kw_only=True):
    """Reply of ``DiscoveryChain.Get`` (``DiscoveryChainResponse`` on the wire).

    ``entries`` is a pyconsul extension that lists the config entries used, as
    ``KIND/NAME``.
    """

    chain: CompiledDiscoveryChain | None = None
    entries: list[str] | None = None
