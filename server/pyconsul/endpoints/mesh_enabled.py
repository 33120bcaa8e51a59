"""Decide whether the service mesh is enabled on a server.

The mesh is enabled by default, but Consul 1.10 and pyconsul 0.1 disabled it by default.
The new default therefore takes effect only after the last server of those versions has
left the datacenter. As a result, old and new servers give the same responses during an
upgrade, and rolling back the upgrade leaves no CA behind.
"""

from __future__ import annotations

import asyncio

from pyconsul.endpoints.context import Context
from pyconsul.state.tables.declared import CA_CONFIG

POLL_S = 1.0
"""Seconds between checks for remaining Consul 1.10 and pyconsul 0.1 servers."""


def is_mesh_enabled(server: Context) -> bool:
    """Return whether the server serves mesh requests and maintains a CA."""
    options = server.options.connect
    return options.enabled and (
        not options.by_default
        or server.older_servers.find() is None
        or bool(server.state.table(CA_CONFIG).all())
    )


async def wait_for_mesh(server: Context) -> None:
    """Wait until the service mesh is enabled."""
    while not is_mesh_enabled(server):  # noqa: ASYNC110 - this happens once per upgrade
        await asyncio.sleep(POLL_S)
