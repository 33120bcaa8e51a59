"""The sans-IO rules that distinguish the agent's 404 from that of another server.

The agent's 404 for a key has an index. A 404 without one comes from a proxy that has
lost its route, or from one that replaces error pages. With ``confirms_not_found``, the
transports then send a probe that only the agent rejects with status 400. They also
repeat the read, because the route might have returned just before the probe.
"""

from __future__ import annotations

from collections.abc import Mapping

from ..errors import TransportError

POLL_S = 1.0
"""Seconds that such a 404 delays a blocking query, which has no index to wait on."""
_INDEX = "x-consul-index"


def is_unconfirmed(target: str, status: int, headers: Mapping[str, str]) -> bool:
    """Return whether the response to a read is a KV 404 without the agent's index."""
    return status == 404 and _INDEX not in headers and target.startswith("/v1/kv/")


def probe_for(target: str) -> str:
    """Return the same read with two conflicting consistency modes.

    It takes the same route through a proxy, and needs no permission and no leader.
    """
    return f"{target}{'&' if '?' in target else '?'}stale&consistent"


def check_probe(status: int, headers: Mapping[str, str]) -> None:
    """Raise TransportError unless the agent has responded to the probe."""
    if status != 400 and _INDEX not in headers:
        raise TransportError(
            "status 404 has no X-Consul-Index, and the agent did not respond to a "
            "second request; check the address and the route of any proxy"
        )
