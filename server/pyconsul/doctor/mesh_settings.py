"""The check for config entries with settings that have no effect."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster, UnavailableError
from pyconsul.doctor.findings import Finding, Thresholds, name_list
from pyconsul.mesh.unused_settings import WITHOUT_EFFECT, warnings

_FIX = 'Correct or remove it. See "Settings without effect" in the manual.'


def check(cluster: Cluster, _: Thresholds) -> Iterator[Finding]:
    """Report each setting that no proxy applies, with the entries that have it."""
    hidden: list[str] = []
    for kind in WITHOUT_EFFECT:
        entries, is_filtered = cluster.config_entries(kind)
        hidden += [kind] * is_filtered
        places: dict[str, list[str]] = {}
        for entry in entries:
            for text in warnings(kind, entry):
                places.setdefault(text, []).append(f"{kind}/{entry.get('Name', kind)}")
        for text, where in sorted(places.items()):
            sentence = f"In {name_list(where)}, {text}"
            yield Finding("warning", sentence + "." * (text[-1] != "?"), _FIX)
    if hidden:
        raise UnavailableError(f"the token cannot read all {name_list(hidden)} entries")
    # An anonymous caller is not told that entries were hidden.
    if cluster.hides_entries or not cluster.nodes:
        raise UnavailableError("the token needs node:read and service:read")
