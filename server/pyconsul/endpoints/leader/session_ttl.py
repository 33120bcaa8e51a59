"""The leader's session TTL timers, which destroy sessions that are not renewed.

A timer runs for twice the TTL, so a session never expires early. A new leader restarts
every timer with a full period.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, TimerHandle

from pyconsul.endpoints.context import Context
from pyconsul.lib.operations import Operation
from pyconsul.state import commands
from pyconsul.types.messages import SessionRequest
from pyconsul.types.records import Session
from pyconsul_client.backoff import backoff_delay
from pyconsul_support.formats.leases import ttl_seconds

TTL_FACTOR = 2
DESTROY_RETRY_S = 0.25
"""The initial delay in seconds before retrying a failed session destroy command.

The delay doubles with each failed attempt. A leader briefly rejects commands during a
leadership transfer, and remains leader if the transfer fails.
"""
DESTROY_RETRY_S_MAX = 8.0


class SessionTimers:
    """Holds one expiry timer for each session that has a TTL."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._timers: dict[str, TimerHandle] = {}
        self._expiring: set[str] = set()
        self._expiry = Operation("session-expiry", "", lifetime="idle", reveals="node")

    def __len__(self) -> int:
        return len(self._timers)

    def arm(self, session: Session) -> None:
        """Start or restart a session's TTL timer."""
        ttl_s = ttl_seconds(session.ttl)
        self.cancel(session.id)
        if ttl_s > 0:
            self._start(session.id, ttl_s * TTL_FACTOR, 0)

    def is_expiring(self, session_id: str) -> bool:
        """Return whether a session has expired and is being destroyed through Raft.

        The destruction can no longer be prevented, so a request to renew the session
        must not report success.
        """
        return session_id in self._expiring

    def arm_all(self) -> None:
        """Restart the timers of all sessions, after this server became leader."""
        self.stop()
        for session in self._server.state.all_sessions():
            self.arm(session)

    def cancel(self, session_id: str) -> None:
        """Cancel a session's timer."""
        timer = self._timers.pop(session_id, None)
        if timer is not None:
            timer.cancel()

    def stop(self) -> None:
        """Cancel all session timers."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._expiry.forget()

    def _start(self, session_id: str, delay_s: float, attempt: int) -> None:
        loop = asyncio.get_running_loop()
        self._timers[session_id] = loop.call_later(
            delay_s, self._expire, session_id, attempt
        )

    def _expire(self, session_id: str, attempt: int) -> None:
        self._timers.pop(session_id, None)
        request = SessionRequest(op="destroy", session=Session(id=session_id))
        proposed = self._server.log.propose(commands.encode_session(request))
        self._expiring.add(session_id)

        def retry(done: Future[object]) -> None:
            self._expiring.discard(session_id)
            if done.cancelled():
                return
            if (error := done.exception()) is None:
                self._expiry.succeeded()
            elif self._server.log.is_leader:
                self._expiry.failed(error)
                # Retry indefinitely, or a dead holder's lock would never be released.
                failures = attempt + 1
                pause_s = backoff_delay(failures, DESTROY_RETRY_S, DESTROY_RETRY_S_MAX)
                self._start(session_id, pause_s, failures)

        proposed.add_done_callback(retry)
