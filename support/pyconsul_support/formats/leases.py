"""How the server and the tools recognize leases and kept nodes.

A *lease* is a session that has a TTL and no checks. With ``keep_leases``, the node of a
departed agent stays in the catalog as a *kept node* until its last lease ends.
"""

from __future__ import annotations

from collections.abc import Sized

from pyconsul_support.formats.durations import SECOND, parse_duration

KEPT_OUTPUT = "Agent left or was removed; the node is kept until its leases end"
"""The output of a kept node's ``serfHealth`` check.

It is stored in the catalog and read by later releases, so it must not change.
"""


def ttl_seconds(ttl: str) -> float:
    """Return a session's TTL in seconds, or 0 if it has none."""
    try:
        return parse_duration(ttl or "0") / SECOND
    except ValueError:
        return 0.0  # A restored record can hold any string.


def is_lease(ttl: str, *checks: Sized | None) -> bool:
    """Return whether a session with this TTL and these lists of checks is a lease."""
    return not any(checks) and ttl_seconds(ttl) > 0
