"""Records whose IDs differ only by case, which only log rules 1 can store together."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.records import HealthCheck, NodeService


class CaseConflict(NamedTuple):
    """Two records with the same lowercase ID."""

    kind: str
    """``service``, ``check`` or the kind of a config entry."""
    node: str
    """The node of a service or check; empty for a config entry."""
    first: str
    second: str

    def __str__(self) -> str:
        node = f' on node "{self.node}"' if self.node else ""
        return f'{self.kind} "{self.first}" and "{self.second}"{node}'


class DroppedRecord(NamedTuple):
    """A snapshot record that was not restored, because a newer one has its key."""

    conflict: CaseConflict
    """The first ID was dropped, and the second was kept."""
    record: NodeService | HealthCheck | ConfigEntry


def find_conflicts(
    kind: str, node: str, names: Collection[str]
) -> Iterator[CaseConflict]:
    """Yield the pairs of names that differ only by case."""
    if len(set(map(str.lower, names))) == len(names):
        return
    seen: dict[str, str] = {}
    for name in sorted(names):
        if (first := seen.setdefault(name.lower(), name)) != name:
            yield CaseConflict(kind, node, first, name)
