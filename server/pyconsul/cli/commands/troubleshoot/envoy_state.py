"""Parse the responses of Envoy's admin interface. This module performs no I/O.

Only the declared fields are decoded, so the ACL token in the bootstrap configuration
never becomes part of the result.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import NamedTuple

import msgspec
from msgspec import Struct

CONFIG = "/config_dump"
HOSTS = "/clusters?format=json"
CERTIFICATES = "/certs"
STATS = (
    "/stats?usedonly&filter=connected_state|update_rejected|ssl.fail_verify"
    "|ssl.handshake|upstream_cx_rx_bytes_total|upstream_rq_403|upstream_rq_completed"
)
PATHS = (CONFIG, HOSTS, CERTIFICATES, STATS)
OUTBOUND_LISTENER = "outbound_listener"

_LISTENER_ID = re.compile(r"(prepared_query:)?[^:]*")
_SPIFFE_ID = re.compile(r"spiffe://([^/]+)/(?:ap/[^/]+/)?ns/[^/]+/dc/([^/]+)/svc/(.+)")
_IMPORTED = re.compile(r"([^~]+)\.default\.([^.]+)\.external\.[^~]*$")
_STAT = re.compile(rb"^(\S+): (\d{1,20})$", re.MULTILINE)


class _Range(Struct, frozen=True):
    address_prefix: str = ""
    prefix_len: int = 0


class _Match(Struct, frozen=True):
    prefix_ranges: tuple[_Range, ...] = ()


class _Named(Struct, frozen=True):
    name: str = ""
    weight: int = 0


class _Weighted(Struct, frozen=True):
    clusters: tuple[_Named, ...] = ()


class _Action(Struct, frozen=True):
    cluster: str = ""
    weighted_clusters: _Weighted = _Weighted()

    def clusters(self) -> list[str]:
        splits = [
            split.name for split in self.weighted_clusters.clusters if split.weight
        ]
        return [self.cluster] if self.cluster else splits


class _Route(Struct, frozen=True):
    route: _Action = _Action()


class _VirtualHost(Struct, frozen=True):
    routes: tuple[_Route, ...] = ()


class _RouteTable(Struct, frozen=True):
    name: str = ""
    virtual_hosts: tuple[_VirtualHost, ...] = ()


class _Rds(Struct, frozen=True):
    route_config_name: str = ""


class _FilterConfig(_Action, frozen=True):
    route_config: _RouteTable = _RouteTable()
    rds: _Rds = _Rds()


class _Filter(Struct, frozen=True):
    typed_config: _FilterConfig = _FilterConfig()


class _Chain(Struct, frozen=True):
    filter_chain_match: _Match = _Match()
    filters: tuple[_Filter, ...] = ()


class _Listener(Struct, frozen=True):
    traffic_direction: str = ""
    filter_chains: tuple[_Chain, ...] = ()


class _ListenerState(Struct, frozen=True):
    listener: _Listener = _Listener()


class _Rejection(Struct, frozen=True):
    details: str = ""


class _DynamicListener(Struct, frozen=True):
    name: str = ""
    active_state: _ListenerState | None = None
    warming_state: _ListenerState | None = None
    error_state: _Rejection | None = None


class _Exact(Struct, frozen=True):
    exact: str = ""


class _SanMatcher(Struct, frozen=True):
    matcher: _Exact = _Exact()


class _Validation(Struct, frozen=True):
    match_typed_subject_alt_names: tuple[_SanMatcher, ...] = ()


class _CommonTls(Struct, frozen=True):
    validation_context: _Validation = _Validation()


class _Tls(Struct, frozen=True):
    common_tls_context: _CommonTls = _CommonTls()


class _Socket(Struct, frozen=True):
    typed_config: _Tls = _Tls()


class _Cluster(Struct, frozen=True):
    name: str = ""
    type: str = ""
    transport_socket: _Socket = _Socket()


class _DynamicCluster(Struct, frozen=True):
    cluster: _Cluster = _Cluster()


class _DynamicRoutes(Struct, frozen=True):
    route_config: _RouteTable = _RouteTable()


class _Node(Struct, frozen=True):
    id: str = ""
    cluster: str = ""


class _Bootstrap(Struct, frozen=True):
    node: _Node = _Node()


class _Section(Struct, frozen=True):
    bootstrap: _Bootstrap | None = None
    dynamic_listeners: tuple[_DynamicListener, ...] = ()
    dynamic_active_clusters: tuple[_DynamicCluster, ...] = ()
    dynamic_route_configs: tuple[_DynamicRoutes, ...] = ()


class _Dump(Struct, frozen=True):
    configs: tuple[_Section, ...]


class _SocketAddress(Struct, frozen=True):
    address: str = ""
    port_value: int = 0


class _Pipe(Struct, frozen=True):
    path: str = ""


class _Address(Struct, frozen=True):
    socket_address: _SocketAddress = _SocketAddress()
    pipe: _Pipe = _Pipe()


class _Health(Struct, frozen=True):
    eds_health_status: str = ""
    failed_outlier_check: bool = False


class _Counter(Struct, frozen=True):
    name: str = ""
    value: int = 0


class Host(Struct, frozen=True):
    """An endpoint of an Envoy cluster."""

    address: _Address = _Address()
    health_status: _Health = _Health()
    stats: tuple[_Counter, ...] = ()

    def __str__(self) -> str:
        """Return the endpoint's address."""
        tcp = self.address.socket_address
        return self.address.pipe.path or f"{tcp.address}:{tcp.port_value}"

    @property
    def passes_checks(self) -> bool:
        """Whether the catalog's health checks let the endpoint receive traffic."""
        return self.health_status.eds_health_status not in ("UNHEALTHY", "DRAINING")

    @property
    def is_ejected(self) -> bool:
        """Whether Envoy avoids the endpoint because of its recent failures."""
        return self.health_status.failed_outlier_check

    @property
    def never_connected(self) -> bool:
        """Whether Envoy has tried to connect, and every attempt has failed."""
        counters = {counter.name: counter.value for counter in self.stats}
        return 0 < counters.get("cx_total", 0) <= counters.get("cx_connect_fail", 0)


