"""Watch handlers, which run a command or send an HTTP request for each change."""

from __future__ import annotations

import math
from typing import Protocol

import msgspec

from pyconsul_client.process import Child, Runner, Tail
from pyconsul_support.system.command_names import describe_command

from .change_filter import Invocation

STOP_GRACE = 5.0
"""Seconds that a handler has to exit after the signal that stops the watch."""


class HandlerResult(msgspec.Struct, frozen=True):
    """The result of one handler invocation."""

    reason: str = ""
    """The error message, or ``""`` on success."""
    output: str = ""
    """The tail of the handler's output, if it was captured."""
    started: bool = True
    """Whether the handler could be started."""


class Handler(Protocol):
    """The interface of a watch handler, which processes one change at a time."""

    async def call(self, call: Invocation) -> HandlerResult:
        """Invoke the handler for one change of the watched data, and return the result.

        Raises OSError only if writing the handler's output fails.
        """
        ...

    def send_signal(self, number: int) -> None:
        """Send the signal ``number`` to the handler's process, if one is running."""
        ...

    async def aclose(self) -> None:
        """Release the resources that are kept between invocations."""
        ...


class CommandHandler:
    """A watch handler that runs a command with the JSON payload on its stdin.

    The constructor's ``timeout`` is in seconds. By default, the
    command inherits stdout and stderr. If the constructor's ``capture`` is true, the
    output is captured instead. Processes that the command leaves behind keep running.
    """

    def __init__(
        self, argv: tuple[str, ...], timeout: float = math.inf, *, capture: bool = False
    ) -> None:
        self._argv = argv
        self._timeout = timeout
        self._capture = capture
        self._runner = Runner()

    async def call(self, call: Invocation) -> HandlerResult:
        """Run the command for one change and wait for it to exit."""
        tail = Tail() if self._capture else None
        outcome = await self._runner.run(
            self._argv,
            stdin=call.input(),
            env=call.environment(),
            timeout=self._timeout,
            output=tail,
            sweep=False,
            started=self._on_start,
        )
        reason = "" if outcome.ok else str(outcome)
        if not outcome.started:  # A whole command line can be in the first item.
            reason = reason.replace(self._argv[0], describe_command(self._argv[:1]))
        output = "" if tail is None else tail.text()
        return HandlerResult(reason, output, outcome.started)

    def _on_start(self, child: Child) -> None:
        """Let a subclass act before the command gets its input."""

    def send_signal(self, number: int) -> None:
        """Forward a signal to the command's process group."""
        self._runner.send_signal(number)

    async def aclose(self) -> None:
        """Do nothing, because this handler keeps no resources."""
