"""The TLS server name of a check, which can be written with a trailing dot.

SNI omits the dot (RFC 6066), but some targets route by the name as it was written.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass

from pyconsul.agent.checks.runner import Probe


@dataclass(slots=True)
class _Attempt:
    keeps_dot: bool
    has_dot: bool = False


_ATTEMPT: ContextVar[_Attempt | None] = ContextVar("sni_attempt", default=None)


def tls_name(host: str, server_name: str) -> str:
    """Return the name for SNI and for verifying the certificate."""
    written = (server_name or host).partition("%")[0]
    name = written.removesuffix(".") or "localhost"
    if written == f"{name}." and (attempt := _ATTEMPT.get()):
        attempt.has_dot = True
        return written if attempt.keeps_dot else name
    return name


class TrailingDotProbe(Probe):
    """Repeats a failed probe with the trailing dot, if its TLS name has one."""

    def __init__(self, probe: Probe) -> None:
        self.timeout = probe.timeout
        self._probe = probe
        self._attempt = _Attempt(keeps_dot=False)
        self._has_passed = False
        """If so, a default site that answers the other name must not hide an outage."""
        self._has_timed_out = False
        """If so, the first attempt leaves most of the timeout to the second."""

    async def run(self) -> tuple[str, str]:
        """Return the better result of the two attempts, preferring the first."""
        limit_s = self.timeout / 10 if self._has_timed_out else None
        self._has_timed_out = is_slow = False
        try:
            async with asyncio.timeout(limit_s):
                first = await self._try(keeps_dot=False)
        except TimeoutError:
            first, is_slow = self._probe.timeout_text(), True
        if not self._can_repeat(first):
            return first
        second = await self._try(keeps_dot=True)
        self._has_timed_out = is_slow and second[0] != "critical"
        is_better = second[0] not in ("critical", first[0])
        return second if is_better else first

    def timeout_text(self) -> tuple[str, str]:
        """Return the probe's result for a timeout."""
        result = self._probe.timeout_text()
        self._has_timed_out = not self._attempt.keeps_dot and self._can_repeat(result)
        return result

    def _can_repeat(self, first: tuple[str, str]) -> bool:
        self._has_passed |= self._attempt.has_dot and first[0] == "passing"
        return self._attempt.has_dot and not self._has_passed

    async def _try(self, *, keeps_dot: bool) -> tuple[str, str]:
        self._attempt = _Attempt(keeps_dot)
        token = _ATTEMPT.set(self._attempt)
        try:
            return await self._probe.run()
        except TimeoutError:
            raise
        except (OSError, ValueError) as error:
            return "critical", str(error) or type(error).__name__
        finally:
            _ATTEMPT.reset(token)
