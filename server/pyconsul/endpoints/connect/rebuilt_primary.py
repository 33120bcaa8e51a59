"""Detect that a new cluster has replaced the primary datacenter.

A rebuilt primary is empty until its snapshot is restored. A secondary that replicated
that state would delete its intentions and tokens, which might be the last copies.
``docs/design/identity.md`` explains the rules.
"""

from __future__ import annotations

from pyconsul.endpoints.connect.ca_manager import CAManager
from pyconsul.endpoints.federation.replication import PausedError, PrimaryCall
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.endpoints.leader.datacenter_id import store_values, stored_value
from pyconsul.state.identity import PRIMARY
from pyconsul.types.errors import ConnectDisabledError, ConsulError, is_unknown_method
from pyconsul.types.mesh import CARoots
from pyconsul.types.messages import DCSpecificRequest, EmptyRequest
from pyconsul.types.operator import DatacenterIdentity
from pyconsul_client.mesh.names import cluster_of, trust_domain


async def reject_rebuilt_primary(
    server: ClusterContext, authority: CAManager, ask: PrimaryCall
) -> DatacenterIdentity | None:
    """Raise ``PausedError`` for a new cluster, or else store the primary's ID.

    Returns the primary's identity, or ``None`` if its server is too old to report one.
    """
    try:
        primary: DatacenterIdentity = await ask("Status.Identity", EmptyRequest())
    except ConsulError as error:
        if is_unknown_method(error):
            return None
        raise
    name = server.options.primary_datacenter
    known_name, _, known_id = stored_value(server.state, PRIMARY).rpartition("/")
    if (known_name, known_id) == (name, primary.datacenter_id):
        return primary
    if primary.is_from_scratch:
        if not primary.datacenter_id:
            raise ConsulError("the primary datacenter has no ID yet")
        # Without a stored ID, a replicated root tells which cluster it came from. A
        # root from Vault does not, because it can be this datacenter's own.
        is_new = known_name == name or (
            not authority.uses_vault and await _other_trust_domain(authority, ask)
        )
        if is_new and not await _is_accepted(primary.datacenter_id, authority, ask):
            raise PausedError(primary.datacenter_id)
    if primary.datacenter_id:
        await store_values(server, {PRIMARY: f"{name}/{primary.datacenter_id}"})
    return primary


async def _is_accepted(primary_id: str, authority: CAManager, ask: PrimaryCall) -> bool:
    """Return whether ``cluster_id`` names the new primary, or its new CA."""
    configured = authority.configured_cluster_id().lower()
    return bool(configured) and (
        configured == primary_id
        or trust_domain(configured) == await _other_trust_domain(authority, ask)
    )


async def _other_trust_domain(authority: CAManager, ask: PrimaryCall) -> str:
    """Return the primary's trust domain if this datacenter has another CA's root."""
    config = authority.config()
    if config is None or not authority.has_external_root():
        return ""
    copied = cluster_of(authority.active_root().external_trust_domain)
    try:
        authority.check_enabled()
        remote: CARoots = await ask("ConnectCA.Roots", DCSpecificRequest())
    except ConnectDisabledError:
        return ""
    if not remote.roots:
        raise ConsulError("the primary datacenter has no CA root yet")
    domain = remote.trust_domain.lower()
    return "" if domain in map(trust_domain, (config.cluster_id, copied)) else domain
