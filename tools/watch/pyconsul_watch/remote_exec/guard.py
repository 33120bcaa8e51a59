"""Chooses batches whose drains leave the service a healthy instance. It has no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from pyconsul_client.errors import ClientError
from pyconsul_client.serving import Pools
from pyconsul_support.system.terminal import printable

from .checks import Check
from .survey import Instance, Survey


class RejectedError(ClientError):
    """The state of the cluster forbids the run or its next batch."""


def outage(service: str, tag: str) -> str:
    """Say that a service, or its ``tag``, loses its last healthy instance."""
    tagged = f' with the tag "{printable(tag)}"' if tag else ""
    return f'No healthy instance of "{service}"{tagged} remains'


class Guard:
    """Applies ``Pools`` to batches, and also guards the tags that are not selected."""

    def __init__(
        self,
        survey: Survey,
        own_drains: Mapping[str, str] | None = None,
        *,
        allows_outage: bool = False,
    ) -> None:
        """Judge the nodes as if the overrides in ``own_drains`` did not exist."""
        self._allows_outage = allows_outage
        self.pools = Pools(survey.added_tags)
        self._instances = defaultdict[str, list[Instance]](list)
        self._unselected_tags: set[str] = set()
        for one in survey.instances:
            self._instances[one.node].append(one)
            own = [(own_drains or {}).get(one.node, "")]
            self._add(one, lambda check, own=own: check.overrides != own)
            if not one.is_selected:
                self._unselected_tags |= (one.tags - survey.selected_tags) | {""}

    def is_whole_service(self, batch: Collection[str]) -> bool:
        """Return whether a batch selects every instance, which is always allowed."""
        return not self._unselected_tags and self._instances.keys() <= set(batch)

    def violations(self, batch: Collection[str]) -> list[str]:
        """Return the lost tags because of which the batch must not be drained."""
        if self._allows_outage or self.is_whole_service(batch):
            return []
        unselected = self._unselected_tags.intersection(self.pools.emptied(batch))
        return sorted(unselected.union(self.pools.forbidden(batch)))

    def enforce(self, service: str, batch: Sequence[str]) -> None:
        """Raise RejectedError if the batch must not be drained."""
        if tags := self.violations(batch):
            raise RejectedError(
                f"{outage(service, tags[0])} without {', '.join(batch)}, so the run "
                "stops. Restore another instance, or add -allow-outage."
            )

    def next_batch(self, nodes: Sequence[str], size: int) -> list[str]:
        """Return the first nodes that can be drained together, or else the first."""
        batch: list[str] = []
        if self.violations(nodes[:size]):
            for node in nodes:
                if len(batch) < size and not self.violations([*batch, node]):
                    batch.append(node)
        return batch or list(nodes[:size])

    def forecast(self, nodes: Sequence[str], size: int) -> Iterator[list[str]]:
        """Yield all batches. After each one, this guard assumes that it succeeded."""
        while batch := self.next_batch(nodes, size):
            yield batch
            for node in batch:
                for one in self._instances[node]:
                    self._add(one, lambda check: check.outlasts_run, is_forecast=True)
            done = set(batch)
            nodes = [node for node in nodes if node not in done]

    def _add(
        self,
        one: Instance,
        counts: Callable[[Check], bool],
        *,
        is_forecast: bool = False,
    ) -> None:
        def statuses(checks: list[Check]) -> list[str]:
            return [check.status for check in checks if counts(check)]

        # A forecast must not assume that sidecars which never ran begin to pass.
        sidecars = () if is_forecast else map(statuses, one.sidecars)
        self.pools.add(one.node, one.tags, statuses(one.checks), sidecars)
