"""The side of a handover that serves: first the main process, and then the bridge.

The agent never stops its components. It finishes what cannot be transferred, and then
*freezes* by blocking its event loop. If the successor starts, the process is replaced
in that state. Otherwise it continues, as after a short pause.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import uuid
from collections.abc import Callable
from enum import Enum
from typing import NoReturn

from msgspec.structs import replace

from pyconsul import __version__
from pyconsul.agent.restart.channel import Channel, HandoverError, PeerEndedError
from pyconsul.agent.restart.held_signals import HeldSignals
from pyconsul.agent.restart.messages import (
    FORMAT,
    Commit,
    Hello,
    Ready,
    Started,
    Status,
)
from pyconsul.agent.restart.parts import Parts
from pyconsul.agent.restart.pause import BUSY_S, BusyError, Pause
from pyconsul.agent.restart.program import Program
from pyconsul.config.model import AgentConfig
from pyconsul.lib.futures import succeed
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import await_sliced
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul_support.platform.processes import CAN_EXEC

log = logging.getLogger("agent")
PREPARE_S = 60.0
"""Seconds that the bridge has to load, bind its ports and reach a server."""
RETRY_S = 1.0
"""Seconds for which the agent serves between two attempts to pause."""
FREEZE_S = 3.0
"""Seconds that the bridge has to take over. Gossip and DNS clients allow about 5 s."""


def refusal(config: AgentConfig, program: Program | None) -> str:
    """Return why an agent can never restart in place, or ``""`` if it can."""
    if config.dev_mode:
        return "an agent with -dev cannot restart in place: it would lose its data"
    if config.server:
        return (
            "only client agents restart in place. Stop and start one server at a time, "
            "which fails no request through a client agent"
        )
    if not CAN_EXEC:
        return "an agent on Windows cannot restart in place; stop and start it"
    if program is None:
        return "an agent inside another program cannot restart in place"
    return ""


class Phase(Enum):
    """What a process does about restarts."""

    SERVING = "serving"
    STARTING_BRIDGE = "starting the bridge"
    BRIDGING = "serving until the main process has loaded"
    STOPPING = "stopping"


class Restarter:
    """Hands a client agent over to the installed program."""

    def __init__(
        self, program: Program, parts: Parts, close_log: Callable[[], None]
    ) -> None:
        self._program = program
        self.parts = parts
        self._close_log = close_log
        self._phase = Phase.SERVING
        self._tasks = Tasks()
        self.lock = -1
        """The descriptor that has the lock of ``data_dir``."""
        self.status = Status()
        self.was_reloaded = False
        """Whether a reload has happened since this restart began."""

    def cancel(self) -> None:
        """Give up any restart for good, because the agent leaves or stops."""
        self._phase = Phase.STOPPING
        self._tasks.cancel()

    async def stop(self) -> None:
        """Cancel a restart, and wait until its bridge has ended."""
        self.cancel()
        await self._tasks.stop()

    # -- the main process

    def begin(self) -> asyncio.Future[Status]:
        """Begin a restart, and return once the new program is ready to take over."""
        if self._phase is Phase.STOPPING:
            raise BadRequestError("the agent is stopping")
        if self._phase is not Phase.SERVING:
            reason = self.status.error and f", and is retried: {self.status.error}"
            raise BadRequestError(f"a restart is already in progress{reason}")
        self._phase, self.was_reloaded = Phase.STARTING_BRIDGE, False
        self.status = Status(
            id=str(uuid.uuid4()), status="running", previous_version=__version__
        )
        ready: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        self._tasks.start(self._restart(ready)).add_done_callback(
            lambda _: self._end(ready)
        )
        return ready

    def _end(self, ready: asyncio.Future[Status]) -> None:
        """Return to serving. A successful restart never gets here."""
        if self._phase is Phase.STARTING_BRIDGE:
            self._phase = Phase.SERVING
        if self._phase is Phase.STOPPING:
            error = "the agent is stopping"
            self.status = replace(self.status, status="failed", error=error)
        elif not self.status.error:
            self._fail("an internal error has occurred; see the agent's log")
        self.parts.listeners.http.expect_restart(False)
        self.parts.pools.lan.transfer.end()
        if not ready.done():
            ready.set_exception(ConsulError(self.status.error))

    async def _restart(self, ready: asyncio.Future[Status]) -> None:
        log.info("Restarting in place...")
        self.parts.listeners.http.expect_restart(True)
        bridge = None
        try:
            bridge = self._program.start_bridge()
            async with asyncio.timeout(PREPARE_S):
                prepared = await self._await_successor(bridge.channel)
            succeed(ready, self.status)
            channel, pid = bridge.channel, bridge.pid
            await self._hand_over(
                channel,
                prepared,
                lambda held: self._program.execute(channel, pid, held),
            )
        except TimeoutError:
            assert bridge is not None
            last = (text := bridge.last_error()) and f" (its last error: {text})"
            self._fail(f"the new program was not ready after {PREPARE_S:g}s{last}")
        except PeerEndedError:
            assert bridge is not None
            self._fail(await bridge.explain_exit())
        except HandoverError as error:
            self._fail(str(error))
        finally:
            if bridge is not None:
                bridge.kill()

    def _fail(self, reason: str) -> None:
        log.error('Restart failed; the agent keeps serving: error="%s"', reason)
        error = f"{reason}. The agent keeps serving"
        if self._phase is Phase.BRIDGING:
            error += ", but runs no watches or exec jobs until a retry succeeds"
        self.status = replace(self.status, status="failed", error=error)

    # -- the successor

    def continue_from(self, status: Status, *, is_bridge: bool) -> None:
        """Note that this process has taken over, before it reads a request."""
        if is_bridge:
            self._phase, self.status = Phase.BRIDGING, status
            self.parts.listeners.http.expect_restart(True)
        else:
            self.status = replace(status, status="complete", error="")

    def hand_back(self, channel: Channel, on_orphaned: Callable[[], None]) -> None:
        """Hand over to the main process as soon as it is ready."""
        if self._phase is not Phase.BRIDGING:
            return
        self._tasks.start(self._bridge(channel, on_orphaned))

    async def _bridge(self, channel: Channel, on_orphaned: Callable[[], None]) -> None:
        while True:
            try:
                prepared = await self._await_successor(channel)
                await self._hand_over(channel, prepared, lambda _: os._exit(0))
            except PeerEndedError:
                # A supervisor starts the main process again, which needs the ports.
                log.error("The main process has ended during its restart. Exiting")
                return on_orphaned()
            except HandoverError as error:
                self._fail(str(error))

    # -- both

    async def _await_successor(self, channel: Channel) -> Ready:
        hello = await channel.receive(Hello)
        if hello.format != FORMAT:
            raise HandoverError(
                f"release {hello.version} has the unknown handover format "
                f"{hello.format}; stop and start the agent"
            )
        self.status = replace(self.status, version=hello.version, ports=hello.ports)
        members = await await_sliced(self.parts.pools.lan.transfer.begin())
        offer = replace(self.parts.offer(self.lock), members=members)
        channel.send(offer, self._block_limit_s)
        return await channel.receive(Ready)

    @property
    def _block_limit_s(self) -> float | None:
        # The bridge could not end a slow main process, so it has to wait.
        return None if self._phase is Phase.BRIDGING else FREEZE_S

    async def _hand_over(
        self,
        channel: Channel,
        prepared: Ready,
        replace_process: Callable[[HeldSignals], NoReturn],
    ) -> None:
        """Find a moment at which no work is unfinished, and replace the process."""
        parts = self.parts
        # The main process cannot act on a signal until the bridge has handed over.
        pause = Pause(parts, cuts_off=self._phase is Phase.BRIDGING)
        parts.watches.set_paused(True)
        try:
            await pause.await_handlers()
            if parts.report_uses is not None:
                await parts.report_uses()
            while True:
                try:
                    async with contextlib.AsyncExitStack() as undo:
                        held = await pause.attempt(undo)
                        self._commit(channel, prepared)
                        replace_process(held)
                except BusyError as error:
                    if pause.is_last:
                        raise
                    log.info('Restart is waiting: reason="%s"', error)
                await asyncio.sleep(RETRY_S)
        except BusyError as error:
            raise HandoverError(f"{error} within {BUSY_S:g}s; try again") from None
        finally:
            parts.watches.set_paused(False)

    def _commit(self, channel: Channel, prepared: Ready) -> None:
        """Let the successor take over, while this agent is frozen."""
        parts = self.parts
        must_reload = self.was_reloaded or parts.agent.config.auto_reload_config
        limit_s = self._block_limit_s
        channel.send(parts.state(self.status, must_reload, prepared), limit_s)
        channel.read(Started, limit_s)
        channel.send(Commit())
        for sink in audit.sinks if (audit := parts.listeners.http.audit) else ():
            sink.report_unwritten()
        self._close_log()
