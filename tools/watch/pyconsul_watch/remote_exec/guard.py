"""Chooses batches whose drains leave the service a healthy instance. It has no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from pyconsul_support.system.terminal import printable

from .checks import Check, is_alive
from .selection import Instance, Survey


def outage(service: str, tag: str) -> str:
    """Say that a service, or its ``tag``, loses its last healthy instance."""
    tagged = f' with the tag "{printable(tag)}"' if tag else ""
    return f'No healthy instance of "{service}"{tagged} remains'


class Guard:
    """The service's healthy nodes at one moment, by tag. Every instance has the tag "".

    The whole service is guarded, and so is each tag that no selected instance has.
    Guarding a tag such as ``primary`` would prevent every restart.
    """

    def __init__(
        self,
        survey: Survey,
        own_drains: Mapping[str, str] | None = None,
        *,
        allows_outage: bool = False,
    ) -> None:
        """Judge the nodes as if the overrides in ``own_drains`` did not exist."""
        self._allows_outage = allows_outage
        self._passing = defaultdict[str, set[str]](set)
        self._warning = defaultdict[str, set[str]](set)
        self._instances = defaultdict[str, list[Instance]](list)
        self._unguarded = survey.selected_tags - {""}
        for one in survey.instances:
            self._instances[one.node].append(one)
            own = [(own_drains or {}).get(one.node, "")]
            self._add(one, (check for check in one.checks if check.overrides != own))
        self._nodes = set(self._instances)
        self._nodes.update(n for n, checks in survey.absent.items() if is_alive(checks))
        self._selects_all = all(one.is_selected for one in survey.instances)

    def is_whole_service(self, batch: Collection[str]) -> bool:
        """Return whether a batch selects every instance, which is always allowed."""
        return self._selects_all and self._nodes <= set(batch)

    def lost_tags(self, batch: Collection[str]) -> list[str]:
        """Return the tags whose last healthy instance is in the batch."""
        nodes = set(batch)
        tags = self._passing.keys() | self._warning.keys()
        return sorted(tag for tag in tags if self._healthy(tag) <= nodes)

    def violations(self, batch: Collection[str]) -> list[str]:
        """Return the lost tags because of which the batch must not be drained."""
        if self._allows_outage or self.is_whole_service(batch):
            return []
        return [tag for tag in self.lost_tags(batch) if tag not in self._unguarded]

    def next_batch(self, nodes: Sequence[str], size: int) -> list[str]:
        """Return the first nodes, unless only another choice avoids a violation.

        The order otherwise stays, so that a dead node cannot block all the others.
        """
        batch = list(nodes[:size])
        if tags := self.violations(batch):
            needed = {node for tag in tags for node in self._healthy(tag)}
            spare = [node for node in nodes if node not in needed]
            for other in (sorted(nodes, key=needed.__contains__)[:size], spare[:size]):
                if other and not self.violations(other):
                    return other
        return batch

    def forecast(self, nodes: Sequence[str], size: int) -> Iterator[list[str]]:
        """Yield all batches. After each one, this guard assumes that it succeeded."""
        while batch := self.next_batch(nodes, size):
            yield batch
            for node in batch:
                missing = Instance(node, frozenset([""]), [], is_selected=True)
                for one in self._instances.get(node, [missing]):
                    self._add(one, filter(_outlasts_run, one.checks))
            done = set(batch)
            nodes = [node for node in nodes if node not in done]

    def _add(self, instance: Instance, checks: Iterable[Check]) -> None:
        statuses = {check.status for check in checks} - {"passing"}
        if statuses <= {"warning"}:
            for tag in instance.tags:
                (self._warning if statuses else self._passing)[tag].add(instance.node)

    def _healthy(self, tag: str) -> set[str]:
        # Templates omit instances with warnings, so those count only if none passes.
        return self._passing.get(tag) or self._warning[tag]


def _outlasts_run(check: Check) -> bool:
    return check.is_maintenance and not check.is_exec_drain
