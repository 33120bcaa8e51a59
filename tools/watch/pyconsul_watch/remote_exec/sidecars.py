"""Remembers across runs which nodes had passing sidecars before their command.

The catalog cannot tell a sidecar that a run has broken from one that was never started.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from pyconsul_client.caller import Read
from pyconsul_client.client import Client

from .checks import Baseline
from .job import with_leader, with_reconnect
from .plan import Plan
from .report import NodeResult, Report, State
from .survey import Target


class SidecarRecords:
    """One KV key per node, with its number of sidecars. Methods raise ClientError."""

    def __init__(self, client: Client, plan: Plan, report: Report) -> None:
        self._earlier: dict[str, int] = {}
        """The sidecars that must pass on the nodes where an earlier run failed."""
        self._report = report
        self._kv = client.kv
        self._prefix = f"{plan.prefix}/sidecars/{plan.service.lower()}/".lstrip("/")
        self._written: set[str] = set()

    async def load(self) -> bool:
        """Read the records of earlier runs, and return whether there are any."""
        how = Read(consistent=True)
        found = await with_leader(partial(self._kv.list, self._prefix, how=how))
        self._earlier = {
            pair.key.removeprefix(self._prefix): int(pair.raw[:9])
            for pair in found.value
            if pair.raw.isdigit()
        }
        return bool(self._earlier)

    def required(self, node: str, target: Target, baseline: Baseline) -> int:
        """Return how many of a node's sidecars must pass, and name those that fail."""
        passing, earlier = target.passing_sidecars(baseline), self._earlier.get(node, 0)
        if passing < earlier:
            command = self._report.delete_key_command(self._prefix + node)
            self._report.note(
                f"==> {node}: its sidecar passed before an earlier run, and must pass "
                f"again (to waive that in later runs: {command})"
            )
        elif passing < len(target.sidecars):
            self._report.note(
                f"Warning: A sidecar on {node} is already failing, so it need not pass."
            )
        return max(passing, earlier)

    async def write(self, batch: Iterable[NodeResult]) -> None:
        """Record a batch before its command, because the caller can be killed."""
        for one in batch:
            if count := one.baseline.sidecars:
                self._written.add(one.node)
                put = partial(self._kv.put, self._prefix + one.node, str(count))
                await with_reconnect(put)

    async def clear(self) -> None:
        """Delete the records of the nodes that passed, departed or did not change."""
        for one in self._report.results.values():
            is_unchanged = not one.might_have_run and one.node not in self._earlier
            is_over = one.outcome in (State.OK, State.DEPARTED) or is_unchanged
            if one.node in self._written and is_over:
                await with_leader(partial(self._kv.delete, self._prefix + one.node))
