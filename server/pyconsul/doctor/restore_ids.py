"""The check for two clusters that run under the name of one datacenter."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Finding, Thresholds, name_list


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report each datacenter whose live servers have different restore IDs."""
    datacenters: dict[str, dict[str, list[str]]] = {}
    for server in cluster.server_identities:
        clusters = datacenters.setdefault(server.datacenter, {})
        clusters.setdefault(server.restore_id, []).append(server.node)
    for name, clusters in datacenters.items():
        if len(clusters) > 1:
            groups = "; ".join(
                f"{name_list(nodes)} ({restore_id or 'never restored'})"
                for restore_id, nodes in clusters.items()
            )
            yield Finding(
                "critical",
                f"Two or more clusters run as the datacenter {name}, because its "
                f"servers have different restore IDs: {groups}. Requests and "
                "replication can use either, so revoked tokens can work again.",
                "Stop the servers that are outdated or a copy, and keep them from "
                "starting. Then remove them with 'pyconsul force-leave -wan -prune "
                f"NODE.{name}'.",
            )
