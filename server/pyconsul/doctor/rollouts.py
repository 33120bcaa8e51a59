"""The check of the rollouts of envconsul and the template tool."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Finding, Thresholds, name_list
from pyconsul_toolkit.rollout.shared.next_step import next_step
from pyconsul_toolkit.rollout.shared.overview import Overview
from pyconsul_toolkit.rollout.shared.records import USUAL_PREFIX, prefixes_of


def check(cluster: Cluster, _limits: Thresholds) -> Iterator[Finding]:
    """Report the rollouts that have failed or are stuck, or that have older hosts."""
    if not cluster.sessions:
        # ACLs empty the list silently, so a token that can read nothing proves nothing.
        _ = cluster.members
    hidden: list[str] = []
    for prefix in prefixes_of(
        (each.name for each in cluster.sessions), cluster.key_names
    ):
        if (overview := Overview.find(prefix, cluster.keys(f"{prefix}/"))) is None:
            continue  # Another program has named its session like a rollout's.
        if overview.exists:
            yield from _problems(overview)
        elif cluster.hides_keys(f"{prefix}/"):
            hidden.append(prefix)
    if hidden:
        text = f"Not checked: the token needs key:read on {name_list(hidden)}"
        yield Finding("unknown", text)
    needs = ["session:read"] if cluster.hides_sessions else []
    # A rollout whose hosts are all down has no session.
    if not hidden and cluster.hides_keys(USUAL_PREFIX):
        needs.append(f"key:read on {USUAL_PREFIX}")
    if needs:
        # The other checks need neither, so a monitor's exit status must not change.
        yield Finding(
            "unknown",
            "Not checked: ACLs hide sessions or keys, and with them any rollouts.",
            f"Grant {' and '.join(needs)}, or pass -skip=rollouts.",
            affects_status=False,
        )


def _problems(overview: Overview) -> Iterator[Finding]:
    prefix, starting = overview.prefix, overview.blocked_starts
    # A promotion is a planned wait.
    if overview.halt or (overview.word == "waiting" and not overview.can_promote):
        state = "has failed" if overview.halt else "is waiting"
        why = " ".join(filter(None, (overview.explanation, overview.stage)))
        blocked = f" Hosts cannot start: {name_list(starting)}." if starting else ""
        purpose, command = next_step(overview)
        retired = f" If the rollout is retired, delete the keys under {prefix}/."
        yield Finding(
            "critical" if starting else "warning",
            f"The rollout {prefix} {state}. {why}{blocked}",
            f"{purpose}: '{command}'.{'' if overview.hosts else retired}",
        )
    if overview.warning:
        text = f"Rollout {prefix}: {overview.warning}"
        yield Finding("warning", text, "Upgrade the tool on those hosts.")
