"""Send commands to one HAProxy worker process through its stats socket."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence

from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.platform.sockets import open_unix_connection
from pyconsul_support.runtime.addresses import split_address
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.state import ServerState, parse_state
from pyconsul_template.settings.addresses import is_loopback

TIMEOUT_S = 5.0
LOCKED_RETRIES, LOCKED_PAUSE_S = 50, 0.002
LINE_BYTES_MAX = 8000
"""The maximum bytes per command line, which fits into HAProxy's 16 kB buffer."""
RESPONSE_BYTES_MAX = 32 * 1024 * 1024
_SPECIAL = re.compile(r"[\\ \t;<]")


class Worker:
    """The process that responds first. Every failure is a ``ReloadRequiredError``.

    During a reload, the old and the new worker might both be listening briefly, so each
    command line also asks for the PID.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self.pid = ""
        self.version: tuple[int, ...] = ()

    async def send(self, commands: Iterable[str]) -> str:
        """Run commands and return their responses."""
        return "".join([await self._send_line(line) for line in _lines(commands)])

    async def send_payload(self, command: str, lines: Sequence[str]) -> str:
        """Run a command with a payload, none of whose lines may be empty."""
        return await self._send_line("\n".join((f";{command} <<", *lines, "")))

    @property
    def is_local(self) -> bool:
        """Whether the commands stay on this host."""
        address = self._address
        return address.startswith("/") or is_loopback(split_address(address)[1])

    async def identify(self) -> None:
        """Set ``pid`` and ``version``."""
        await self._send_line("")

    async def servers(
        self, backends: Iterable[str]
    ) -> dict[str, dict[str, ServerState]]:
        """Return the servers of some backends."""
        found: dict[str, dict[str, ServerState]] = {name: {} for name in backends}
        text = await self.send(f"show servers state {name}" for name in found)
        try:
            return found | parse_state(text)
        except ValueError as error:
            raise ReloadRequiredError("state", f"HAProxy replied: {error}") from error

    async def _send_line(self, line: str) -> str:
        # While another client reads a certificate, HAProxy rejects every certificate
        # command. Each of those has its own line, so the line can be repeated.
        for _ in range(LOCKED_RETRIES):
            text = await self._send_once(line)
            if not (" ssl " in line[:20] and "are currently locked" in text):
                return text
            await asyncio.sleep(LOCKED_PAUSE_S)
        return await self._send_once(line)

    async def _send_once(self, line: str) -> str:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                response = await self._exchange(f"show info{line}\n".encode())
        except OSError as error:
            raise ReloadRequiredError("socket", str(error) or "no response") from error
        about, _, text = response.decode(errors="replace").partition("\n\n")
        if not (pid := re.search(r"\nPid: (\d+)", about)):
            raise ReloadRequiredError("socket", about[:200] or "no response")
        if self.pid not in ("", pid[1]):
            raise ReloadRequiredError("state", "HAProxy was reloaded during the update")
        self.pid = pid[1]
        if version := re.search(r"\nVersion: (\d+)\.(\d+)", about):
            self.version = tuple(map(int, version.groups()))
        return text

    async def _exchange(self, request: bytes) -> bytearray:
        address = self._address
        if address.startswith("/"):
            reader, writer = await open_unix_connection(address)
        else:
            reader, writer = await asyncio.open_connection(*split_address(address)[1:])
            enable_keepalive(writer.get_extra_info("socket"))
        try:
            writer.write(request)
            response = bytearray()
            while part := await reader.read(65536):
                response += part
                if response.startswith(b"Unknown command"):  # It would never close.
                    text = "this is not a stats socket; is it HAProxy's master socket?"
                    raise ReloadRequiredError("socket", text)
                if len(response) > RESPONSE_BYTES_MAX:
                    raise ReloadRequiredError("socket", "the response is too large")
        finally:
            writer.close()
        return response


async def pid_at(address: str) -> str:
    """Return the PID of the responding worker, or ``""`` if none responds."""
    worker = Worker(address)
    with contextlib.suppress(ReloadRequiredError):
        await worker.identify()
    return worker.pid


def escape(text: str) -> str:
    """Turn text without line breaks into one word of a command."""
    return _SPECIAL.sub(r"\\\g<0>", text)


def _lines(commands: Iterable[str]) -> Iterator[str]:
    """Join commands, each after a semicolon, into lines that fit HAProxy's buffer."""
    line, size = "", 0
    for command in commands:
        added = len(command.encode()) + 1
        if line and size + added > LINE_BYTES_MAX:
            yield line
            line, size = "", 0
        line, size = f"{line};{command}", size + added
    if line:
        yield line
