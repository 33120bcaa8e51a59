"""The system metadata key that says that intentions are stored as config entries.

Without the key, Consul 1.9 and later silently drop the commands that change one
intention. Older servers cannot apply the key, so pyconsul sets it only when needed.
"""

from __future__ import annotations

from pyconsul.endpoints.context import Context
from pyconsul.endpoints.leader.gossip_pools import Pool, server_of
from pyconsul.serf.member import Status
from pyconsul.state import commands
from pyconsul.state.tables.declared import INTENTIONS, SYSTEM_METADATA

KEY = "intention-format"
SET_FORMAT = commands.encode_plain(
    commands.SYSTEM_METADATA,
    {"Datacenter": "", "Entry": {"Key": KEY, "Value": "config-entry"}, "Op": "upsert"},
)
"""The Raft command that sets the key."""
_CONFIG_ENTRIES_TAG = "ft_si"
"""The Serf tag of servers that support intention config entries."""


def has_legacy_server(pool: Pool, datacenter: str) -> bool:
    """Return whether a datacenter has a server that is older than Consul 1.9."""
    return any(
        _CONFIG_ENTRIES_TAG not in member.tags
        and member.status is not Status.LEFT
        and server_of(member, datacenter) is not None
        for member in pool.servers()
    )


def uses_legacy_format(server: Context, pool: Pool) -> bool:
    """Return whether intention changes must use the legacy format."""
    has_records = bool(len(server.state.table(INTENTIONS)))
    return has_records or has_legacy_server(pool, server.options.datacenter)


def is_format_set(server: Context) -> bool:
    """Return whether the key is set."""
    return server.state.table(SYSTEM_METADATA).find(KEY) is not None


async def prepare_newcomer(server: Context) -> None:
    """Set the key, and make a new Consul server start from a snapshot."""
    if not is_format_set(server):
        await server.log.propose(SET_FORMAT)
    # Consul would drop the changes that precede the key if it replayed the log.
    await server.log.discard_log()
