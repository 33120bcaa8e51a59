"""The overview's heading and title, which always name the worst problem."""

from __future__ import annotations

from dataclasses import dataclass

from pyconsul.ui.filters import counted


@dataclass(frozen=True, slots=True)
class Headline:
    """A few words for the browser's tab, and a sentence for the heading."""

    title: str
    sentence: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Problems:
    """The number of problems of each kind, worst kind first."""

    no_leader: int = 0
    down: int = 0
    degraded: int = 0
    critical_findings: int = 0
    lost_servers: int = 0
    unhealthy_servers: int = 0
    critical_nodes: int = 0
    halted_rollouts: int = 0
    warned: int = 0
    in_maintenance: int = 0
    warned_nodes: int = 0
    warning_findings: int = 0
    unknown_parts: int = 0


def _subject(count: int, noun: str, singular: str, plural: str) -> str:
    return f"{counted(count, noun)} {singular if count == 1 else plural}"


def _services(found: Problems, total: int) -> str:
    parts: list[str] = []
    for count, singular, plural in (
        (found.down, "is down", "are down"),
        (found.degraded, "is degraded", "are degraded"),
        (found.warned, "has warnings", "have warnings"),
        (found.in_maintenance, "is in maintenance", "are in maintenance"),
    ):
        if count:
            whole = "" if parts else f" of {counted(total, 'service')}"
            parts.append(f"{count}{whole} {singular if count == 1 else plural}")
    return ", ".join(parts) + "."


def headline(found: Problems, services: int) -> Headline:
    """Return the headline of a datacenter that has this number of services."""
    if found.no_leader:
        return Headline("No leader", "The cluster has no leader.")
    if found.down or found.degraded:
        title = f"{found.down} down" if found.down else f"{found.degraded} degraded"
        return Headline(title, _services(found, services))
    if found.critical_findings:
        title = counted(found.critical_findings, "critical problem")
        return Headline(title, f"The cluster has {title}.")
    for count, noun, singular, plural, word in (
        (found.lost_servers, "server", "was", "were", "lost"),
        (found.unhealthy_servers, "server", "is", "are", "unhealthy"),
        (found.critical_nodes, "node", "is", "are", "critical"),
        (found.halted_rollouts, "rollout", "has", "have", "failed"),
    ):
        if count:
            subject = _subject(count, noun, singular, plural)
            return Headline(f"{counted(count, noun)} {word}", f"{subject} {word}.")
    if found.warned:
        return Headline(counted(found.warned, "warning"), _services(found, services))
    if found.in_maintenance:
        return Headline("Maintenance", _services(found, services))
    if found.warned_nodes:
        return Headline("Warnings", "All services are passing, but some nodes are not.")
    title = "Partly unknown" if found.unknown_parts else "Healthy"
    title = "Warnings" if found.warning_findings else title
    if services > 1:
        return Headline(title, f"All {services} services are passing.")
    return Headline(title, "This datacenter is ready for services.")
