"""Signals of an agent's process, whenever they come."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from typing import Any, cast
from unittest.mock import Mock

import pytest
from running_agent import free_port

from pyconsul.agent.components import Components
from pyconsul.agent.lifecycle import Lifecycle
from pyconsul.agent.logs.output import LogOutput
from pyconsul.agent.metrics.telemetry import Telemetry
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags

HOST = HostFacts("box", lambda: ["127.0.0.1"], lambda: [])


class Started:
    """Parts that run until they are told to end."""

    def __init__(self, life: Any) -> None:
        self.end, self.left = life._shutdown, False

    async def run(self) -> None:
        await asyncio.wait_for(self.end.event.wait(), 60)

    async def stop(self, status: int) -> None:
        self.end.now(status)

    async def leave(self) -> None:
        self.left = True
        self.end.now(0)


@pytest.mark.parametrize(("leaves", "status"), [(True, 0), (False, 1)])
def test_a_signal_that_comes_as_the_start_ends_is_heeded(
    leaves: bool, status: int
) -> None:
    class Signalled(Lifecycle):
        async def _start(self, closing: contextlib.AsyncExitStack) -> Components:
            self.parts = Started(self)
            # The loop hears of it when this task is done.
            os.kill(os.getpid(), signal.SIGTERM)
            return cast(Components, self.parts)

    flags = ["-dev", "-hcl", f"leave_on_terminate = {str(leaves).lower()}"]
    config = build(parse_flags(flags, AGENT_FLAGS), HOST)

    async def main() -> None:
        output = LogOutput("WARN", False, [logging.NullHandler()])
        life = Signalled(config, output, lambda: config)
        with contextlib.closing(output):
            assert await life.run() == status
        assert life.parts.left == leaves

    asyncio.run(main())


def test_gauges_can_be_asked_as_soon_as_telemetry_starts(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ticks: list[int] = []
    start = Telemetry.start

    def at_once(self: Telemetry) -> None:
        ticks.append(1)
        self.tick()
        start(self)

    monkeypatch.setattr(Telemetry, "start", at_once)
    flags = ["-dev", "-bind=127.0.0.1", "-hcl=ui_config { enabled = false }"]
    flags += [f"-{name}-port=-1" for name in ("dns", "http", "grpc", "serf-wan")]
    flags += [f"-{name}-port={free_port()}" for name in ("serf-lan", "server")]
    config = build(parse_flags(flags, AGENT_FLAGS), HOST)

    async def main() -> None:
        async with contextlib.AsyncExitStack() as closing:
            life = Lifecycle(config, Mock(), lambda: config, signals=False)
            await life._start(closing)

    asyncio.run(main())
    assert ticks == [1]
    assert "a metrics collector failed" not in caplog.text
