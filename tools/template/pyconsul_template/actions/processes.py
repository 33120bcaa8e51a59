"""Run configured commands with a timeout, without a shell where possible.

A command string of plain words runs without a shell. A string that uses shell syntax
(``|``, ``&&``, ``$HOME``, globs) is passed to ``sh -c``, as in consul-template. Only
configuration reaches this module, never template data. Each command has its own
session, so terminal signals do not reach it and a timeout can kill its whole process
group. Daemons that a successful command starts (``haproxy -D``) keep running.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping

from pyconsul_support.platform.signals import name_of
from pyconsul_support.runtime.notify import socket_variable
from pyconsul_template.errors import CommandError, KilledCommandError
from pyconsul_template.settings.plans import DEFAULT_TIMEOUT_S, Command

log = logging.getLogger("pyconsul_template")


async def run_command(command: Command, environment: Mapping[str, str]) -> None:
    """Run a command with the variables of ``environment`` that pass its filter.

    Raises ``CommandError`` if the command cannot start, fails or exceeds its timeout.
    """
    from pyconsul_client.process import Child, StartError

    whole = command.environment({**environment, **socket_variable()})
    try:
        child = Child(command.argv, env=whole, pristine=True)
    except StartError as error:
        raise CommandError(f"{command}: {error}") from error
    async with child:
        has_limit = command.timeout_s < math.inf
        if not has_limit and await child.finish(within=DEFAULT_TIMEOUT_S) is None:
            log.warning(
                "command %s has run for %gs without a timeout, and later updates wait "
                "for it; start a server in the background or with an exec block",
                command,
                DEFAULT_TIMEOUT_S,
            )
        status = await child.finish(within=command.timeout_s)
        if status is None:
            grace = command.kill_timeout_s if command.kill_signal else 0.0
            await child.stop(command.kill_signal, grace)
            text = f"{command}: timed out after {command.timeout_s:g}s, killed"
            raise KilledCommandError(text)
    if status < 0:
        raise KilledCommandError(f"{command}: terminated by {name_of(-status)}")
    if status:
        raise CommandError(f"{command}: exit status {status}")
