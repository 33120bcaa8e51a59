"""The Markdown tables of the fleet benchmark."""

from __future__ import annotations

from dataclasses import dataclass, field

from .scenarios import FIRST_LISTS


@dataclass
class Results:
    """The figures of one program in one scenario."""

    values: dict[str, float] = field(default_factory=dict)
    unfinished: set[str] = field(default_factory=set)

    def cell(self, name: str) -> str:
        if name not in self.values:
            return ""
        value = self.values[name]
        digits = 0 if value >= 100 or not value % 1 else 1 if value >= 10 else 2
        return f"{value:,.{digits}f}" + (" (unfinished)" * (name in self.unfinished))


def summarize(scenarios: dict[str, Results]) -> Results:
    """Return the headline figures of one program."""
    summary = Results()

    def add(name: str, combine, suffix: str, sources=("rest", "deploy", "gossip")):
        found = [
            (value, key in results.unfinished)
            for scenario, results in scenarios.items()
            for key, value in results.values.items()
            if scenario in sources and key.endswith(suffix)
        ]
        if found:
            summary.values[name] = combine([value for value, _ in found])
        if any(is_unfinished for _, is_unfinished in found):
            summary.unfinished.add(name)

    add("Longest event-loop stall in any phase, ms of CPU", max, "longest stall, ms")
    add("Elections", sum, "Elections")
    add("Agents falsely marked failed", sum, "Agents falsely marked failed")
    failure = "One check fails"
    add(
        f"{failure}, until the last subscriber knows, s", max, f"{failure}: duration, s"
    )
    add("Server CPU for that change, ms", max, f"{failure}: CPU, ms")
    add(
        "Server CPU for a first full list, ms",
        lambda values: values[0] / FIRST_LISTS,
        "first lists: CPU, ms",
    )
    for agent in ("Server at rest", "Idle client agent"):
        for figure in ("CPU, % of a core", "RSS, MiB"):
            add(f"{agent}: {figure}", max, f"{agent}: {figure}")
    return summary


def print_table(title: str, columns: dict[str, Results]) -> None:
    print(f"\n### {title}\n\n| Measurement | {' | '.join(columns)} |")
    print("|---" * (len(columns) + 1) + "|")
    for name in {name: None for one in columns.values() for name in one.values}:
        cells = " | ".join(one.cell(name) for one in columns.values())
        print(f"| {name} | {cells} |", flush=True)
