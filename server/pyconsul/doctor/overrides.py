"""The check that names the overrides, so that no rule is forgotten."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from pyconsul.doctor.cluster import Cluster, UnavailableError
from pyconsul.doctor.findings import Finding, Thresholds, duration
from pyconsul.types.overrides.texts import summary
from pyconsul_client.records import Override

_FORGOTTEN_S = 86400
"""A shorter drain is routine maintenance, which must not alert anyone."""
_LISTED_MAX = 20


def check(cluster: Cluster, limits: Thresholds) -> Iterator[Finding]:
    """List the rules, and warn of old drains and of nodes that changed identity."""
    moved = dict(_moved(cluster))
    rules = sorted(
        cluster.overrides,
        key=lambda rule: (rule.name not in moved, not rule.drain, rule.modify_time),
    )
    for rule in rules[:_LISTED_MAX]:
        age_s = limits.now - datetime.fromisoformat(rule.modify_time).timestamp()
        text = f"{summary(rule)} It was set {duration(max(age_s, 0))} ago."
        if not rule.matches:
            text += " It matches no instance."
        nodes = (rule.node,) if rule.node else ()
        if rule.name in moved:
            problem, fix = moved[rule.name]
            yield Finding("warning", f"{text} {problem}", fix, nodes)
        elif rule.drain and age_s > _FORGOTTEN_S:
            yield Finding("warning", text, f"To end the drain, {_delete(rule)}.", nodes)
        else:
            yield Finding("ok", text)
    if (more := len(rules) - _LISTED_MAX) > 0:
        yield Finding("ok", f"'pyconsul override list' shows {more} more.")
    # The list omits rules that the token cannot read, and no error says so.
    if not _reads_all(cluster):
        # An unknown result would fail a job whose token suffices for its other checks.
        text = "Only a token with node:read and service:read can list all overrides."
        yield Finding("ok", text)


def _moved(cluster: Cluster) -> Iterator[tuple[str, tuple[str, str]]]:
    """Yield each rule whose node has another name or ID now, its problem and a fix."""
    rules = [rule for rule in cluster.overrides if rule.node_id]
    try:
        nodes = [node for node in (cluster.nodes if rules else ()) if node.id]
    except UnavailableError:
        return
    names = {node.id.lower(): node.node for node in nodes}
    identified = {name.lower() for name in names.values()}
    for rule in rules:
        name = names.get(rule.node_id.lower())
        if name is None and rule.node.lower() in identified:
            problem = f'The name "{rule.node}" now belongs to a node with another ID.'
            fix = (
                f"If the rule is not meant for that node, {_delete(rule)}. Otherwise, "
                "set it again with another -reason."
            )
            yield rule.name, (problem, fix)
        elif name is not None and name.lower() != rule.node.lower():
            problem = f'The node was renamed to "{name}", so the rule misses it.'
            fix = f"Set a rule with -node={name} if you need it, and {_delete(rule)}."
            yield rule.name, (problem, fix)


def _delete(rule: Override) -> str:
    return f"run 'pyconsul override delete {rule.name}'"


def _reads_all(cluster: Cluster) -> bool:
    try:
        return bool(cluster.nodes) and not cluster.hides_entries
    except UnavailableError:
        return False
