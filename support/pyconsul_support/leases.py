"""How the server and the tools recognize a node that is kept for its leases.

A *lease* is a session that has a TTL and no checks. With ``keep_leases``, the node of a
departed agent stays in the catalog as a *kept node* until its last lease ends.
"""

from __future__ import annotations

KEPT_OUTPUT = "Agent left or was removed; the node is kept until its leases end"
"""The output of a kept node's ``serfHealth`` check.

It is stored in the catalog and read by later releases, so it must not change.
"""
