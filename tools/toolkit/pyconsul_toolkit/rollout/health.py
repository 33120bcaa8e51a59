"""Judge a host by results that were measured after its change."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from urllib.parse import quote

import msgspec

from pyconsul_client.caller import Caller
from pyconsul_client.errors import ClientError
from pyconsul_client.records import AgentService, HealthCheck
from pyconsul_support.settings.values import duration

from ..agent_link import AgentLink
from ..probes import PASSING, is_passing, probe
from ..registration import Registration
from ..workload_settings import RolloutHealthBlock

CHECK_TIMEOUT_S = 10.0
"""Consul's default timeout of HTTP, TCP and gRPC checks."""


class AgentCheck(HealthCheck, frozen=True, kw_only=True):
    """A check with its schedule, which older Consul versions do not report."""

    interval: str = ""
    timeout: str = ""


class _InstanceHealth(msgspec.Struct, rename="pascal"):
    aggregated_status: str


_CHECKS = msgspec.json.Decoder(dict[str, AgentCheck])
_INSTANCES = msgspec.json.Decoder(_InstanceHealth | list[_InstanceHealth])


class AgentChecks:
    """Judges the agent's checks since one change. This class does no I/O.

    The agent does not report when a check last ran. A result is from after the change
    once the check has had time to run again, or has recovered since.
    """

    def __init__(
        self, block: RolloutHealthBlock, applied_at: float, own_check: str = ""
    ) -> None:
        """``own_check`` is the ID of the check that the tool itself keeps current."""
        self._block = block
        self._applied_at = applied_at
        self._recovered = {own_check}
        self._failing: set[str] = set()
        self.lag_s = 0.0
        """How long the checks that failed in the last verdict need to run again."""

    def verdict(
        self,
        now: float,
        services: Mapping[str, AgentService],
        checks: Mapping[str, AgentCheck],
    ) -> bool | None:
        """Return whether the checks pass, or ``None`` while a result might be old."""
        block, is_stale, self.lag_s = self._block, False, 0.0
        instances = {k for k, s in services.items() if block.service in (k, s.service)}
        for key, check in checks.items():
            is_of_service = not block.check and check.service_id in instances
            if key != block.check and not is_of_service:
                continue
            if check.status != PASSING:
                self._failing.add(key)
            elif key in self._failing:
                self._recovered.add(key)
            if key not in self._recovered:
                period = self._period(check)
                is_stale |= now - self._applied_at < period
                if check.status != PASSING:
                    self.lag_s = max(self.lag_s, period)
        if is_stale:
            return None
        return is_passing(services, checks, service=block.service, check=block.check)

    def _period(self, check: AgentCheck) -> float:
        interval = _seconds(check.interval) or self._block.check_interval
        return interval + (_seconds(check.timeout) or CHECK_TIMEOUT_S)


@dataclass(eq=False, repr=False)
class Health:
    """Probes the host after one change, or before it."""

    _block: RolloutHealthBlock
    _link: AgentLink
    _registration: Registration | None
    _now: Callable[[], float]
    _applied_at: float

    def __post_init__(self) -> None:
        own_check = self._registration.check_id if self._registration else ""
        self._checks = AgentChecks(self._block, self._applied_at, own_check)
        self.problem = ""
        """The result of the last failed probe, for the log."""
        self.lag_s = 0.0
        """How old the last failure can be, if it came from a check of the agent."""

    async def measure(self) -> bool | None:
        """Return whether the host is healthy, or ``None`` if the agent cannot tell."""
        block, registration, self.lag_s = self._block, self._registration, 0.0
        if registration is not None and registration.is_draining:
            return None  # A stop or a reload says nothing about the change.
        problem = await registration.measure() if registration else ""
        self.problem = problem or await probe(block)
        if self.problem:
            return False
        if block.service or block.check:
            client, asked_at = self._link.client, self._now()
            caller = Caller(client.transport, client.options)
            try:
                services = {} if block.check else await client.agent.services()
                checks = (await caller.read("/v1/agent/checks", _CHECKS)).value
            except ClientError as error:
                self._link.failed("read the agent's checks", error, "service:read")
                return None
            verdict = self._checks.verdict(asked_at, services, checks)
            if verdict is False:
                self.problem = f"{block.check or block.service} is not passing"
                self.lag_s = self._checks.lag_s
            if not verdict:
                return verdict
        return True if registration is None or registration.is_in_rotation else None

    async def is_in_maintenance(self) -> bool:
        """Return whether an operator has drained the host's instance."""
        if self._registration is not None:
            return await self._is_in_maintenance("id", self._registration.instance_id)
        service = self._block.service
        return bool(service) and (
            await self._is_in_maintenance("name", service)
            or await self._is_in_maintenance("id", service)
        )

    async def _is_in_maintenance(self, by: str, service: str) -> bool:
        target = f"/v1/agent/health/service/{by}/{quote(service)}?drains"
        try:
            response = await self._link.client.transport.request(
                "GET", target, within=CHECK_TIMEOUT_S
            )
            found = _INSTANCES.decode(response.body)
        except ClientError, msgspec.MsgspecError:
            return False  # Without evidence, the host is a canary like any other.
        instances = found if isinstance(found, list) else [found]
        return any(each.aggregated_status == "maintenance" for each in instances)


def _seconds(text: str) -> float:
    try:
        return duration(text) if text else 0.0
    except ValueError:
        return 0.0
