"""The command-line entry point of ``envconsul``."""

from __future__ import annotations

from pyconsul_support.runtime.startup import starting

with starting():
    import os
    import sys
    from collections.abc import Sequence
    from typing import TYPE_CHECKING

    from pyconsul_client.commandline import run
    from pyconsul_client.errors import FlagError, reason_of
    from pyconsul_support.platform.service import run_program
    from pyconsul_support.runtime import exits
    from pyconsul_support.runtime.exits import ToolError
    from pyconsul_support.system.terminal import printable
    from pyconsul_toolkit.commandline import Tool, ToolArguments

    from .config import FLAGS, CommandLine

if TYPE_CHECKING:
    from .runner import Runner

USAGE = """\
Usage: envconsul [options] [command...]
       envconsul status -status-addr=ADDRESS

  Runs a command with Consul keys and services as environment variables, and
  restarts it when they change. The status subcommand shows the state of a
  running envconsul process, which it contacts at -status-addr.

      $ envconsul -prefix=app/prod -exec-kill-signal=TERM gunicorn shop:app
      $ envconsul -prefix=app/prod -format=dotenv
      $ envconsul -config=/etc/envconsul.d"""
COMMON = {
    "-prefix=PATH": "Set a variable for each key under a KV prefix.",
    "-secret=PATH": "Set a variable for each field of a Vault secret.",
    "-sanitize": "Replace invalid characters in names with underscores.",
    "-upcase": "Convert names to upper case.",
    "-once": "Do not watch for changes.",
    "-config=PATH": "Read a configuration file or directory.",
    "-consul-addr=ADDR": "Use this agent instead of 127.0.0.1:8500.",
    "-consul-token-file=PATH": "Use this ACL token, or set CONSUL_HTTP_TOKEN.",
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with ``argv`` (``sys.argv``); return the exit status."""
    return run_program(lambda: run(ENVCONSUL, "envconsul", argv))


def _run(call: ToolArguments) -> int:
    line = CommandLine(call)
    if call.verb:
        return _show_status(line)
    if os.getpid() == 1 and not line.is_brief:
        from pyconsul_support.platform.init_process import fork_under_init

        fork_under_init()
    with line.logins:
        return _run_line(call, line)


def _run_line(call: ToolArguments, line: CommandLine) -> int:
    config = line.config(dict(os.environ))
    call.journal = config.logger
    from .runner import Runner

    runner = Runner(line, config)
    if line.diff:
        from .output import difference

        text = difference(*runner.before_and_after())
        sys.stdout.buffer.write(os.fsencode(text))
        sys.stdout.flush()
        return exits.OK
    if line.format:
        return _print(runner, line)
    if line.replace:
        runner.exec_command()
    return runner.run()


def _show_status(line: CommandLine) -> int:
    from .status import fetch

    if line.format not in ("", "json"):
        raise FlagError(f"status: -format {line.format}: only json is supported")
    text, is_healthy = fetch(line.status_address(os.environ), as_json=bool(line.format))
    print(text, end="")
    return exits.OK if is_healthy else exits.FAILED


def _print(runner: Runner, line: CommandLine) -> int:
    from .output import render, write_private

    data = render(runner.fetch_variables(), line.format, runner.config.logger.warn)
    if not line.out:
        if sys.stdout.isatty():
            data = os.fsencode(printable(os.fsdecode(data), keep="\n\t"))
        sys.stdout.buffer.write(data)
        sys.stdout.flush()
        return exits.OK
    try:
        write_private(line.out, data)
    except OSError as error:
        raise ToolError(exits.FAILED, f"{line.out}: {reason_of(error)}") from error
    return exits.OK


ENVCONSUL = Tool(
    USAGE,
    _run,
    FLAGS,
    version="envconsul (pyconsul) {}",
    verbs={"status": "Show the status of a running instance."},
    runs_command=True,
    common=COMMON,
)


if __name__ == "__main__":
    sys.exit(main())