class _ClusterStatus(Struct, frozen=True):
    name: str = ""
    host_statuses: tuple[Host, ...] = ()


class _Statuses(Struct, frozen=True):
    cluster_statuses: tuple[_ClusterStatus, ...] = ()


class _San(Struct, frozen=True):
    uri: str = ""


class Certificate(Struct, frozen=True):
    """A certificate that Envoy has loaded."""

    subject_alt_names: tuple[_San, ...] = ()
    valid_from: datetime | None = None
    expiration_time: datetime | None = None


class _Context(Struct, frozen=True):
    ca_cert: tuple[Certificate, ...] = ()
    cert_chain: tuple[Certificate, ...] = ()


class _Contexts(Struct, frozen=True):
    certificates: tuple[_Context, ...] = ()


class Target(NamedTuple):
    """A service that receives an upstream's traffic."""

    service: str
    datacenter: str = ""
    """Empty for the proxy's own datacenter."""
    peer: str | None = None
    """``None`` in this cluster, and empty if Envoy does not name the peer."""

    def __str__(self) -> str:
        """Return the name that messages use."""
        if self.peer is not None:
            return f"{self.service} in {f'peer {self.peer}' if self.peer else 'a peer'}"
        return self.service + (f" in {self.datacenter}" if self.datacenter else "")


class Cluster(NamedTuple):
    """An active Envoy cluster."""

    name: str
    targets: tuple[Target, ...]
    """The primary service, followed by its failover targets."""
    hosts: tuple[Host, ...] | None
    """``None`` if the cluster has no list of endpoints, as with direct dialing."""


