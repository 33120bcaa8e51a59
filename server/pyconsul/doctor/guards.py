"""The check for access restrictions from Consul that pyconsul cannot apply."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster, UnavailableError
from pyconsul.doctor.findings import Finding, Thresholds, name_list
from pyconsul.mesh import guards
from pyconsul.types.wire_fields import Plain

_FIX = (
    "Correct it, or replace it with intentions or a check in the application. "
    'See "Restrictions that pyconsul cannot apply" in the manual.'
)


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report the config entries whose restrictions deny all traffic or are ignored."""
    places = defaultdict[guards.Guard, set[str]](set)
    hidden: list[str] = []
    by_key: dict[tuple[str, str], Plain] = {}
    for kind in guards.KINDS:
        entries, is_filtered = cluster.config_entries(kind)
        hidden += [kind] * is_filtered
        by_key |= {(kind, str(entry.get("Name"))): entry for entry in entries}
    for guard, place in guards.unapplied_in(by_key):
        places[guard].add(place)
    for guard, where in sorted(places.items()):
        severity = "critical" if guard.denies else "warning"
        yield Finding(severity, f"{guard}: {name_list(where)}.", _FIX)
    if hidden:
        raise UnavailableError(f"the token cannot read all {name_list(hidden)} entries")
    # An anonymous caller is not told that entries were hidden.
    if cluster.hides_entries or not cluster.nodes:
        raise UnavailableError("the token needs node:read and service:read")
