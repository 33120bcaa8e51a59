"""Script checks: exit code 0 is passing, 1 is warning, and any other is critical.

Commands run without a shell.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul.agent.checks.runner import CommandTimeoutError, Probe
from pyconsul.types.durations import format_duration
from pyconsul_client.process import Tail, run
from pyconsul_support.system.command_names import describe_command


class ScriptProbe(Probe):
    """A probe that runs ``args`` and kills any remaining child processes afterwards."""

    is_command = True

    def __init__(self, args: Sequence[str], timeout: float, output_max: int) -> None:
        self.timeout = timeout + 5.0
        self._limit = timeout
        self._args = args
        self._output_max = output_max

    async def run(self) -> tuple[str, str]:
        """Run the command and return the check status and output."""
        kept = Tail(self._output_max)
        outcome = await run(self._args, within=self._limit, output=kept)
        if outcome.timed_out:
            text = timeout_message(self._limit)
            output = kept.text()
            raise CommandTimeoutError(f"{text}\n\n{output}" if output else text)
        if outcome.code is None:
            first = self._args[0]  # It can be a whole command line by mistake.
            raise OSError(outcome.reason.replace(first, describe_command([first])))
        if outcome.code < 0 and not kept.total:
            return "critical", f"signal: {-outcome.code}"
        return exit_status(outcome.code), kept.text()


def exit_status(code: int) -> str:
    """Return the check status for an exit code."""
    return {0: "passing", 1: "warning"}.get(code, "critical")


def timeout_message(limit: float) -> str:
    """Return the check output for a command that exceeded ``limit`` seconds."""
    return f"Timed out ({format_duration(int(limit * 1e9))}) running check"
