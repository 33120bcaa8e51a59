"""Run a long-lived command that has no configuration to reload."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import anyio

from pyconsul_client.errors import ClientError

from .daemon import Daemon
from .status import StatusPage
from .status_http import serving


async def until_stopped(
    work: Callable[[], Awaitable[object]], status_addr: str, page: StatusPage
) -> None:
    """Run ``work`` and serve ``page`` until the work ends or a stop signal arrives.

    Unlike ``Daemon.run``, this cancels through AnyIO, so that shielded cleanup, such as
    the release of a lock, can finish. Raises ToolError if it cannot listen.
    """
    failure: ClientError | None = None
    with Daemon() as daemon:
        daemon.handle_signals()
        async with serving(status_addr, page), anyio.create_task_group() as tasks:
            daemon.stopped.add_done_callback(lambda _: tasks.cancel_scope.cancel())
            daemon.systemd.ready()
            try:
                await work()
            except ClientError as error:
                failure = error  # The task group would wrap it.
        daemon.systemd.stopping()
    if failure is not None:
        raise failure
