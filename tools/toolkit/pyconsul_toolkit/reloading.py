"""Run a daemon that starts its work again with new settings on each reload."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Protocol

from pyconsul_client.errors import ClientError
from pyconsul_support.runtime.daemon import Daemon, background
from pyconsul_support.runtime.exits import STOPPED
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.runtime.status import StatusPage
from pyconsul_support.runtime.status_http import serving

from .common import Common


class Work(Protocol):
    """What a daemon does with one version of its settings."""

    @property
    def page(self) -> StatusPage:
        """The status page."""
        ...

    def summary(self) -> str:
        """Return the status line for systemd."""
        ...

    async def run(self) -> int:
        """Run until finished or cancelled; return the exit status."""
        ...


async def serve[S: Common](
    settings: S,
    load: Callable[[], S],
    start: Callable[[S], Work],
    status_addr: Callable[[S], str],
    journal: ToolLogger,
) -> int:
    """Run a daemon that starts its work again on each reload; return the exit status.

    ``load`` reads the settings again. If it fails, the previous settings stay in use.
    """
    with Daemon(settings.pid_file) as daemon:
        daemon.handle_signals(
            (settings.kill_signal, signal.SIGTERM), settings.reload_signal
        )
        while True:
            work = start(settings)
            async with (
                background(daemon.systemd.send_heartbeats(work.summary)),
                serving(status_addr(settings), work.page),
            ):
                daemon.systemd.ready()
                status = await daemon.run(work.run())
            if status is not None or daemon.stopped.done():
                daemon.systemd.stopping()
                return STOPPED if status is None else status
            with daemon.reloading():
                try:
                    settings = load()
                    journal.info("settings reloaded")
                except ClientError as error:
                    journal.error(f"reload: {error}; keeping the previous settings")
