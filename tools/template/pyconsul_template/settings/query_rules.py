"""Derive the rules of Consul queries from the tool's settings."""

from __future__ import annotations

from pyconsul_client.blocking.core import Rules
from pyconsul_template.settings.plans import Settings

ONCE_POLL_S = 1.0
POLL_S = 10.0
"""Seconds between polls of queries that cannot block, such as the datacenter list."""


def renders_once(settings: Settings) -> bool:
    """Return whether ``-once`` or ``-explain`` makes the tool exit after one render."""
    return settings.once or settings.explain


def view_rules(settings: Settings) -> Rules:
    """Return the timeout, retry and consistency settings for blocking queries."""
    on_denied = "keep" if settings.keep_hidden else "accept"
    on_denied = "error" if settings.error_on_denied_lookup else on_denied
    return Rules(
        keep_hidden=settings.keep_hidden,
        on_denied=on_denied,
        on_denied_without_token=on_denied,
        poll_interval=ONCE_POLL_S if renders_once(settings) else POLL_S,
        wait=settings.block_query_wait,
        stale=settings.max_stale > 0,
        max_stale=settings.max_stale,
        backoff_base=settings.consul.retry.backoff,
        backoff_cap=settings.consul.retry.max_backoff,
    )
