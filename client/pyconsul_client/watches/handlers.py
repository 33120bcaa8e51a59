"""What a watch does with news: run a command, or send a request."""

from __future__ import annotations

from typing import Protocol
from urllib.parse import urlsplit

import msgspec

from ..process import Runner, Tail
from .change_filter import Call
from .http_handler import Post, PostError
from .plans import HttpHandler


class Done(msgspec.Struct, frozen=True):
    """How a call ended."""

    reason: str = ""
    """What went wrong, if anything did."""
    output: str = ""
    """The end of what the handler said, where that is captured."""
    started: bool = True
    """Whether there was a handler to run."""


class Handler(Protocol):
    """Takes news one after the other."""

    async def call(self, call: Call) -> Done:
        """Hand over what is new; only the output may raise, OSError."""
        ...

    def send_signal(self, number: int) -> None:
        """Pass a signal on to what runs now, if anything does."""
        ...

    async def aclose(self) -> None:
        """Let go of what is kept between calls."""
        ...


class CommandHandler:
    """Runs a command, JSON on its input, for ``timeout`` seconds (0: no limit).

    Its output is ours. If that is captured, what the command leaves running is
    killed: nobody would read what it says.
    """

    def __init__(
        self, argv: tuple[str, ...], timeout: float = 0.0, *, capture: bool = False
    ) -> None:
        self._argv = argv
        self._timeout = timeout
        self._capture = capture
        self._runner = Runner()

    async def call(self, call: Call) -> Done:
        """Run the command to its end."""
        env = {"CONSUL_INDEX": str(call.index)}
        if call.event:
            env["CONSUL_EVENT"] = call.event
        kept = Tail() if self._capture else None
        outcome = await self._runner.run(
            self._argv,
            stdin=call.text.encode() + b"\n",
            env=env,
            timeout=self._timeout or None,
            output=kept,
        )
        reason = "" if outcome.ok else str(outcome)
        output = "" if kept is None else kept.text()
        return Done(reason, output, outcome.started)

    def send_signal(self, number: int) -> None:
        """Pass a signal on to the command's process group."""
        self._runner.send_signal(number)

    async def aclose(self) -> None:
        """Nothing is kept."""


class RequestHandler:
    """Sends a request; an answer that is no success is an error."""

    def __init__(self, options: HttpHandler) -> None:
        self._post = Post(options)
        parts = urlsplit(options.path)
        # Names, passwords and keys in a URL are not for the log.
        self._shown = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"

    async def call(self, call: Call) -> Done:
        """Send one request."""
        try:
            sent = await self._post.send(call.index, call.text, call.event)
        except PostError as error:
            return Done(f"{self._shown}: {error}")
        if sent.ok:
            return Done(output=sent.output)
        reason = f"{self._shown}: status {sent.status}: {sent.output}"
        return Done(reason.rstrip(": \n"))

    def send_signal(self, number: int) -> None:
        """Nothing runs that could be told."""

    async def aclose(self) -> None:
        """Close the connections."""
        await self._post.aclose()
