"""The ``pyconsul-template`` command.

Exit status: 0 done or stopped by a signal (12 with ``-exit-code-compat``), 13
wrong flags, 14 the run failed (template, command, missing data), 15 wrong
configuration; with ``-exec`` otherwise the child's.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from pyconsul_client.commandline import end
from pyconsul_client.commandline import run as run_command
from pyconsul_client.system.terminal import printable
from pyconsul_client.tool.commandline import Call, Tool
from pyconsul_client.tool.exits import ToolError
from pyconsul_template import logs
from pyconsul_template.data.source import NoData, Source, ViewsLike
from pyconsul_template.errors import ConfigError, TemplateError
from pyconsul_template.languages import open_template
from pyconsul_template.settings.flags import FLAGS, settings_of
from pyconsul_template.settings.plans import Settings

log = logging.getLogger("pyconsul_template")

EXIT_OK = 0
EXIT_RUN = 14
GC_OBJECTS = 20_000
"""New objects after which Python looks for unreachable cycles."""

USAGE = """\
Usage: pyconsul-template [check|status] [options]

  Renders templates (Jinja2, or Go's as consul-template has them) from Consul's
  KV store, catalog and health, keeps the files up to date, and runs a command
  after a file has changed.

  check    Parse configuration and templates without a server; name what is wrong.
  status   Print the state of the instance that serves -status-addr.
"""


def main() -> None:
    """Run the command with the process's arguments and exit."""
    # What is made at the start stays: looking through it for cycles takes a tenth
    # of the start.
    gc.set_threshold(GC_OBJECTS, 10, 10)
    if reaps(sys.argv[1:], is_first=os.getpid() == 1):
        from pyconsul_template.pid1 import give_way

        give_way()
    end(run(sys.argv[1:]))


def reaps(argv: Sequence[str], *, is_first: bool) -> bool:
    """Whether ``-reap`` says to be above the tool, or process 1 is by itself.

    Looked for before the flags are parsed: the tool itself runs below.
    """
    for word in argv:
        name, _, value = word.lstrip("-").partition("=")
        if word.startswith("-") and name == "reap":
            is_first = value.lower() not in ("0", "f", "false")
    return is_first


def run(argv: Sequence[str]) -> int:
    """Run the command; return its exit status."""
    return run_command(TEMPLATE, "pyconsul-template", argv)


def _run(call: Call) -> int:
    if call.verb == "status":
        return _status(call)
    if call.verb == "check":
        from pyconsul_template.check import check

        return check(call)
    return _render(call)


def _render(call: Call) -> int:
    def load() -> Settings:
        settings = settings_of(call)
        # A wrong template shows before anything is stopped or started.
        for plan in settings.templates:
            open_template(plan.source, Source(NoData()))
        return settings

    try:
        settings = load()
    except TemplateError as error:
        raise ToolError(EXIT_RUN, str(error)) from error
    if call.switch("parse-only"):
        return EXIT_OK
    logs.set_up(settings)
    for text in settings.warnings:
        log.warning("%s", text)
    given: ViewsLike | None = None
    if settings.data is not None:
        from pyconsul_template.data.from_file import data_of

        given = data_of(settings.data)
    from pyconsul_template.service import Service

    def work() -> int:
        return _run_loop(Service(settings, load, given).run())

    return _with_pid_file(settings, work)


def _status(call: Call) -> int:
    import msgspec

    from pyconsul_client.tool.status import as_json, ask
    from pyconsul_template.status.report import Status, overview

    address = settings_of(call, needs_template=False).status_addr
    if not address:
        raise ConfigError("no -status-addr or status_addr is given")
    try:
        if call.text("format") == "json":
            print(as_json(address), end="")
            return EXIT_OK
        status = msgspec.convert(ask(address), Status)
    except ToolError as error:
        raise ToolError(EXIT_RUN, str(error)) from error
    except msgspec.ValidationError as error:
        raise ToolError(EXIT_RUN, f"{address}: not a pyconsul-template") from error
    print(overview(status), end="")
    return EXIT_OK


def _run_loop(work: Coroutine[Any, Any, int]) -> int:
    try:
        from uvloop import new_event_loop
    except ImportError:  # No uvloop on this platform.
        new_event_loop = None
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(work)


def _with_pid_file(settings: Settings, work: Callable[[], int]) -> int:
    path = settings.pid_file
    if path is None:
        return work()
    try:
        path.write_text(f"{os.getpid()}\n")
    except OSError as error:
        log.error("%s: %s", path, error.strerror)
        return EXIT_RUN
    try:
        return work()
    finally:
        path.unlink(missing_ok=True)


class _Template(Tool):
    def tell(self, call: Call, text: str) -> None:
        """Say why it ends; the log may not be set up yet."""
        print(f"pyconsul-template: {printable(text)}", file=sys.stderr)


TEMPLATE = _Template(
    USAGE,
    _run,
    FLAGS,
    version="pyconsul-template v{}",
    verbs={
        "check": "Look for what is wrong, without a server.",
        "status": "Show what a running instance does.",
    },
)
