"""The note about leases that end early if their agent leaves."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster, UnavailableError
from pyconsul.doctor.findings import Finding, Thresholds, name_list
from pyconsul.serf.consul import PYCONSUL_TAG, ROLE_SERVER
from pyconsul_support.formats.leases import is_lease


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Name the nodes with leases, if a server runs without ``keep_leases``.

    Programs can rely on either behaviour, so no result changes the exit status.
    """
    try:
        holders = {
            session.node
            for session in cluster.sessions
            if is_lease(session.ttl, session.node_checks, session.service_checks)
        }
        servers = _servers_without_setting(cluster) if holders else []
    except UnavailableError as error:
        yield Finding("ok", f"Not checked: {error}")
        return
    if not holders and cluster.hides_sessions:
        yield Finding(
            "ok", "ACLs hide sessions from the token, and with them any leases."
        )
    if servers:
        yield Finding(
            "ok",
            f"Sessions with a TTL and no checks exist on {name_list(holders)}. Such a "
            "session ends before its TTL if its agent leaves or autopilot removes its "
            f"server, because keep_leases is off on {name_list(servers)}.",
            "If a program relies on the TTL, as Patroni does, set keep_leases = true "
            'on all servers. See "Leases" in the manual.',
            tuple(sorted(servers)),
        )


def _servers_without_setting(cluster: Cluster) -> list[str]:
    def lacks_setting(name: str, tags: dict[str, str]) -> bool:
        report = cluster.reports.get(name)
        return not report.keep_leases if report else PYCONSUL_TAG not in tags

    return [
        member.name
        for member in cluster.alive
        if member.tags.get("role") == ROLE_SERVER
        and lacks_setting(member.name, member.tags)
    ]
