"""The side of a handover that starts: first the bridge, and then the main process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

from pyconsul import __version__
from pyconsul.agent.restart.bridge_errors import reporting_errors, use_agent_stderr
from pyconsul.agent.restart.channel import Channel, HandoverError
from pyconsul.agent.restart.held_signals import HeldSignals
from pyconsul.agent.restart.messages import (
    FORMAT,
    Commit,
    Failed,
    Hello,
    Offer,
    Ready,
    Started,
    State,
    Stopped,
)
from pyconsul.agent.restart.program import Program
from pyconsul.config.model import AgentConfig
from pyconsul_support.platform import processes


def identity(config: AgentConfig) -> dict[str, str]:
    """Return the settings whose change would make the agent another member."""
    settings = {
        "server": config.server,
        "data_dir": config.data_dir and os.path.realpath(config.data_dir),
        "datacenter": config.datacenter,
        "node_name": config.node_name,
        "node_id": config.node_id,
        "segment": config.segment,
        "advertise_addr": config.advertise_addr,
        "bind_addr": config.serf_lan or config.bind_addr,
        "ports.serf_lan": config.ports.serf_lan,
    }
    return {name: str(value) for name, value in settings.items()}


class Successor:
    """Takes over from the process that serves. The steps raise ``HandoverError``."""

    def __init__(self, program: Program, variable: str, bridge_format: str) -> None:
        """``bridge_format`` is the flag's value, which the main process lacks."""
        channel, *others = map(int, variable.split(","))
        self._program = program
        self._format = bridge_format or str(FORMAT)
        self.is_bridge = bool(bridge_format)
        self.channel = Channel(socket.socket(fileno=channel))
        self.held = HeldSignals(None if self.is_bridge else others[0])
        self.main_pid = os.getppid() if self.is_bridge else os.getpid()
        self._stderr = others[0] if self.is_bridge and others else None
        self._bridge_pid = 0 if self.is_bridge else others[1]
        self._children = {*processes.own_children(), self._bridge_pid} - {0}
        self._has_taken_over = False
        self.offer: Offer

    def greet(self, config: AgentConfig) -> AgentConfig:
        """Get the offer, and return the configuration with the running node's ID."""
        if self._format != str(FORMAT):
            raise HandoverError(
                f"release {__version__} has handover format {FORMAT}, but the running "
                f"one has format {self._format}; stop and start the agent"
            )
        ports = {"HTTP": config.ports.http, "HTTPS": config.ports.https}
        self.channel.send(Hello(format=FORMAT, version=__version__, ports=ports))
        self.offer = self.channel.read(Offer)
        running = self.offer.identity
        config = replace(config, node_id=config.node_id or running["node_id"])
        if config.auto_config_servers and not config.raw.get("node_name"):
            # The name is in auto-config.json, which is read and checked later.
            config = replace(config, node_name=running["node_name"])
        return self.check_identity(config)

    def check_identity(self, config: AgentConfig) -> AgentConfig:
        """Return the configuration, unless it makes the agent another member."""
        running = self.offer.identity
        for name, value in identity(config).items():
            if running.get(name, value) != value:
                raise HandoverError(
                    f'{name} has changed from "{running[name]}" to "{value}"; undo '
                    "that, or stop and start the agent"
                )
        return config

    async def prepare[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work``, which can wait for servers, unless the other process ends."""
        working = asyncio.ensure_future(work)
        waiting = asyncio.ensure_future(self.channel.wait())
        try:
            with reporting_errors() if self.is_bridge else contextlib.nullcontext():
                await asyncio.wait(
                    [working, waiting], return_when=asyncio.FIRST_COMPLETED
                )
            if not working.done():
                self.channel.read(Commit)  # No message is due, so this raises.
            return await working
        finally:
            working.cancel()
            waiting.cancel()
            await asyncio.wait([working, waiting])

    async def receive_state(self) -> State:
        """Let the other process stop serving, and return its state."""
        self.channel.send(Ready(has_members=self.offer.members is not None))
        state = await self.channel.receive(State)
        if self.is_bridge:  # An audit sink is about to copy the descriptor.
            use_agent_stderr(self._stderr, self.main_pid)
        return state

    def commit(self, state: State) -> None:
        """Make sure that the other process will not serve again."""
        self.channel.send(Started())
        self.channel.read(Commit)
        self._has_taken_over = True
        if self.is_bridge:
            return
        self.channel.socket.close()
        for child in self._children - {job.pid for job in state.jobs}:
            threading.Thread(target=_reap, args=(child,), daemon=True).start()

    def report_failure(self, reason: str) -> None:
        """Report a failed start. The main process tries again, and does not return."""
        if self._has_taken_over:
            return
        if self.is_bridge:
            self.channel.notify(Failed(reason=reason))
        else:
            self._program.execute(self.channel, self._bridge_pid, self.held, reason)

    def report_exit(self, status: int) -> None:
        """Let the main process end with a bridge that was told to leave or stop."""
        if self.is_bridge and self._has_taken_over:
            self.channel.notify(Stopped(exit_status=status))


def _reap(child: int) -> None:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(child, 0)
