"""The ``pyconsul exec`` command, which runs a command on many nodes.

It stores the job in the KV store under a session and announces the job with a user
event. Each agent writes its output and exit code to KV keys, which this command reads
and prints.
"""

from __future__ import annotations

import asyncio
import signal
import sys

from pyconsul_client.client import Client
from pyconsul_client.commandline import (
    BOOL,
    CLIENT_FLAGS,
    DURATION,
    NODE,
    SERVER_FLAGS,
    SERVICE,
    Command,
    Flag,
    Flags,
    WrongUsageError,
)
from pyconsul_client.errors import OptionsError
from pyconsul_client.options import Options, from_flags
from pyconsul_support.formats.goregex import Regex, RegexError, compile_regex
from pyconsul_support.platform.signals import add_handler, remove_handler

from .messages import fail, fail_to_connect
from .remote_exec.batches import BatchRun
from .remote_exec.broadcast import Broadcast
from .remote_exec.hangup import surviving_hangup
from .remote_exec.job import make_job
from .remote_exec.plan import BATCH_FLAGS, Plan, plan_of

USAGE = """\
Usage: pyconsul exec [options] [-|command...]

  Evaluates a command on remote Consul nodes. To select nodes, pass regular
  expressions for the node name, instance ID or tag, or a service's name in
  -service-name. If the command is '-', the nodes run the script that you
  supply on standard input.

      $ pyconsul exec -service-name=redis uptime

  The exit status is 2 if a command fails, if a selected live node does not
  respond, or if no node responds. Without a filter, servers need not respond.

  With any of the batch options, the command lists the nodes in the catalog
  first, and exits with status 0 only if every node succeeds. This example
  restarts a service on a quarter of its nodes at a time:

      $ pyconsul exec -service-name=web -batch=25% -drain=10s \\
          -healthy-for=30s sudo systemctl restart web

  Agents accept commands only if their configuration sets
  disable_remote_exec = false.

  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN."""

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def _run(flags: Flags) -> int:
    if not flags.operands and not flags.switch("dry-run"):
        raise WrongUsageError("Must specify a command to execute")
    patterns: dict[str, Regex] = {}
    for name in ("node", "service", "tag"):
        if not flags.text(name):
            continue
        try:
            patterns[name] = compile_regex(flags.text(name))
        except RegexError as error:
            return fail(f"Failed to compile {name} filter regexp: {error}")
    if "tag" in patterns and not ("service" in patterns or flags.text("service-name")):
        return fail("Cannot provide tag filter without service filter.")
    try:
        plan = plan_of(flags, patterns)
        job = make_job(flags.operands, flags.switch("shell"), sys.stdin.buffer)
        options = from_flags(flags)
    except ValueError as error:
        return fail(str(error))
    except OptionsError as error:
        return fail_to_connect(error)
    return asyncio.run(_execute(flags, options, patterns, plan, job))


async def _execute(
    flags: Flags,
    options: Options,
    patterns: dict[str, Regex],
    plan: Plan | None,
    job: dict[str, object],
) -> int:
    async with Client(options=options) as client:
        run = BatchRun(client, plan) if plan else Broadcast(flags, client, patterns)
        work = asyncio.create_task(run.run(job))
        # Signals cancel only the work, so a second Ctrl-C leaves no keys behind.
        for number in _STOP_SIGNALS:
            add_handler(work.get_loop(), number, work.cancel)

        def on_hangup() -> None:
            if not run.hang_up():
                work.cancel()

        with surviving_hangup(on_hangup):
            try:
                return await work
            finally:
                await run.finish()
                for number in _STOP_SIGNALS:
                    remove_handler(work.get_loop(), number)


_FLAGS = (
    *CLIENT_FLAGS,
    *SERVER_FLAGS,
    Flag("node", "Regular expression to filter on node names.", NODE),
    Flag(
        "service",
        "Regular expression to filter on the IDs of service instances. To select a "
        "service by name, use -service-name.",
        SERVICE,
    ),
    Flag(
        "tag",
        "Regular expression to filter on service tags. Must be used with -service "
        "or -service-name.",
    ),
    Flag("prefix", "Prefix in the KV store to use for request data.", default="_rexec"),
    Flag("shell", "Use a shell to run the command.", BOOL, True),
    Flag(
        "wait",
        "Stop waiting for more nodes after none has responded for this long. A node "
        "that has started the command gets twice as long, and at least 30 seconds.",
        DURATION,
        2.0,
    ),
    Flag(
        "wait-repl",
        "Time to wait for the command to replicate to the other servers before the "
        "nodes are told to run it. The default is 200ms, or 0 with a batch option.",
        DURATION,
        0.2,
    ),
    Flag("verbose", "Enables verbose output.", BOOL),
    *BATCH_FLAGS,
)


EXEC = Command(USAGE, _run, _FLAGS)
