"""The interface of an Envoy extension, and helpers that insert filters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import ClassVar, NamedTuple

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.mesh.envoy.chains import cluster_name, upstream_chain
from pyconsul.mesh.envoy.inputs import InputDeniedError, Inputs, Plain
from pyconsul.mesh.envoy.listeners import LISTENER, member
from pyconsul.mesh.envoy.settings import Upstream
from pyconsul.types.records import Record

INBOUND, OUTBOUND = "inbound", "outbound"
DIRECTIONS = (INBOUND, OUTBOUND)
SIDECAR, API_GATEWAY = "connect-proxy", "api-gateway"
RATE_LIMIT = "envoy.filters.http.local_ratelimit"


class Callout(NamedTuple):
    """A mesh service, or else a server on the proxy's loopback interface."""

    service: str
    is_grpc: bool
    name: str = ""
    """The name of a local server's cluster."""
    host: str = ""
    port: int = 0


class Site(NamedTuple):
    """Where an extension is being applied."""

    inputs: Inputs
    direction: str
    is_required: bool
    upstream: Upstream | None
    """The upstream that the resource belongs to, if it belongs to only one."""
    callouts: Mapping[Callout, Upstream]
    """The upstream of each mesh service that an extension calls."""

    def cluster(self, callout: Callout) -> str:
        """Return the name of a server's cluster. A service's default route applies."""
        if not callout.service:
            return callout.name
        try:
            chain = upstream_chain(self.inputs, self.callouts[callout])
        except InputDeniedError:
            raise ValueError(f"the token cannot read {callout.service}") from None
        nodes = chain.nodes or {}
        node = nodes[chain.start_node]
        if node.routes:
            node = nodes[node.routes[-1].next_node]
        if node.splits:
            node = nodes[max(node.splits, key=lambda split: split.weight).next_node]
        target = node.resolver.target if node.resolver else ""
        return cluster_name(chain, (chain.targets or {})[target])


class Extension(Record, frozen=True, kw_only=True):
    """The decoded ``Arguments`` of an extension, which can apply themselves.

    ``patch`` and ``patch_chain`` change their argument, and raise ``ValueError`` if the
    extension cannot be applied to it.
    """

    PROXY_TYPES: ClassVar[tuple[str, ...]] = (SIDECAR,)
    IS_FILTER: ClassVar[bool] = True
    """Whether the extension can reject traffic, so that skipping it widens access."""

    proxy_type: str = ""

    def validate(self) -> None:
        """Raise ``ValueError`` if the arguments are invalid."""

    @property
    def directions(self) -> tuple[str, ...]:
        """The directions of the traffic that the extension changes."""
        raise NotImplementedError

    @property
    def resource_types(self) -> tuple[str, ...]:
        """The type URLs of the resources that the extension changes."""
        return (LISTENER,)

    @property
    def needs_http(self) -> bool:
        """Whether the extension fails on the inbound listener of a TCP service."""
        return False

    def selects(self, protocol: str) -> bool:
        """Return whether the extension is meant for a service with this protocol."""
        return True

    def callouts(self) -> Iterator[Callout]:
        """Yield the servers that Envoy calls for the extension."""
        yield from ()

    def patch(self, resource: Plain, site: Site) -> None:
        """Change a resource as a whole."""

    def patch_chain(self, filters: list[Plain], site: Site) -> None:
        """Change the network filters of one of a listener's filter chains."""


def filter_chains(listener: Plain) -> list[Plain]:
    """Return all filter chains of a listener, which can be a user's own."""
    default = as_map(member(listener, "default_filter_chain"))
    return maps_in(member(listener, "filter_chains")) + [default] * bool(default)


def filter_config(filters: list[Plain], message: str) -> Plain | None:
    """Return the configuration of a chain's filter of a type, such as ``TcpProxy``."""
    for item in maps_in(filters):
        config = as_map(member(item, "typed_config"))
        if str(config.get("@type")).endswith(f".{message}"):
            return config
    return None


def http_filters(filters: list[Plain]) -> list[Plain] | None:
    """Return a chain's own list of HTTP filters, or ``None`` for a TCP chain."""
    if (manager := filter_config(filters, "HttpConnectionManager")) is None:
        return None
    if not maps_in(listed := member(manager, "http_filters")):
        raise ValueError("the listener has no HTTP filters")
    return listed


def insert_last(filters: list[Plain], added: Plain) -> None:
    """Insert a filter after the intentions, and before rate limits and forwarding."""
    names = [as_map(item).get("name") for item in filters]
    filters.insert(names.index(RATE_LIMIT) if RATE_LIMIT in names else -1, added)


def require_http(site: Site) -> None:
    """Fail on an inbound TCP chain. A proxy normally has some TCP upstreams."""
    if site.direction == INBOUND:
        raise ValueError("it needs an HTTP-based protocol")
