"""Keep a watchdog running, which stops a supervised child if its tool is killed."""

from __future__ import annotations

import math
from collections.abc import Callable

import anyio

from pyconsul_support.errors import reason_of
from pyconsul_support.platform import child_io, processes
from pyconsul_support.platform.watchdog import clock

TICK_S = 1.0
STARTS, STEADY_S = 3, 5.0
"""How many watchdogs in a row can exit within ``STEADY_S`` of their start."""


async def keep_watchdog(
    pid: int,
    grace_s: float,
    warn: Callable[[str], object],
    seconds_left: Callable[[], float] = lambda: math.inf,
    running: processes.Process | None = None,
    *,
    whole_tree: bool = False,
) -> None:
    """Replace the watchdog of the child ``pid`` whenever it exits, until cancelled.

    ``seconds_left`` says how long the child may run if this process stalls. The call
    returns if watchdogs do not stay running, or if one exits when no time is left.
    ``running`` is a watchdog that the caller has already started. With ``whole_tree``,
    a watchdog also stops the descendants in other process groups.
    """
    failures = 0
    while failures < STARTS and seconds_left() > 0:
        started_at = clock()
        try:
            guard = running or processes.start_watchdog(
                pid, grace_s, whole_tree=whole_tree
            )
            running = None
            await _run(guard, grace_s, seconds_left)
        except OSError as error:
            warn(f"Cannot start the watchdog: {reason_of(error)}")
        else:
            if seconds_left() > 0:
                warn("The watchdog has exited; starting another")
        failures = failures + 1 if clock() - started_at < STEADY_S else 0


async def _run(
    guard: processes.Process, grace_s: float, seconds_left: Callable[[], float]
) -> None:
    def has_exited() -> bool:
        return guard.poll() is not None

    acts_at = math.inf
    try:
        assert guard.stdin is not None
        child_io.prepare(guard.stdin)
        while not has_exited():
            if (left := seconds_left()) > 0:
                acts_at = clock() + left
                processes.extend_watchdog(guard, left)
            with anyio.move_on_after(TICK_S if math.isfinite(left) else None):
                await child_io.wait_for_exit(guard.pid, has_exited)
    finally:
        if clock() >= acts_at and not has_exited():
            # Only the watchdog knows the processes that its SIGTERM has orphaned.
            with anyio.move_on_after(grace_s + TICK_S, shield=True):
                await child_io.wait_for_exit(guard.pid, has_exited)
        processes.stop_watchdog(guard)
