"""The built-in proxy's entry point: logging, signals and the metrics endpoint."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from pyconsul.agent.logs.lines import JsonFormatter, LineFormatter
from pyconsul.agent.main import loop_factory
from pyconsul.proxy.config import Plan
from pyconsul.proxy.registration import Registration
from pyconsul.proxy.runner import Proxy
from pyconsul_client.client import Client
from pyconsul_client.options import from_flags
from pyconsul_support.platform.host import raise_open_files_limit
from pyconsul_support.runtime.daemon import Daemon, background
from pyconsul_support.runtime.log_handlers import StandardStream
from pyconsul_support.runtime.status import StatusPage
from pyconsul_support.runtime.status_http import serving

if TYPE_CHECKING:
    from pyconsul_client.commandline import Flags

_LEVELS = {"TRACE": 5, "ERR": logging.ERROR, "WARN": logging.WARNING}


def run(flags: Flags, plan: Plan | str, level: str) -> None:
    """Run the built-in proxy until SIGINT or SIGTERM; can raise ``ClientError``.

    ``plan`` is either the proxy's configuration or the ID of a registered proxy
    service. ``level`` is the log level.
    """
    handler = StandardStream(1)
    handler.setFormatter(
        JsonFormatter() if flags.switch("log-json") else LineFormatter()
    )
    log = logging.getLogger("proxy")
    log.addHandler(handler)
    log.propagate = False
    log.setLevel(_LEVELS.get(level, level))
    raise_open_files_limit()  # Each proxied connection needs two descriptors.
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_run(flags, plan))
    handler.flush()


async def _run(flags: Flags, plan: Plan | str) -> None:
    daemon = Daemon()
    daemon.handle_signals()
    async with Client(options=from_flags(flags)) as client:
        proxy = Proxy(client)
        async with serving(flags.text("metrics-addr"), StatusPage(proxy.metrics)):
            work: list[Coroutine[Any, Any, object]] = [proxy.run(plan)]
            if flags.switch("register") and isinstance(plan, Plan):
                suffix = flags.text("register-id")
                work.append(Registration(client, plan, suffix, proxy.operations).run())
            async with background(*work) as tasks:
                done, _ = await asyncio.wait(
                    [daemon.stopped, *tasks], return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    task.result()
