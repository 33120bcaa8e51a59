"""Settings of the DNS interface (``dns_config`` in the agent configuration)."""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from pyconsul_support.redaction import SecretStr, hide_secrets


@hide_secrets
class DnsOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the agent's DNS interface.

    Times are in seconds. Domains are in lower case and have no final dot.
    """

    datacenter: str
    node_name: str
    segment: str = ""
    domain: str = "consul"
    alt_domain: str = ""
    node_ttl: int = 0
    service_ttl: Mapping[str, int] = msgspec.field(default_factory=dict[str, int])
    """DNS TTLs in seconds, keyed by an exact service name, a ``prefix*`` pattern or
    ``*``.
    """
    only_passing: bool = False
    udp_answer_limit: int = 3
    a_record_limit: int = 0
    enable_truncate: bool = False
    enable_weights: bool = False
    """Whether service weights determine the order of A and AAAA records."""
    enable_qname_minimisation: bool = False
    """Whether a name without records gets NODATA if a longer name can have records."""
    disable_compression: bool = False
    enable_additional_node_meta_txt: bool = True
    allow_stale: bool = True
    max_stale_s: float = 87600 * 3600.0
    """The maximum staleness in seconds; a staler result is fetched again from the
    leader.
    """
    use_cache: bool = False
    """Whether a client agent serves DNS from its cache of blocking queries."""
    cache_max_age_s: float = 0.0
    """Seconds after which a stale cached result is fetched again; 0 means no limit."""
    cache_fetch_rate: float = math.inf
    cache_fetch_burst: int = 2
    recursors: tuple[tuple[str, int], ...] = ()
    recursor_timeout_s: float = 2.0
    recursor_random: bool = False
    """Whether to query the recursors in random order instead of the configured
    order.
    """
    translate_wan_addrs: bool = False
    """Whether responses about other datacenters use WAN addresses."""
    soa_refresh: int = 3600
    soa_retry: int = 600
    soa_expire: int = 86400
    soa_min_ttl: int = 0
    token: SecretStr = ""

    def ttl_for_service(self, service: str) -> int:
        """Return the DNS TTL for a service, in seconds.

        An entry in ``service_ttl`` for the exact service name is preferred. Otherwise
        the longest matching ``prefix*`` entry applies. The default is 0.
        """
        exact = self.service_ttl.get(service)
        if exact is not None:
            return exact
        best, ttl = -1, 0
        for pattern, seconds in self.service_ttl.items():
            if not pattern.endswith("*") or len(pattern) <= best:
                continue
            if service.startswith(pattern[:-1]):
                best, ttl = len(pattern), seconds
        return ttl
