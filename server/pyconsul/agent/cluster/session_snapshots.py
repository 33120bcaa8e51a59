"""Keep an earlier release from replaying sessions or a bootstrap by its own rules."""

from __future__ import annotations

import asyncio
import contextlib

from pyconsul.lib.operations import Operation
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.state.store import StateStore
from pyconsul.types.errors import ConsulError

_POLL_S = 2.0
_RETRY_S = 30.0
_LAST_SNAPSHOT_S = 5.0


async def discard_after_switch(state: StateStore, driver: RaftDriver) -> None:
    """Replace the log with a snapshot whenever the cluster leaves Consul's rules."""
    discarding = Operation(
        "session-snapshot", "cannot replace the log with a snapshot", reveals=""
    )
    while True:
        delay_s, rules = _POLL_S, state.session_check_rules
        if rules.has_used_consul_rules and not rules.follows_consul:
            delay_s = _RETRY_S
            with discarding.attempt():
                await driver.discard_log()
                delay_s, rules.has_used_consul_rules = _POLL_S, rules.follows_consul
        await asyncio.sleep(delay_s)


async def snapshot_at_stop(state: StateStore, driver: RaftDriver) -> None:
    """Take a snapshot if the log still has commands that used Consul's rules."""
    if state.session_check_rules.has_used_consul_rules:
        with contextlib.suppress(TimeoutError, ConsulError):
            await asyncio.wait_for(driver.snapshot(), _LAST_SNAPSHOT_S)
