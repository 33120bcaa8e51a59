"""The check for secondary datacenters that have paused replication."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Finding, Thresholds


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report a pause in this datacenter or in one of its secondaries."""
    if cluster.leader:  # Otherwise each request would wait for a server.
        yield from pauses(cluster)


def pauses(cluster: Cluster, datacenter: str = "") -> Iterator[Finding]:
    """Yield the pauses of a datacenter and of those secondaries that respond."""
    if not (own := cluster.identity(datacenter)):
        return
    known = {name: cluster.identity(name) for name in sorted(cluster.datacenters)}
    for name, other in known.items():
        if other is None:
            continue
        # A secondary pauses only when it has reconnected, which takes some seconds.
        primary, _, last_id = other.primary.rpartition("/")
        is_replaced = known.get(primary) == own and last_id != own.datacenter_id
        if other.paused_for == own.datacenter_id or (is_replaced and own.from_scratch):
            new_id = own.datacenter_id
        else:
            new_id = other.paused_for if other == own else ""
        if new_id:
            yield Finding(
                "critical",
                f"The datacenter {name} has paused replication, because the primary "
                "is a new cluster. Token revocations and intentions do not reach it.",
                "Restore the primary's snapshot. To discard the replicated data of "
                f"{name} instead, set connect.ca_config.cluster_id to "
                f"{new_id} on its servers and restart them. First read "
                "'Rebuild a lost primary datacenter' in the manual.",
            )
