"""Report a running envconsul on its status page and to systemd."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from pyconsul_support.runtime.addresses import split_address
from pyconsul_support.runtime.exits import ToolError
from pyconsul_support.runtime.prometheus import Metric
from pyconsul_support.runtime.status import StatusPage
from pyconsul_support.runtime.status_http import serving

if TYPE_CHECKING:
    from pyconsul_toolkit.rollout.status import RolloutStatus
    from pyconsul_toolkit.supervisor import Supervisor

    from .state import State

_COUNTERS = {
    "changes": "Changes of the variables.",
    "errors": "Failed requests to Consul.",
    "reloads": "Reloads of the settings.",
    "restarts": "Restarts of the child.",
}


class Report:
    """Describes the variables by their names, and never by their values."""

    def __init__(self, state: State, child: Supervisor) -> None:
        self._state, self._child = state, child
        self.rollout: Callable[[], RolloutStatus | None] = lambda: None
        self.watch_problem: Callable[[], str] = lambda: ""
        """Returns why a watch is failing, or ``""``."""

    async def serve(self) -> None:
        """Serve the status page until cancelled. A failure does not stop the child."""
        config = self._state.config
        page = StatusPage(
            self.metrics, self.status, self.problem, "envconsul_", self.health
        )
        try:
            async with serving(config.status_addr, page):
                if path := split_address(config.status_addr)[0]:
                    os.chmod(path, 0o600)
                await asyncio.Event().wait()
        except (ToolError, OSError) as error:
            config.logger.error(str(error))

    def problem(self) -> str:
        """Return why ``/ready`` fails, or ``""``."""
        if not self._child.core.running or self._state.missing(self._state.allowed):
            return "not ready"
        return ""

    def health(self) -> str:
        """Return the fault that keeps new variables from the child, or ``""``."""
        state = self._state
        from_vault = state.secrets.problem() if state.secrets else ""
        return self.watch_problem() or from_vault or state.fault

    def summary(self) -> str:
        """Return the status line for systemd."""
        child, count = self._child, len(self._state.variables)
        name = f"child {child.pid}" if child.pid else "no child"
        return f"{name}, {count} variables, {child.restarts} restarts"

    def status(self) -> dict[str, object]:
        """Return the document that ``/status`` serves."""
        import msgspec

        state, child, config = self._state, self._child, self._state.config
        status: dict[str, object] = {
            "child": {
                "pid": child.pid,
                "restarts": child.restarts,
                "running": child.core.running,
            },
            "counts": dict(state.counts),
            "missing": state.missing(state.variables),
            "problem": self.health(),
            "sources": [source.query[0] for source in config.sources]
            + [f"vault:{source.request}" for source in config.secrets],
            "variables": sorted(os.fsdecode(name) for name in state.variables),
        }
        if state.secrets is not None:
            status["vault"] = msgspec.to_builtins(state.secrets.manager.status())
        if rollout := self.rollout():
            status["rollout"] = msgspec.to_builtins(rollout)
        return status

    def metrics(self) -> Iterator[Metric]:
        """Yield the samples for ``/metrics``."""
        state, child = self._state, self._child
        counts = state.counts | {"restarts": child.restarts}
        for name, text in _COUNTERS.items():
            yield Metric(f"{name}_total", "counter", text, counts[name])
        yield Metric("child_up", "gauge", "Whether the child runs.", child.core.running)
        text = "Variables from Consul and Vault."
        yield Metric("variables", "gauge", text, len(state.variables))
        if state.secrets is not None:
            from pyconsul_toolkit.vault.status import vault_metrics

            yield from vault_metrics(state.secrets.manager.status())
        if rollout := self.rollout():
            from pyconsul_toolkit.rollout.status import rollout_metrics

            yield from rollout_metrics(rollout)
