"""Update HAProxy's backend servers through its stats socket, without a reload."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncGenerator, Iterator, Mapping

from pyconsul_support.platform.sockets import open_unix_connection
from pyconsul_support.runtime.addresses import split_address
from pyconsul_template.actions.haproxy import (
    ServerState,
    Update,
    commands_for,
    differences,
    parse_state,
)

TIMEOUT_S = 5.0
RELOAD_S = 10.0
"""Seconds to wait for a new worker process after a reload."""
POLL_S = 0.02
"""Seconds between polls for the new worker process."""
LINE_BYTES_MAX = 8000
"""The maximum bytes per command line, which fits into HAProxy's 16 kB buffer."""
RESPONSE_BYTES_MAX = 32 * 1024 * 1024


class HaproxyError(Exception):
    """The runtime update failed, so HAProxy must be reloaded."""


class Haproxy:
    """A client for the stats socket of one HAProxy instance."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._old_worker = ""
        """The PID of the worker that serves until the current reload completes."""

    @contextlib.asynccontextmanager
    async def reload(self) -> AsyncGenerator[None]:
        """An async context manager that wraps the command that reloads HAProxy.

        The command might return before the reload completes. The context manager
        therefore records the PID of the old worker, so that the next update can wait
        for the new worker.
        """
        with contextlib.suppress(HaproxyError):
            await self._wait_for_reload()
        worker = await self._worker()
        yield
        self._old_worker = worker

    async def apply(self, update: Update) -> int:
        """Apply a runtime update and return the number of commands sent.

        Raises ``HaproxyError`` if HAProxy's servers did not match the old configuration
        before the update, or do not match the new configuration after it.
        """
        if not update:
            return 0
        await self._wait_for_reload()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self._apply(update)
        except TimeoutError as error:
            raise HaproxyError(f"{self._address}: no response") from error
        except (OSError, ValueError) as error:
            raise HaproxyError(f"{self._address}: {error}") from error

    async def _apply(self, update: Update) -> int:
        worker, before = await self._state()
        if not _mismatches(update, before):
            return 0  # HAProxy has already loaded the new file.
        commands: list[str] = []
        for backend in update:
            planned = commands_for(backend, before.get(backend.name, {}))
            if planned is None:
                raise ValueError(
                    f"HAProxy does not run the expected servers of {backend.name}"
                )
            commands += planned
        responses = [await _send(self._address, line) for line in _lines(commands)]
        last, after = await self._state()
        if {worker, last} != {worker, *(command for command, _ in responses)}:
            raise ValueError("HAProxy was reloaded during the update")
        if wrong := _mismatches(update, after):
            replies = " ".join(" ".join(text for _, text in responses).split())[:500]
            raise ValueError(f"{'; '.join(wrong[:5])}; HAProxy replied: {replies}")
        return len(commands)

    async def _wait_for_reload(self) -> None:
        """Wait until HAProxy's new worker process responds after a reload."""
        old, self._old_worker = self._old_worker, ""
        if not old:
            return
        try:
            async with asyncio.timeout(RELOAD_S):
                while True:
                    if await self._worker() not in (old, ""):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            text = f"no new process {RELOAD_S:g}s after its reload"
            raise HaproxyError(f"{self._address}: {text}") from None

    async def _worker(self) -> str:
        """Return the PID of the responding worker, or ``""`` if none responds."""
        with contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(TIMEOUT_S):
                return (await _send(self._address, ""))[0]
        return ""

    async def _state(self) -> tuple[str, dict[str, dict[str, ServerState]]]:
        worker, response = await _send(self._address, "show servers state")
        return worker, parse_state(response)


def _mismatches(
    update: Update, running: Mapping[str, Mapping[str, ServerState]]
) -> list[str]:
    return [
        text
        for backend in update
        for text in differences(backend, running.get(backend.name, {}))
    ]


def _lines(commands: list[str]) -> Iterator[str]:
    """Join commands with semicolons into lines that fit HAProxy's buffer."""
    line = ""
    for command in commands:
        if line and len(line) + len(command) >= LINE_BYTES_MAX:
            yield line
            line = ""
        line = f"{line};{command}" if line else command
    if line:
        yield line


async def _send(address: str, line: str) -> tuple[str, str]:
    """Send one line on a new connection; return the worker's PID and its response.

    During a reload, the old and the new worker might both be listening briefly.
    """
    if address.startswith("/"):
        reader, writer = await open_unix_connection(address)
    else:
        reader, writer = await asyncio.open_connection(*split_address(address)[1:])
    try:
        writer.write(f"show info;{line}\n".encode() if line else b"show info\n")
        await writer.drain()
        response = bytearray()
        while part := await reader.read(65536):
            response += part
            if len(response) > RESPONSE_BYTES_MAX:
                raise ValueError("the response is too large")
    finally:
        writer.close()
    about, _, text = response.decode(errors="replace").partition("\n\n")
    worker = re.search(r"^Pid: (\d+)$", about, re.MULTILINE)
    if worker is None:
        raise ValueError(about[:200] or "no response")
    return worker[1], text