class Upstream(NamedTuple):
    """An explicit upstream's listener, or a filter chain of a transparent proxy."""

    listener: str
    clusters: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    """The destination addresses that a transparent proxy matches."""
    missing_routes: str = ""
    """The name of a route configuration that the listener needs and Envoy lacks."""
    is_listening: bool = True

    @property
    def id(self) -> str:
        """The value of ``-upstream-envoy-id``."""
        return listener_id(self.listener)

    def matches(self, ip: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
        """Return whether a transparent proxy sends connections to ``ip`` here."""
        return any(ip in ipaddress.ip_network(cidr, False) for cidr in self.addresses)


class ProxyState(NamedTuple):
    """What one Envoy reports about itself."""

    service: str
    upstreams: list[Upstream]
    clusters: dict[str, Cluster]
    rejected_listeners: dict[str, str]
    """Envoy's error message for each listener whose latest version it rejected."""
    is_transparent: bool
    leaves: frozenset[Certificate]
    roots: frozenset[Certificate]
    stats: dict[str, int]
    proxy_id: str = ""


def listener_id(listener: str) -> str:
    """Return a listener's name without its address."""
    match = _LISTENER_ID.match(listener)
    return match[0] if match else listener


def parse(responses: Mapping[str, bytes]) -> ProxyState:
    """Combine the response to each of ``PATHS``; raise ``ValueError`` if invalid."""
    try:
        sections = msgspec.json.decode(responses[CONFIG], type=_Dump).configs
        # Envoy writes 64-bit counters as strings.
        statuses = msgspec.json.decode(responses[HOSTS], type=_Statuses, strict=False)
        contexts = msgspec.json.decode(responses[CERTIFICATES], type=_Contexts)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None
    nodes = [section.bootstrap.node for section in sections if section.bootstrap]
    if not nodes:
        raise ValueError("the configuration dump has no bootstrap section")
    mesh = [item for item in contexts.certificates if any(map(_uri, item.cert_chain))]
    leaves = frozenset(leaf for context in mesh for leaf in context.cert_chain)
    identity = next(
        filter(None, (_SPIFFE_ID.match(_uri(leaf)) for leaf in leaves)), None
    )
    hosts = {status.name: status.host_statuses for status in statuses.cluster_statuses}
    # Envoy repeats each rejection in an entry without a name.
    listeners = [
        item for part in sections for item in part.dynamic_listeners if item.name
    ]
    tables = {
        item.route_config.name: item.route_config
        for section in sections
        for item in section.dynamic_route_configs
    }
    return ProxyState(
        service=nodes[0].cluster,
        proxy_id=nodes[0].id,
        upstreams=[item for each in listeners for item in _upstreams(each, tables)],
        clusters={
            item.cluster.name: _cluster(item.cluster, hosts, identity)
            for section in sections
            for item in section.dynamic_active_clusters
        },
        rejected_listeners={
            item.name: item.error_state.details
            for item in listeners
            if item.error_state
        },
        is_transparent=any(
            listener_id(item.name) == OUTBOUND_LISTENER for item in listeners
        ),
        leaves=leaves,
        roots=frozenset(root for context in mesh for root in context.ca_cert),
        stats={
            name.decode(errors="replace"): int(value)
            for name, value in _STAT.findall(responses[STATS])
        },
    )


def _uri(certificate: Certificate) -> str:
    return next((san.uri for san in certificate.subject_alt_names if san.uri), "")


def _upstreams(
    listener: _DynamicListener, tables: Mapping[str, _RouteTable]
) -> Iterator[Upstream]:
    name, state = listener.name, listener.active_state or listener.warming_state
    is_transparent = listener_id(name) == OUTBOUND_LISTENER
    if state is None:
        is_inbound = name.startswith(("public_listener:", "exposed_path_"))
        if listener.error_state and not is_inbound and not is_transparent:
            yield Upstream(name, is_listening=False)
        return
    if state.listener.traffic_direction == "INBOUND":
        return
    chains = state.listener.filter_chains
    groups = [(chain,) for chain in chains] if is_transparent else [chains]
    for group in groups:
        addresses = tuple(
            _cidr(match)
            for chain in group
            for match in chain.filter_chain_match.prefix_ranges
        )
        if is_transparent and not addresses:
            continue  # This chain passes traffic that leaves the mesh.
        clusters: list[str] = []
        missing = ""
        for config in (item.typed_config for chain in group for item in chain.filters):
            dynamic = config.rds.route_config_name
            if dynamic and dynamic not in tables:
                missing = dynamic
            clusters += config.clusters()
            for host in tables.get(dynamic, config.route_config).virtual_hosts:
                clusters += (to for item in host.routes for to in item.route.clusters())
        is_listening = listener.active_state is not None
        unique = tuple(dict.fromkeys(clusters))
        yield Upstream(name, unique, addresses, missing, is_listening)


def _cidr(match: _Range) -> str:
    network = ipaddress.ip_network((match.address_prefix, match.prefix_len), False)
    return match.address_prefix if network.num_addresses == 1 else str(network)


def _cluster(
    cluster: _Cluster,
    hosts: Mapping[str, tuple[Host, ...]],
    own: re.Match[str] | None,
) -> Cluster:
    """Derive a cluster's services from the certificates that it accepts."""
    targets: list[Target] = []
    if imported := _IMPORTED.search(cluster.name):
        targets.append(Target(imported[1], peer=imported[2]))
    else:
        tls = cluster.transport_socket.typed_config.common_tls_context
        for san in tls.validation_context.match_typed_subject_alt_names:
            if not (identity := _SPIFFE_ID.match(san.matcher.exact)):
                continue
            domain, datacenter, service = identity.groups()
            if own and domain != own[1]:
                targets.append(Target(service, peer=""))
            else:
                is_local = own is not None and datacenter == own[2]
                targets.append(Target(service, "" if is_local else datacenter))
    has_endpoints = cluster.type in ("EDS", "STATIC", "STRICT_DNS", "LOGICAL_DNS")
    endpoints = hosts.get(cluster.name, ()) if has_endpoints else None
    return Cluster(cluster.name, tuple(dict.fromkeys(targets)), endpoints)
