"""OS service checks, which read the state of a systemd unit or a Windows service.

An ``active`` unit is passing, and a unit in transition is warning. Anything else,
including a missing unit, is critical. Without systemd, the check is critical and its
output says why.
"""

from __future__ import annotations

import asyncio

from pyconsul.agent.checks.runner import CommandTimeoutError, Probe
from pyconsul.agent.checks.script import timeout_message
from pyconsul_client.process import Tail, run
from pyconsul_support.platform.service import service_state

SHOWN_MAX = 4096
_TRANSITIONAL = ("activating", "deactivating", "reloading", "refreshing", "maintenance")


class OsServiceProbe(Probe):
    """A probe that queries systemd for the state of one unit."""

    is_command = True

    def __init__(
        self, service: str, timeout: float, systemctl: str = "systemctl"
    ) -> None:
        self.timeout = timeout + 5.0
        self._limit = timeout
        self._service = service
        self._systemctl = systemctl

    async def run(self) -> tuple[str, str]:
        """Run ``systemctl show`` and return the check status and output."""
        properties = "--property=LoadState,ActiveState,SubState"
        argv = [self._systemctl, "show", properties, "--", self._service]
        kept = Tail(SHOWN_MAX)
        outcome = await run(argv, within=self._limit, output=kept)
        if outcome.timed_out:
            raise CommandTimeoutError(timeout_message(self._limit))
        if outcome.code is None:
            text = f"os_service checks need systemd on this system: {outcome.reason}"
            return "critical", text
        text = kept.data.decode("utf-8", "replace")
        if outcome.code:
            return (
                "critical",
                f'Cannot query systemd for service "{self._service}": {text.strip()}',
            )
        return unit_status(self._service, text)


class WindowsServiceProbe(Probe):
    """A probe that queries the service control manager.

    As in Consul, a pending state or any error, even an unknown service, is a warning.
    """

    def __init__(self, service: str, timeout: float) -> None:
        self.timeout = timeout
        self._service = service
        self._query: asyncio.Future[tuple[str, str]] | None = None

    async def run(self) -> tuple[str, str]:
        """Query the service's state and return the check status and output."""
        # A query that hangs keeps its thread, so the next run waits for the same one.
        if self._query is None or self._query.done():
            self._query = asyncio.get_running_loop().run_in_executor(None, self._status)
        return await asyncio.shield(self._query)

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", f'Timed out querying service "{self._service}"'

    def _status(self) -> tuple[str, str]:
        name = self._service
        try:
            state = service_state(name)
        except (OSError, ValueError) as error:
            return "warning", f'Cannot query service "{name}": {error}'
        if state == "running":
            return "passing", f'Service "{name}" is healthy'
        status = "critical" if state in ("stopped", "paused") else "warning"
        return status, f'Service "{name}" is {state}'


def unit_status(service: str, shown: str) -> tuple[str, str]:
    """Convert the text printed by ``systemctl show`` to a check status and output."""
    properties: dict[str, str] = {}
    for line in shown.splitlines():
        name, _, value = line.partition("=")
        properties[name] = value
    load, active = properties.get("LoadState", ""), properties.get("ActiveState", "")
    if load == "not-found":
        return "critical", f'Service "{service}" does not exist'
    if load in ("masked", "error", "bad-setting"):
        return "critical", f'Service "{service}" cannot be run: its unit is {load}'
    state = f"{active} ({properties.get('SubState', '')})"
    if active == "active":
        return "passing", f'Service "{service}" is running: {state}'
    if active in _TRANSITIONAL:
        return "warning", f'Service "{service}" is {state}'
    return "critical", f'Service "{service}" is not running: {state}'
