"""Detect that the primary datacenter has lost its data.

A rebuilt primary is empty until its snapshot is restored. A secondary that replicated
that state would delete its intentions and tokens, which might be the last copies.

The CA's cluster ID identifies the primary: snapshots contain it, Consul serves it too,
and a secondary already stores it, so the check also holds after a restart.
"""

from __future__ import annotations

from pyconsul.endpoints.connect.ca_manager import CAManager
from pyconsul.endpoints.connect.config_entry import ConfigEntryReplicator
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.replication import PrimaryCall
from pyconsul.types.errors import ConnectDisabledError, ConsulError
from pyconsul.types.mesh import CARoot, CARoots
from pyconsul.types.messages import DCSpecificRequest
from pyconsul_client.mesh.names import cluster_of, trust_domain

_PAUSED = (
    "the primary datacenter is a new cluster, so this datacenter keeps its replicated "
    "data; restore the primary's snapshot"
)


async def reject_rebuilt_primary(
    server: Context, authority: CAManager, ask: PrimaryCall
) -> None:
    """Raise ``ConsulError`` if a new cluster has replaced the primary datacenter."""
    config = authority.config()
    if config is None or not authority.has_external_root():
        return  # This datacenter has not replicated a CA yet.
    known_root = authority.active_root()
    try:
        authority.check_enabled()
        remote: CARoots = await ask("ConnectCA.Roots", DCSpecificRequest())
    except ConnectDisabledError:
        return
    if not remote.roots:
        raise ConsulError(f"{_PAUSED} (the primary has no cluster ID yet)")
    accepted = (
        config.cluster_id,
        cluster_of(known_root.external_trust_domain),
        authority.configured_cluster_id(),
    )
    if remote.trust_domain.lower() in map(trust_domain, accepted):
        return
    # An older cluster can be a restored snapshot, but also an empty standby.
    if _existed_before(remote, known_root) and await _deletes_nothing(server, ask):
        return
    raise ConsulError(
        f"{_PAUSED}, or, to discard the data, set connect.ca_config.cluster_id to "
        f"{cluster_of(remote.trust_domain)} on this datacenter's servers and restart "
        "them"
    )


async def _deletes_nothing(server: Context, ask: PrimaryCall) -> bool:
    """Return whether the primary has every record that this datacenter has copied."""
    if server.options.acl.enabled:
        return False  # The tokens and policies of another cluster have other IDs.
    rows = await ask(*ConfigEntryReplicator.list_call)
    remote = {(row.record.kind, row.record.name) for row in rows}
    local = server.state.config_entries("").value
    return all((row.record.kind, row.record.name) in remote for row in local)


def _existed_before(remote: CARoots, known_root: CARoot) -> bool:
    """Return whether a root proves that the primary is older than ``known_root``.

    The age alone proves nothing, because a new cluster can import an old root.
    """
    from pyconsul.mesh.certificates import names_trust_domain

    return any(
        root.not_before < known_root.not_before
        and names_trust_domain(root.root_cert, remote.trust_domain)
        for root in remote.roots or ()
    )
