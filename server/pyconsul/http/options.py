"""Settings of the HTTP API."""

from __future__ import annotations

import math
from collections.abc import Mapping
from ipaddress import IPv4Network, IPv6Network

import msgspec

from pyconsul_client.mesh.intentions import DefaultPolicy
from pyconsul_support.limits import Limit

DEFAULT_HEAD_BYTES = Limit(1 << 20, "http_head_bytes")
"""Size of a request line and its headers (`http_config.max_header_bytes`); larger
requests get status 431.
"""


class HttpOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of the HTTP API. Durations are in nanoseconds and sizes in bytes."""

    node_name: str = ""
    datacenter: str = ""
    segment: str = ""
    default_policy: str = "allow"
    default_intention: DefaultPolicy = msgspec.field(default_factory=DefaultPolicy)
    acl_enabled: bool = False
    pretty: bool = False
    """Always indent JSON (dev mode)."""
    kv_max_value_size: int = 524288
    txn_max_req_len: int = 524288
    max_conns_per_client: int = 200
    discovery_max_stale: int = 0
    default_query_time: int = 300 * 10**9
    """Timeout of a blocking query that has no ``wait`` parameter."""
    max_query_time: int = 600 * 10**9
    use_cache: bool = True
    cache_fetch_rate: float = math.inf
    """Maximum number of times per second that the agent refreshes one ``?cached``
    entry.
    """
    cache_fetch_burst: int = 2
    response_headers: Mapping[str, str] = msgspec.field(default_factory=dict[str, str])
    dns_domain: str = "consul"
    """The DNS domain, without leading or trailing dots."""
    service_dashboard_url: str = ""
    block_endpoints: tuple[str, ...] = ()
    allow_write_from: tuple[IPv4Network | IPv6Network, ...] = ()
    unprintable_char_filter: bool = True
    disable_coordinates: bool = False
    max_head_bytes: int = DEFAULT_HEAD_BYTES
    """Maximum size of a request line and its headers. Larger requests get a 431."""
    translate_wan_addrs: bool = False
    """Whether to return WAN addresses for nodes and services in other datacenters."""
    server: bool = True
    """Whether this agent is a server. A client agent rejects keyring operations."""
