"""Brings an agent to a moment at which it has no work that cannot be transferred.

The steps are ordered by what they cost the clients, so that a step that takes too long
has disturbed as few as possible. Blocking queries end last, because all their clients
return together, and those with TLS need a handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from pyconsul.agent.restart.channel import HandoverError
from pyconsul.agent.restart.held_signals import HeldSignals
from pyconsul.agent.restart.parts import Parts

log = logging.getLogger("agent")
PAUSE_S = 2.0
"""Seconds for which new HTTP requests wait for a slow one, before they are served."""
SHORT_PAUSE_S = 0.2
"""The same for the attempts between the first and the last."""
BUSY_S = 20.0
"""Seconds after which unfinished work fails a restart, or is cut off by the bridge."""
CONNECT_S = 5.0
"""Seconds that clients get to reconnect after the previous handover."""
_POLL_S = 0.002
_REQUEST = "an HTTP request"


class BusyError(HandoverError):
    """Some work has not finished in time."""


class Pause:
    """The attempts of one handover to pause the agent. They raise ``BusyError``."""

    def __init__(self, parts: Parts, *, cuts_off: bool) -> None:
        """With ``cuts_off``, the last attempt abandons the unfinished work."""
        self._parts, self._http = parts, parts.listeners.http
        self._cuts_off = cuts_off
        self._now = asyncio.get_running_loop().time
        self._deadline = self._now() + BUSY_S
        self._limit_s = PAUSE_S
        self.is_last = False
        """Whether no attempt can follow the current one."""

    async def await_handlers(self) -> None:
        """Wait for the handlers of the watches, which must already be paused."""
        await _until(self._running_handler, self._deadline)

    async def attempt(self, undo: contextlib.AsyncExitStack) -> HeldSignals:
        """Return in a step of the event loop in which no work is unfinished.

        The signals are held from then on. ``undo`` lets the agent serve again.
        """
        await self._finish_requests(undo)
        deadline = self._now() + PAUSE_S
        await self._wait(self._request, deadline)  # This ends the blocking queries.
        for server in self._parts.listeners.dns.values():
            server.pause()
            undo.push_async_callback(server.resume)
        held = HeldSignals()
        undo.callback(held.release)
        await self._wait(
            lambda: self._request() or self._dns_response() or self._background_work(),
            deadline,
        )
        return held

    async def _finish_requests(self, undo: contextlib.AsyncExitStack) -> None:
        """Stop taking requests, and finish everything but the blocking queries."""
        agent, http = self._parts.agent, self._http
        undo.callback(http.resume_reading)
        limit_s = await self._await_slow_clients()
        deadline = self._now() + limit_s
        for ttl in agent.ttl_runners():
            ttl.pause()
        undo.callback(lambda: [ttl.resume() for ttl in agent.ttl_runners()])
        # TLS is first, because it takes longest.
        http.pause_tls()
        undo.push_async_callback(http.resume)
        await self._wait(lambda: _REQUEST * http.wind_down(plain=False), deadline)
        http.pause_plain()
        await self._wait(lambda: _REQUEST * http.wind_down(plain=True), deadline)
        timed = agent.timed_runners()
        for runner in timed:
            runner.pause()
        undo.callback(lambda: [runner.resume() for runner in timed])
        agent.remote_exec.set_paused(True)
        undo.callback(agent.remote_exec.set_paused, False)
        await self._wait(self._background_work, deadline)

    async def _await_slow_clients(self) -> float:
        """Keep serving until the current requests end; return the pause's limit."""
        http = self._http
        with contextlib.suppress(BusyError):
            await _until(
                lambda: _REQUEST * http.has_new_connections(CONNECT_S),
                min(self._now() + CONNECT_S, self._deadline),
            )
        is_any_running = http.follow_requests()
        try:
            await _until(lambda: _REQUEST * is_any_running(), self._now() + PAUSE_S)
        except BusyError as error:
            log.info('Restart is waiting: reason="%s"', error)
            try:
                await _until(lambda: _REQUEST * is_any_running(), self._deadline)
            except BusyError:
                self.is_last = True
                if not self._cuts_off:
                    raise
                return SHORT_PAUSE_S
        limit_s, self._limit_s = self._limit_s, SHORT_PAUSE_S
        self.is_last = self._now() >= self._deadline
        return PAUSE_S if self.is_last else limit_s

    async def _wait(self, unfinished: Callable[[], str], deadline: float) -> None:
        try:
            await _until(unfinished, deadline)
        except BusyError:
            if not (self.is_last and self._cuts_off):
                raise

    def _request(self) -> str:
        return _REQUEST * self._http.finish_all()

    def _dns_response(self) -> str:
        servers = self._parts.listeners.dns.values()
        return "a DNS response" * any(server.is_writing for server in servers)

    def _running_handler(self) -> str:
        return "a watch handler" * self._parts.watches.is_handling

    def _background_work(self) -> str:
        """Name some work that no other process could continue, or return ``""``."""
        agent, audit = self._parts.agent, self._http.audit
        sinks = audit.sinks if audit is not None else ()
        work = {
            "a health check": any(one.is_probing for one in agent.timed_runners()),
            "a write of an exec job": agent.remote_exec.is_busy,
            "a write to the catalog": agent.sync.is_writing,
            "a write to data_dir": not self._parts.pools.lan.flush_snapshot()
            or agent.is_saving,
            "a write to the audit log": any(sink.must_drain for sink in sinks),
        }
        return next(filter(work.get, work), self._running_handler())


async def _until(unfinished: Callable[[], str], deadline: float) -> None:
    """Return in the step of the event loop in which ``unfinished`` returns ``""``.

    Raises ``BusyError`` with its result at the event loop's time ``deadline``.
    """
    while True:
        # A connection or signal that has just arrived needs some steps to show.
        for _ in range(4):
            await asyncio.sleep(0)
        if not (work := unfinished()):
            return
        if asyncio.get_running_loop().time() >= deadline:
            raise BusyError(f"{work} has not finished")
        await asyncio.sleep(_POLL_S)
