"""Timeouts that let a response finish on a slow link.

A plain number of seconds, such as a user's setting, limits a whole request. The default
timeouts are ``IdleTimeout`` values, because a repeated download would be no faster.
"""

from __future__ import annotations

RELAY_S = 120.0
"""Additional seconds for a request that an agent relays to another datacenter.

The agent sends nothing until it has the whole result. It reports a lost datacenter
itself, much earlier.
"""
DATACENTERS = "/v1/catalog/datacenters"
"""This list needs no ACL token, and begins with the agent's own datacenter."""


class IdleTimeout(float):
    """A timeout in seconds that starts again whenever part of a response arrives."""

    __slots__ = ()


def extended(timeout: float, seconds: float) -> float:
    """Add ``seconds`` to a timeout, and keep its type."""
    total = timeout + seconds
    return IdleTimeout(total) if isinstance(timeout, IdleTimeout) else total


def relayed(timeout: float) -> float:
    """Return the timeout for a request to another datacenter."""
    return extended(timeout, RELAY_S) if isinstance(timeout, IdleTimeout) else timeout


def for_target(timeout: float, target: str, own: str = "") -> float:
    """Return the timeout for an HTTP request with this path and query string.

    ``own`` is the agent's datacenter, if it is known.
    """
    if not names_datacenter(target):
        return timeout
    is_own = f"dc={own}" in target.partition("?")[2].split("&")
    return timeout if is_own else relayed(timeout)


def own_datacenter(status: int, body: bytes) -> str:
    """Return the first name in a response to ``DATACENTERS``, or an empty string."""
    start, _, rest = body.partition(b'"')
    if status != 200 or start.strip() != b"[":
        return ""
    return rest.partition(b'"')[0].decode(errors="replace")


def names_datacenter(target: str) -> bool:
    """Return whether an HTTP request might be relayed to another datacenter."""
    return "?dc=" in target or "&dc=" in target


def expiry(timeout: float, sent_at: float, received_at: float) -> float:
    """Return when a request times out, given when data last arrived for it."""
    if received_at > sent_at and isinstance(timeout, IdleTimeout):
        return received_at + timeout
    return sent_at + timeout
