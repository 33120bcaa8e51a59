"""``pyconsul event``: fire a user event."""

from __future__ import annotations

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command
from pyconsul.cli.errors import CommandError, WrongUsageError
from pyconsul.cli.output import line
from pyconsul_client.commandline import NODE, SERVICE, Flag, Flags


@command(
    "Usage: pyconsul event [options] [PAYLOAD]\n\n"
    "  Fires a user event. Agents that have a watch for the event run its handler.\n"
    "  With ACLs, the token needs agent:read and event:write.\n\n"
    "      $ pyconsul event -name=deploy -service=web 1.6.2",
    Flag("name", "Name of the event."),
    Flag(
        "node",
        "Deliver only to nodes whose name matches this regular expression.",
        NODE,
    ),
    Flag(
        "service",
        "Deliver only to nodes with a service that matches this regular expression.",
        SERVICE,
    ),
    Flag(
        "tag",
        "Regular expression that a tag of the service must match. Requires -service.",
    ),
    server=True,
)
def _event(flags: Flags) -> int:
    name, operands = flags.text("name"), flags.operands
    if not name:
        raise WrongUsageError("Event name must be specified")
    if len(operands) > 1:
        raise WrongUsageError("Too many command line arguments.")
    query: dict[str, str] = {}
    for what in ("node", "service", "tag"):
        if flags.text(what):
            query[what] = flags.text(what)
            _check_pattern(query[what], what)
    if "tag" in query and "service" not in query:
        raise CommandError("Cannot provide tag filter without service filter.")
    client = AgentClient(flags)
    # Query the agent first, to distinguish an unreachable agent from a rejected event.
    client.get("/v1/agent/self", failing="Error querying Consul agent")
    payload = "".join(operands).encode("utf-8", "surrogateescape")
    path = f"/v1/event/fire/{name}"
    response = client.put(path, query, payload, failing="Error firing event")
    line(f"Event ID: {(response.record() or {}).get('ID', '')}")
    return 0


def _check_pattern(pattern: str, what: str) -> None:
    """Raise ``CommandError`` if an event filter is not a valid Go regular expression.

    ``what`` is the name of the filter, for the error message.
    """
    from pyconsul_support.formats.goregex import RegexError, compile_regex

    try:
        compile_regex(pattern)
    except RegexError as error:
        text = f"Failed to compile {what} filter regexp: {error}"
        raise CommandError(text) from None
