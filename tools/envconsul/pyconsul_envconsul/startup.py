"""Fetch the variables with which the child starts, and wait for required ones.

The code is asynchronous so that it can run on an event loop. With ``Blocking`` it never
suspends, and then it runs without one.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from pyconsul_client.backoff import Backoff
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.exits import ToolError

from .fetch import fetch_all

if TYPE_CHECKING:
    from collections.abc import Callable

    from .fetch import Blocking
    from .state import Results, State

WARN_INTERVAL = 10.0
"""Seconds between warnings about missing required variables."""
POLL = 1.0


class Startup:
    """One attempt to start, with one version of the settings."""

    def __init__(self, state: State, io: Blocking, on_wait: Callable[[], None]) -> None:
        """``on_wait`` is called whenever the start is delayed."""
        self._state, self._io, self._on_wait = state, io, on_wait
        self._started = self._warned_at = time.monotonic()

    async def fetch_required(self) -> None:
        """Fetch until every required variable exists; raises ToolError."""
        await self.fetch()
        while self.lacks_required():
            await self.pause()
            await self.fetch()

    async def pause(self) -> None:
        """Wait before the next fetch."""
        self._on_wait()
        await self._io.sleep(POLL)

    def lacks_required(self) -> bool:
        """Return whether a required variable is missing.

        Raises ToolError if the wait is over, or if a variable is invalid.
        """
        state, now = self._state, time.monotonic()
        if defect := state.defect_of(state.variables):
            raise ToolError(exits.FAILED, defect)
        if not (names := ", ".join(state.missing(state.variables))):
            return False
        limit = state.config.missing_timeout
        if limit is None and state.is_brief:
            limit = 0.0
        if limit is not None and now - self._started >= limit:
            raise ToolError(exits.FAILED, f"required and missing: {names}")
        if now - self._warned_at >= WARN_INTERVAL:
            self._warned_at = now
            state.config.logger.warn(f"waiting for: {names}")
        return True

    async def fetch(self) -> None:
        """Fetch the variables once; raises ToolError."""
        state = self._state
        # Consul comes first, so that no credential is created for a run that fails.
        results = await self._fetch_consul()
        if results is not None:
            await self._reject_partial_prefixes(results)
        secrets: Results = {}
        if state.uses_vault:
            secrets = await state.start_secrets().wait(self._on_wait)
        if results is None:
            state.results, state.from_consul = {}, state.cached() or {}
        else:
            state.set_results(results)
        state.merge(secrets)
        is_usable = results is not None and not state.defect_of(state.variables)
        if is_usable and not state.config.rollout:
            state.write_cache()

    async def _reject_partial_prefixes(self, results: Results) -> None:
        state = self._state
        read = (each for each in state.config.sources if each.query not in state.unread)
        if empty := [source for source in read if not results[source.query]]:
            from .partial_prefix import partial_prefix_error

            if error := await partial_prefix_error(empty, self._io):
                raise ToolError(exits.FAILED, error)

    async def _fetch_consul(self) -> Results | None:
        """Return Consul's results, or ``None`` if the child starts without them."""
        state, config = self._state, self._state.config
        cached = state.cached()
        if cached is None and config.start_without_consul:
            cached = {}
        backoff = config.consul.retry.delays(once=True)
        if cached is not None and not config.consul.retry.attempts:
            # With a fallback available, try only once; the views retry later.
            backoff = Backoff(0.0, 0.0, retries=0)
        fallbacks: Results = {} if cached is None else state.fallbacks()
        state.unread = set()
        try:
            results = await fetch_all(
                config,
                self._io,
                backoff,
                self._failed,
                state.omissions,
                once=state.is_brief,
                fallbacks=fallbacks,
            )
        except ToolError as error:
            if cached is None or error.status == exits.BAD_CONFIG:
                raise
            what = f"{len(cached)} cached variables" if cached else "no variables"
            state.warn_once(f"{error}; continuing with {what}")
            return None
        state.unread = {q for q, result in fallbacks.items() if results[q] is result}
        return results

    def _failed(self, error: str) -> None:
        self._state.fault = error
        self._state.counts["errors"] += 1
        self._on_wait()
