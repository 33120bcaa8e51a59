"""The check that names the overrides, so that no rule is forgotten."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from pyconsul.doctor.cluster import Cluster, UnavailableError
from pyconsul.doctor.findings import Finding, Thresholds, duration
from pyconsul.types.overrides.texts import summary

_FORGOTTEN_S = 86400
"""A shorter drain is routine maintenance, which must not alert anyone."""
_LISTED_MAX = 20


def check(cluster: Cluster, limits: Thresholds) -> Iterator[Finding]:
    """List the rules, and warn of old drains."""
    rules = sorted(cluster.overrides, key=lambda r: (not r.drain, r.modify_time))
    for rule in rules[:_LISTED_MAX]:
        age_s = limits.now - datetime.fromisoformat(rule.modify_time).timestamp()
        text = f"{summary(rule)} It was set {duration(max(age_s, 0))} ago."
        if rule.drain and age_s > _FORGOTTEN_S:
            fix = f"To end the drain, run 'pyconsul override delete {rule.name}'."
            yield Finding("warning", text, fix, (rule.node,) if rule.node else ())
        else:
            yield Finding("ok", text)
    if (more := len(rules) - _LISTED_MAX) > 0:
        yield Finding("ok", f"'pyconsul override list' shows {more} more.")
    # The list omits rules that the token cannot read, and no error says so.
    if not _reads_all(cluster):
        # An unknown result would fail a job whose token suffices for its other checks.
        text = "Only a token with node:read and service:read can list all overrides."
        yield Finding("ok", text)


def _reads_all(cluster: Cluster) -> bool:
    try:
        return bool(cluster.nodes) and not cluster.hides_entries
    except UnavailableError:
        return False
