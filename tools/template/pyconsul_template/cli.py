"""The entry point of the ``pyconsul-template`` command.

The exit status is 0 after success or a stop signal. With ``-exit-code-compat`` or an
unfinished ``-once``, a stop signal gives 12 instead. Invalid flags give 13. A template
error, a failed command or missing data gives 14, and an invalid configuration gives 15.
With ``-exec``, the tool exits with the child's status when the child exits.
"""

from __future__ import annotations

from pyconsul_support.runtime.startup import loading, starting

with starting():
    import gc
    import json
    import logging
    import os
    import signal
    import sys
    from collections.abc import Callable, Sequence
    from typing import TYPE_CHECKING

    import msgspec

    from pyconsul_client.commandline import exit_process
    from pyconsul_client.commandline import run as run_command
    from pyconsul_support.platform import signals
    from pyconsul_support.platform.service import run_program
    from pyconsul_support.runtime.exits import FAILED, OK, ToolError
    from pyconsul_support.system.journal import print_error
    from pyconsul_support.system.terminal import printable
    from pyconsul_template import logs
    from pyconsul_template.errors import ConfigError, TemplateError
    from pyconsul_template.settings.flags import FLAGS, settings_of
    from pyconsul_template.settings.plans import Settings
    from pyconsul_toolkit.commandline import Tool, ToolArguments
    from pyconsul_toolkit.logins import Logins

if TYPE_CHECKING:
    from pyconsul_template.data.source import ViewsLike
    from pyconsul_template.once import Handover

log = logging.getLogger("pyconsul_template")

GC_OBJECTS = 20_000
"""Number of allocations after which Python's cycle collector runs."""

USAGE = """\
Usage: pyconsul-template [check|status] [options]

  Renders Jinja2 templates, or Go templates as in consul-template, from Consul's
  KV store, catalog and health data. Keeps the files up to date, and runs a
  command after a file changes.

  check    Validate the configuration and templates without a server.
  status   Print the state of the instance that serves -status-addr.

      $ pyconsul-template -template="lb.j2:lb.cfg:systemctl reload haproxy"
      $ pyconsul-template -once -dry -template=lb.j2
      $ pyconsul-template check -config=/etc/pyconsul-template.hcl
"""
COMMON = {
    "-template=IN:OUT[:CMD]": "Render IN to OUT, and run CMD after a change.",
    "-once": "Render once and exit.",
    "-dry": "Print the output instead of writing it.",
    "-exec=CMD": "Run and supervise a child process.",
    "-config=PATH": "Read a configuration file or directory.",
    "-consul-addr=ADDR": "Use this agent instead of 127.0.0.1:8500.",
    "-consul-token-file=PATH": "Use this ACL token, or set CONSUL_HTTP_TOKEN.",
}


def main() -> None:
    """Run the command with the process's arguments and exit."""
    # Most objects are long-lived results, which frequent collections would only scan.
    gc.set_threshold(GC_OBJECTS, 10, 10)
    if should_reap(sys.argv[1:], is_first=os.getpid() == 1):
        from pyconsul_support.platform.init_process import fork_under_init

        fork_under_init()
    exit_process(run_program(lambda: run(sys.argv[1:])))


def should_reap(argv: Sequence[str], *, is_first: bool) -> bool:
    """Return whether to start an init process that reaps zombie processes.

    The ``-reap`` flag in ``argv`` decides. Without the flag, the result is true if this
    process is PID 1, which the caller passes as ``is_first``. The flag is read before
    normal flag parsing, because the tool itself runs as a child of the init process.
    """
    for word in argv:
        name, _, value = word.lstrip("-").partition("=")
        if word.startswith("-") and name == "reap":
            is_first = value.lower() not in ("0", "f", "false")
    return is_first


def run(argv: Sequence[str]) -> int:
    """Run the command; return its exit status."""
    return run_command(TEMPLATE, "pyconsul-template", argv)


def _run(call: ToolArguments) -> int:
    if call.verb == "status":
        return _status(call)
    if call.verb == "check":
        from pyconsul_template.check import check

        return check(call)
    return _render(call)


def _render(call: ToolArguments) -> int:
    def load(*, is_start: bool = False) -> Settings:
        from pyconsul_template.data.source import NoData, Source
        from pyconsul_template.languages import open_template

        settings = settings_of(call)
        is_brief = settings.once or call.switch("parse-only")
        if (
            is_start
            and settings.rollout
            and settings.rollout.templates
            and not is_brief
        ):
            return settings  # The rollout can choose earlier texts.
        # Report an invalid template before anything is stopped or started.
        for count, plan in enumerate(settings.templates, 1):
            open_template(plan.source, Source(NoData()))
            if count % 100 == 0:
                gc.collect(0)  # ``loading`` would keep the discarded templates forever.
        return settings

    try:
        with loading():
            settings = load(is_start=True)
    except TemplateError as error:
        raise ToolError(FAILED, str(error)) from error
    if call.switch("parse-only"):
        return OK
    logs.set_up(settings)
    for text in settings.warnings:
        log.warning("%s", text)
    given: ViewsLike | None = None
    if settings.data is not None:
        from pyconsul_template.data.from_file import load_data_file

        given = load_data_file(settings.data)

    def log_in(settings: Settings) -> Settings:
        if given is None:
            logins.apply([settings.options], settings.vault, logs.log_at)
        return settings

    with Logins() as logins:
        return _start(log_in(settings), lambda: log_in(load()), given)


def _start(
    settings: Settings, load: Callable[[], Settings], given: ViewsLike | None
) -> int:
    """Run without an event loop if that is possible, and otherwise with one."""
    with loading():
        from pyconsul_template.once import Handover, is_simple, run_once

    if not is_simple(settings):
        return _serve(settings, load, given, None)
    numbers = (settings.kill_signal, settings.reload_signal, *signals.ALWAYS_STOP)
    numbers += (signal.SIGTERM,) if settings.kill_signal else ()
    handover = Handover()
    with signals.handling(filter(None, numbers), handover.on_signal):
        status = run_once(settings, handover)
        return _serve(settings, load, given, handover) if status is None else status


def _serve(
    settings: Settings,
    load: Callable[[], Settings],
    given: ViewsLike | None,
    handover: Handover | None,
) -> int:
    with loading():
        import asyncio

        from pyconsul_support.platform.event_loop import new_event_loop
        from pyconsul_template.service import serve

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(serve(settings, load, given, handover))


def _status(call: ToolArguments) -> int:
    from pyconsul_template.status.report import Status, overview
    from pyconsul_toolkit.status_command import fetch_status

    address = settings_of(call, needs_template=False).status_addr
    if not address:
        raise ConfigError("no status address: set -status-addr or status_addr")
    document = fetch_status(address)
    try:
        status = msgspec.convert(document, Status)
    except msgspec.ValidationError as error:
        raise ToolError(FAILED, f"{address}: not a pyconsul-template") from error
    if call.text("format") == "json":
        print(json.dumps(document, indent=2))
    else:
        print(overview(status), end="")
    return FAILED if status.problem else OK


class _Template(Tool):
    def report_error(self, call: ToolArguments, text: str) -> None:
        """Print a fatal error to stderr, because logging might not be set up yet."""
        print_error(f"pyconsul-template: {printable(text)}")


TEMPLATE = _Template(
    USAGE,
    _run,
    FLAGS,
    version="pyconsul-template v{}",
    common=COMMON,
    verbs={
        "check": "Validate the configuration and templates without a server.",
        "status": "Show the status of a running instance.",
    },
)
