"""The ``pyconsul-replicate`` command."""

from __future__ import annotations

from pyconsul_support.runtime.startup import starting

with starting():
    import asyncio
    import gc
    import os
    import sys
    from typing import TYPE_CHECKING

    from pyconsul_client.commandline import run
    from pyconsul_client.errors import FlagError
    from pyconsul_support.platform.service import run_program
    from pyconsul_support.runtime import exits
    from pyconsul_support.runtime.exits import ToolError
    from pyconsul_toolkit import common
    from pyconsul_toolkit.commandline import Tool
    from pyconsul_toolkit.logins import Logins
    from pyconsul_toolkit.reloading import serve

    from .config import FLAGS, Config, load
    from .runner import Runner

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pyconsul_toolkit.commandline import ToolArguments

NAME = "pyconsul-replicate"
USAGE = """\
Usage: pyconsul-replicate [options]
       pyconsul-replicate status -status-addr=HOST:PORT
       pyconsul-replicate accept-deletes -prefix=SRC@DC

  Replicates KV trees from one datacenter or cluster to others, and keeps them
  in sync. Keys outside the trees are never touched. The status subcommand
  shows the state of a running replicator, which it contacts at -status-addr.
  accept-deletes lists the blocked deletes and asks before it applies them.

      $ pyconsul-replicate -prefix=app@dc1
      $ pyconsul-replicate -prefix=app@dc1:backup/app -once
      $ pyconsul-replicate -prefix=app -source-addr=10.1.0.5:8500 -dry-run
"""
COMMON = {
    "-prefix=SRC@DC[:DST]": "Replicate the tree SRC of datacenter DC to DST.",
    "-source-addr=ADDR": "Read from an agent of another cluster.",
    "-exclude=PREFIX": "Do not replicate the keys with this prefix.",
    "-once": "Replicate once and exit.",
    "-dry-run": "Print the changes without applying them.",
    "-config=PATH": "Read a configuration file or directory.",
    "-consul-addr=ADDR": "Use this agent instead of 127.0.0.1:8500.",
    "-consul-token-file=PATH": "Use this ACL token, or set CONSUL_HTTP_TOKEN.",
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return its exit status."""
    return run_program(lambda: run(REPLICATE, NAME, argv))


def _run(call: ToolArguments) -> int:
    config = load(call, os.environ)
    call.journal = common.make_logger(config.values, NAME)
    if call.switch("yes") and call.verb != "accept-deletes":
        raise FlagError("-yes can be used only with accept-deletes")
    if call.verb == "status":
        return _show_status(config.status_addr, call.text("format"))
    if not config.pairs:
        text = "no prefix to replicate: give -prefix SRC@DC or a prefix block"
        raise ToolError(exits.BAD_CONFIG, text)
    if any(set(rule.source) == {"/"} for rule in config.exclude):
        call.journal.warn('exclude: "/" names no prefix, so it excludes nothing')

    def log_in(config: Config) -> Config:
        sides = filter(None, (config.source_side, *config.destinations))
        logins.apply((s.options for s in sides), config.vault, call.journal.log_at)
        return config

    gc.freeze()  # Collections, including the one at exit, then skip the loaded code.
    with Logins() as logins:
        if call.verb:
            return asyncio.run(_accept(log_in(config), call))
        daemon = serve(
            log_in(config),
            lambda: log_in(load(call, os.environ)),
            lambda config: Runner(config, call.journal),
            lambda config: config.status_addr,
            call.journal,
        )
        return asyncio.run(daemon)


async def _accept(config: Config, call: ToolArguments) -> int:
    is_confirmed = call.switch("yes") and not config.dry_run
    return await Runner(config, call.journal).accept_deletes(is_confirmed=is_confirmed)


def _show_status(address: str, form: str) -> int:
    if not address:
        raise ToolError(exits.BAD_CONFIG, "status: -status-addr is required")
    from .status.command import show

    return show(address, as_json=form == "json")


REPLICATE = Tool(
    USAGE,
    _run,
    FLAGS,
    version=f"{NAME} v{{}}",
    common=COMMON,
    verbs={
        "status": "Show the status of a running instance.",
        "accept-deletes": "Show the blocked deletes, and apply them.",
    },
)


if __name__ == "__main__":
    sys.exit(main())
