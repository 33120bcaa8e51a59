"""Run the command of ``pyconsul watch -once`` without an event loop.

Importing the event loop and the live queries would take about 40 % of the run time.
This module handles only a complete result from the first request. The caller leaves
everything else, such as retries and results that ACLs have filtered, to the runner.
"""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING

import anyio
import msgspec

from pyconsul_client.advice import is_single_key, omission
from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import freshness_of
from pyconsul_client.process import POLL_S, Child, Outcome, StartError
from pyconsul_support.platform import signals
from pyconsul_support.runtime.lifecycle import Lifecycle
from pyconsul_support.runtime.reaper import reap_orphans
from pyconsul_toolkit.watches.change_filter import ChangeFilter, Invocation
from pyconsul_toolkit.watches.handlers import STOP_GRACE

from .messages import fail, stopped_status

if TYPE_CHECKING:
    from pyconsul_client.blocking.trust import Reply
    from pyconsul_toolkit.watches.plans import WatchPlan

_STOPS = (signal.SIGINT, signal.SIGTERM)


def run_once(
    plan: WatchPlan, read: Callable[[], Reply], timeout: float, *, diff: bool
) -> int | None:
    """Pass the result of ``read`` to the plan's command, and return the exit status.

    Returns ``None`` if the command was not run. ``timeout`` is the command's time limit
    in seconds.
    """
    try:
        with signals.handling(_STOPS, signal.default_int_handler):
            call = _invocation(plan, read(), diff=diff)
            if call is None:
                return None
            reap_orphans()
            with Lifecycle() as lifecycle, _waking() as wakeup:
                lifecycle.systemd.ready()
                status = _handle(plan, call, timeout, wakeup)
                lifecycle.systemd.stopping()
            return status
    except ClientError:
        return None
    except KeyboardInterrupt:
        return stopped_status(once=True)


def _invocation(plan: WatchPlan, reply: Reply, *, diff: bool) -> Invocation | None:
    status, headers, body = reply
    is_missing = status == 404 and plan.path.startswith("/v1/kv/")
    is_key = is_single_key(plan.path, plan.params)
    is_partial = omission(headers, body, has_token=bool(plan.token), is_key=is_key)
    if is_partial or not (status == 200 or is_missing):
        return None
    index = max(freshness_of(headers).index, 1) if plan.type != "query" else 0
    try:
        data = None if is_missing else msgspec.json.decode(body)
        return ChangeFilter(plan.type, diff=diff).process(index, data)
    except ValueError, msgspec.MsgspecError:
        return None


def _handle(
    plan: WatchPlan, call: Invocation, timeout: float, wakeup: signals.Wakeup
) -> int:
    reader, writer = os.pipe()
    try:
        child = Child(plan.argv, env=call.environment(), stdin=reader)
    except StartError as error:
        os.close(writer)
        return fail(f"Error starting handler: {error}")
    finally:
        os.close(reader)
    # A command need not read its input, so the write must not delay the exit.
    threading.Thread(target=_feed, args=(writer, call.input()), daemon=True).start()
    timeout_at, stop_at = time.monotonic() + timeout, math.inf
    while child.running and (left := min(timeout_at, stop_at) - time.monotonic()) > 0:
        for number in wakeup.wait(min(left, POLL_S)):
            if number in _STOPS and stop_at == math.inf:
                stop_at = time.monotonic() + STOP_GRACE
                child.send_signal(number)
    if (code := child.status) is not None:
        child.detach()
        outcome = Outcome(code)
    else:
        outcome = Outcome(anyio.run(child.stop), timed_out=True)
        if stop_at < timeout_at:
            return stopped_status(once=True)
    status = 0 if outcome.ok else fail(f"Error executing handler: {outcome}")
    return status if stop_at == math.inf else stopped_status(once=True)


def _feed(descriptor: int, data: bytes) -> None:
    with suppress(OSError), open(descriptor, "wb") as pipe:
        pipe.write(data)


@contextmanager
def _waking() -> Generator[signals.Wakeup]:
    """Queue the stop signals and the command's exit, instead of being interrupted."""
    with closing(signals.Wakeup()) as wakeup:
        before = signal.set_wakeup_fd(wakeup.fileno())
        try:
            with signals.handling((*_STOPS, signals.SIGCHLD), _ignore):
                yield wakeup
        finally:
            signal.set_wakeup_fd(before)


def _ignore(*_: object) -> None:
    """Do nothing, because Python has written the signal's number to the wakeup pipe."""
