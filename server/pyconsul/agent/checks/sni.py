"""The TLS server name of a check, which can be written with a trailing dot.

SNI omits the dot (RFC 6066), but some targets route by the name as it was written.
"""

from __future__ import annotations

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
        self._order = [False, True]
        """The values of ``keeps_dot`` to try."""
        self._attempt = _Attempt(keeps_dot=False)

    async def run(self) -> tuple[str, str]:
        """Return the best result of the attempts, preferring the first."""
        first, *others = self._order
        results = [await self._try(first)]
        if others and results[0][0] != "passing" and self._attempt.has_dot:
            results.append(await self._try(others[0]))
        return min(results, key=lambda one: (one[0] != "passing", one[0] != "warning"))

    async def _try(self, keeps_dot: bool) -> tuple[str, str]:
        self._attempt = _Attempt(keeps_dot)
        token = _ATTEMPT.set(self._attempt)
        try:
            status, output = await self._probe.run()
        except TimeoutError:
            raise
        except (OSError, ValueError) as error:
            return "critical", str(error) or type(error).__name__
        finally:
            _ATTEMPT.reset(token)
        if status == "passing" and self._attempt.has_dot and not keeps_dot:
            # A default site that answers for the other name must not hide an outage.
            self._order = [False]
        return status, output

    def timeout_text(self) -> tuple[str, str]:
        """Return the probe's result for a timeout, and try the other name first."""
        result = self._probe.timeout_text()
        if result[0] != "passing" and self._attempt.has_dot:
            self._order.sort(key=lambda dot: dot == self._attempt.keeps_dot)
        return result
