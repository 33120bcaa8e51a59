"""Observe whether the rollouts of envconsul and the template tool have halted.

The source polls. Hosts write their records at every step, so blocking queries would
return the whole fleet each time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import anyio

from pyconsul_client.caller import Read
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_toolkit.rollout.shared.ledger import shared_keys
from pyconsul_toolkit.rollout.shared.overview import Overview, may_be_halted
from pyconsul_toolkit.rollout.shared.records import prefixes_of, state_key

from .core import Condition
from .source import Source

POLL_MIN_S, POLL_MAX_S = 1.0, 10.0


class RolloutSource(Source):
    """The source of ``rollout`` alerts."""

    kinds = ("rollout",)

    def __init__(
        self,
        client: Client,
        named: Collection[str],
        duration: float,
        warn: Callable[[str], None],
        *,
        discovers: bool,
    ) -> None:
        """With ``discovers``, also report each rollout that has a visible session."""
        super().__init__(duration)
        self._client = client
        self._named = named
        self._discovers = discovers
        self._warn = warn
        self._how = Read(stale=client.options.stale)
        self._poll_s = min(max(duration / 4, POLL_MIN_S), POLL_MAX_S)
        self._unreadable: set[str] = set()
        self._warned: set[str] = set()

    async def run(self) -> None:
        """Poll the rollouts until cancelled."""
        while True:
            try:
                self.report(await self.conditions())
            except ClientError:
                self.report(None)  # The cluster alert reports an outage.
            await anyio.sleep(self._poll_s)

    async def conditions(self) -> dict[str, Condition | None]:
        """Return what ``report`` takes. Raises ClientError."""
        # A halt lasts after its hosts have stopped.
        known = {*self._named, *(id.partition("/")[2] for id in self.tracker.open)}
        if self._discovers:
            sessions = (await self._client.session.list(self._how)).value
            known.update(prefixes_of(session.name for session in sessions))
        conditions: dict[str, Condition | None] = {}
        unreadable: set[str] = set()
        for prefix in sorted(known):
            key = f"rollout/{prefix}"
            try:
                overview = await self._read(prefix)
            except ClientError as error:
                if error.retryable:
                    raise
                overview, conditions[key] = None, None
            if overview is None or not overview.exists:
                unreadable.add(prefix)
                if overview is not None and await self._is_hidden(prefix):
                    conditions[key] = None
            elif overview.halt:
                conditions[key] = Condition(problem=overview.explanation)
        # A new rollout's session appears just before its keys.
        for prefix in unreadable & self._unreadable - self._warned:
            self._warn(
                f'the rollout "{prefix}" has no keys, or the token lacks key:read'
            )
        self._warned = unreadable & self._unreadable
        self._unreadable = unreadable
        return conditions

    async def _is_hidden(self, prefix: str) -> bool:
        """Tell a denied rollout from a deleted one; both give an empty listing."""
        try:
            await self._client.kv.get(state_key(prefix), self._how)
        except ClientError:
            return True
        return False

    async def _read(self, prefix: str) -> Overview | None:
        kv, how = self._client.kv, self._how
        found = Overview.find(prefix, (await kv.list(shared_keys(prefix), how)).value)
        if found and may_be_halted(found.shared):
            return Overview.find(prefix, (await kv.list(f"{prefix}/", how)).value)
        return found
