"""``pyconsul agent`` and ``validate``; their flags map to configuration keys."""

from __future__ import annotations

from pyconsul.cli.base import command
from pyconsul.config.flags import AGENT_FLAGS, VALIDATE_FLAGS, settings
from pyconsul.lib.garbage import collection_paused
from pyconsul_client.commandline import FILE, Flags


@command(
    "Usage: pyconsul agent [options]\n\n"
    "  Starts an agent and runs until an interrupt is received. The\n"
    "  agent represents a single node in a cluster.",
    *AGENT_FLAGS.values(),
    client=False,
)
def _agent(flags: Flags) -> int:
    with collection_paused():  # The agent enables collection before it starts to serve.
        from pyconsul.agent.main import agent_main

        return agent_main(settings(flags, AGENT_FLAGS.values()))


@command(
    "Usage: pyconsul validate [options] FILE_OR_DIRECTORY...\n\n"
    "  Checks configuration files for errors. It parses each given file or\n"
    '  directory in the same way as "pyconsul agent". It also warns about shared\n'
    "  check IDs, and about what would stop the agent, such as disabled script\n"
    "  checks, missing TLS files, or Consul's Raft data that cannot be imported.\n\n"
    "  Returns 0 if the configuration is valid, or 1 if there are problems.",
    *VALIDATE_FLAGS.values(),
    operand=FILE,
    client=False,
)
def _validate(flags: Flags) -> int:
    from pyconsul.agent.main import validate_main

    return validate_main(settings(flags, VALIDATE_FLAGS.values()))
