"""Start ``pyconsul lock`` without an event loop, whose imports take half of its time.

This module makes one attempt for a free lock, and starts the child and its watchdog. It
also releases the lock if the child succeeds immediately. In any other case, the event
loop (``lock_run.py``) adopts the session, the child and the signals that have arrived.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING

from pyconsul_client.api.kv import KVApi
from pyconsul_client.api.session import SessionApi
from pyconsul_client.caller import Caller
from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import REQUEST_TIMEOUT, Response
from pyconsul_client.lock_keys import Mutex
from pyconsul_client.oneshot import request, without_loop
from pyconsul_support.platform import processes
from pyconsul_support.platform.host import boot_time_clock
from pyconsul_toolkit.supervised_child import ChildProcess, Program

from .messages import fail

if TYPE_CHECKING:
    from pyconsul_client.options import Options

    from .lock import Settings

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
TTL_S = 15.0
GRACE_S = 5.0
"""Seconds the child has between SIGTERM and SIGKILL."""
TIMEOUT_S = 1.0
"""Seconds for which a request waits, before the event loop repeats it."""
SHORT_S = 0.1
"""Seconds for which a child can run before the event loop starts."""
POLL_S = 0.002
LOST = "Lock lost before the child exited"


def spawn(settings: Settings) -> ChildProcess:
    """Start the child in its own process group; raises OSError or ValueError."""
    sys.stdout.flush()
    process = processes.popen(
        settings.argv,
        env=os.environ | {"CONSUL_LOCK_HELD": "true"},
        stdin=None if settings.stdin else subprocess.DEVNULL,
        keeps_terminal=True,
    )
    program = Program(settings.argv, signal_target=settings.signal_target)
    return ChildProcess(process, program, has_group=True)


class Start:
    """The first steps of a run, and the state that they leave for the event loop."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._transport = _BlockingTransport(settings.options)
        caller = Caller(self._transport, settings.options)
        self._sessions = SessionApi(caller)
        self._claim = Mutex(KVApi(caller), settings.key)
        self.signals: list[int] = []
        """The stop signals that have arrived."""
        self.session = ""
        self.sent_at = 0.0
        """When the session was requested, which is the start of its TTL."""
        self.fence = 0
        self.process: ChildProcess | None = None
        self.watchdog: processes.Process | None = None
        self.is_releasing = False
        """Whether the child has succeeded, and a release might have been applied."""

    def on_signal(self, number: int, _: object) -> None:
        """Keep a stop signal for the event loop."""
        self.signals.append(number)

    def run(self) -> int | None:
        """Return the exit status, or ``None`` if the event loop must continue."""
        settings = self._settings
        if settings.limit > 1 or settings.verbose or not _is_local(settings.options):
            return None
        try:
            if not (without_loop(self._acquire()) and self._run_child()):
                return None
            self.is_releasing = True
            was_held = without_loop(self._claim.release(self.session))
        except ClientError, OSError, ValueError:
            return None
        if was_held:
            return self._clean_up()
        fail(LOST)
        return max(self._clean_up(), settings.failure_status())

    def _left_s(self) -> float:
        return self.sent_at + TTL_S - boot_time_clock()

    def _may_continue(self) -> bool:
        """Return false after a signal, or if this process was suspended."""
        return not self.signals and self._left_s() > TTL_S - 2 * TIMEOUT_S

    async def _acquire(self) -> bool:
        self.sent_at = boot_time_clock()
        self.session = await self._sessions.create(
            self._settings.name, ttl=TTL_S, behavior=self._claim.behavior
        )
        attempt = await self._claim.attempt(self.session, 0, 0.0)
        self.fence = attempt.index
        return attempt.held and self._may_continue()

    def _run_child(self) -> bool:
        """Return whether the child has succeeded within ``SHORT_S``."""
        self.process = process = spawn(self._settings)
        self.watchdog = processes.start_watchdog(process.pid, GRACE_S, whole_tree=True)
        processes.extend_watchdog(self.watchdog, self._left_s())
        until = time.monotonic() + SHORT_S
        while process.poll() is None and not self.signals and time.monotonic() < until:
            time.sleep(POLL_S)
        return process.poll() == 0 and self._may_continue()

    def _clean_up(self) -> int:
        assert self.process is not None
        assert self.watchdog is not None
        processes.stop_watchdog(self.watchdog)
        self.process.close()
        self._transport.timeout_s = GRACE_S
        with suppress(ClientError):  # The session then expires on its own.
            without_loop(self._sessions.destroy(self.session))
        self._transport.timeout_s = REQUEST_TIMEOUT
        try:
            without_loop(self._claim.remove())
        except ClientError as error:
            return fail(f"Lock cleanup failed: {error}")
        return 0


def _is_local(options: Options) -> bool:
    """Return whether connections are cheap enough for each request to have its own."""
    is_loopback = options.host == "localhost"
    with suppress(ValueError):
        is_loopback = ip_address(options.host).is_loopback
    return is_loopback and not options.tls


class _BlockingTransport:
    """Sends requests that block, so that the client's coroutines need no event loop."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self.timeout_s = TIMEOUT_S

    async def request(
        self,
        method: str,
        target: str,
        *,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        within: float = REQUEST_TIMEOUT,
    ) -> Response:
        """Return the agent's response; raises ClientError."""
        options, timeout = self._options, min(within, self.timeout_s)
        reply = request(method, target, body, headers, options=options, timeout=timeout)
        return Response(*reply)
