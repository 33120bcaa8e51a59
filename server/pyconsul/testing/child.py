"""The main loop of a child process that runs a test agent.

The test process sends commands, such as starting the agent, over a socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time

import msgspec

from pyconsul.agent.main import loop_factory, tune_interpreter
from pyconsul.testing.hosts import LoopAgents
from pyconsul.testing.network import Firewall
from pyconsul.testing.settings import Spec, arguments

MAX_LINE = 64 * 1024 * 1024
"""The maximum size in bytes of a command from the test process.

The limit is high because a command can contain arbitrary agent settings.
"""


class Order(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A command from the test process to the child process.

    It starts, updates or inspects the agent, or sets the child's environment and
    working directory.
    """

    action: str
    name: str = ""
    spec: Spec | None = None
    environ: tuple[tuple[bytes, bytes], ...] = ()
    folder: bytes = b""


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The child's response to a command; ``error`` is set if the command failed."""

    text: str = ""
    error: str = ""


def run(orders: socket.socket) -> None:
    """Execute the commands that the test process sends on the socket ``orders``.

    When the socket closes, stop all agents and return.
    """
    tune_interpreter()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_main(orders))


async def _main(orders: socket.socket) -> None:
    agents, firewall = LoopAgents(), Firewall(asyncio.get_running_loop())
    orders.set_inheritable(False)
    reader, writer = await asyncio.open_unix_connection(sock=orders, limit=MAX_LINE)
    try:
        # The socket closes when the parent exits, even if it crashes.
        while line := await reader.readline():
            order = msgspec.json.decode(line, type=Order)
            if order.spec is not None:
                firewall.block(order.spec.blocked_ports)
            outcome = await _execute(agents, order)
            writer.write(msgspec.json.encode(outcome) + b"\n")
            await writer.drain()
    except ConnectionError:
        pass
    finally:
        await agents.close()
        writer.close()


async def _execute(agents: LoopAgents, order: Order) -> Outcome:
    try:
        match order:
            case Order(action="settle"):
                _adopt_environment(order)
            case Order(action="start", spec=spec) if spec is not None:
                await agents.start(spec)
            case Order(action="problem", name=name):
                return Outcome(text=await agents.problem(name))
            case Order(action="update", spec=spec) if spec is not None:
                await agents.update(spec)
            case Order(action="exec", spec=spec) if spec is not None:
                _exec(spec)
            case _:
                return Outcome(error=f"unknown command: {order.action}")
    except Exception as error:
        return Outcome(error=str(error) or type(error).__name__)
    return Outcome()


def _exec(spec: Spec) -> None:
    """Replace this process with another program's agent, which writes to the log."""
    with open(spec.log, "ab") as log:
        for output in (1, 2):
            os.dup2(log.fileno(), output)
    try:
        os.execvp(spec.program[0], [*spec.program, "agent", *arguments(spec)])
    except OSError as error:
        raise OSError(f"cannot run {spec.program[0]}: {error.strerror}") from None


def _adopt_environment(order: Order) -> None:
    """Adopt the test process's current environment and working directory."""
    os.environb.clear()
    os.environb.update(order.environ)
    time.tzset()
    with contextlib.suppress(OSError):
        os.chdir(order.folder)
