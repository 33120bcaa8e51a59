"""Cluster membership commands: ``members``, ``join``, ``leave``, ``force-leave``.

This module also contains ``reload``, ``restart`` and ``keygen``.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Set
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, query_of, wants_json
from pyconsul.cli.errors import CommandError, NothingFoundError, WrongUsageError
from pyconsul.cli.output import STATES, line, pairs, print_json, table
from pyconsul.cli.output_files import create_file
from pyconsul.cli.target_agent import CONFIG_DIR, TargetAgent
from pyconsul_client.commandline import BOOL, FILE, NODE, Flag, Flags
from pyconsul_support.formats.host_port import join_host_port

# Member statuses, indexed by Serf's status number.
_STATUSES = ("none", "alive", "leaving", "left", "failed")
_ANY_STATUS = ".*"
_TYPES = {"consul": "server", "node": "client"}
_KEY_BYTES = 32
_RESTART = "/v1/agent/restart"
_RESTARTING = "Error restarting"
_RESTART_S = 180.0
_UNREACHABLE_S = 10.0
_POLL_S = 0.1


def _matching(pattern: str) -> Set[str]:
    """Return the member statuses that match the ``-status`` regular expression."""
    statuses = {*_STATUSES, "unknown"}
    if pattern == _ANY_STATUS:
        return statuses
    from pyconsul_support.formats.goregex import RegexError, compile_regex

    try:
        return set(filter(compile_regex(pattern).search, statuses))
    except RegexError as error:
        raise CommandError(f"Failed to compile status regexp: {error}") from None


@command(
    "Usage: pyconsul members [options]\n\n"
    "  Prints the cluster members that the agent knows of. Exits with status 2 if no\n"
    "  member matches the options.",
    Flag("detailed", "Print all tags of each member.", BOOL),
    Flag("filter", "Print only the members that match this filter expression."),
    Flag("partition", 'Admin partition to list. Only "default" exists.'),
    Flag("segment", "Print only the members of this network segment."),
    Flag(
        "status",
        "Print only the members whose status matches this regular expression.",
        default=_ANY_STATUS,
    ),
    Flag(
        "wan",
        "Print the WAN gossip pool, which contains the servers of all datacenters.",
        BOOL,
    ),
    listing=True,
)
def _members(flags: Flags) -> int:
    if flags.text("partition") not in ("", "default"):
        raise CommandError("-partition: Partitions are a Consul Enterprise feature")
    wanted = _matching(flags.text("status"))
    # Send -segment even with -wan, so that the agent rejects the combination.
    query = {"wan": "1"} if flags.switch("wan") else {"segment": "_all"}
    selects = _selection(flags.text("filter"))
    response = AgentClient(flags).get(
        "/v1/agent/members",
        query | query_of(flags, "segment"),
        failing="Error retrieving members",
    )
    members = [
        member
        for member in response.records()
        if _status(member) in wanted and selects(member)
    ]
    members.sort(key=lambda m: (_tags(m).get("segment", ""), str(m["Name"])))
    if wants_json(flags):
        print_json(members)
        return 0 if members else NothingFoundError.exit_code
    if not members:
        raise NothingFoundError("No members match.")
    if flags.switch("detailed"):
        head = ("Node", "Address", "Status", "Tags")
        table([head, *map(_detailed_row, members)], {2: STATES})
    else:
        head = ("Node", "Address", "Status", "Type", "Build", "Protocol", "DC")
        table([(*head, "Segment"), *map(_row, members)], {2: STATES})
    return 0


def _selection(expression: str) -> Callable[[Record], bool]:
    """Compile the ``-filter`` expression to a predicate on members.

    The CLI filters the members itself, because Consul 1.10 agents ignore ``?filter`` on
    this endpoint.
    """
    if not expression:
        return lambda _: True
    from pyconsul.filter import compile_filter
    from pyconsul.filter.schema import MEMBER
    from pyconsul.lib.filter_cost import FilterError

    try:
        return compile_filter(expression, MEMBER)
    except FilterError as error:
        raise CommandError(f"Error retrieving members: {error}") from None


def _tags(member: Record) -> dict[str, str]:
    """Return a member's Serf tags for display.

    An empty ``segment`` tag becomes ``<all>`` for a server and ``<default>`` for a
    client agent.
    """
    tags = dict(cast("dict[str, str] | None", member.get("Tags")) or {})
    if tags.get("segment") == "":
        tags["segment"] = "<all>" if tags.get("role") == "consul" else "<default>"
    return tags


def _status(member: Record) -> str:
    number = member.get("Status")
    known = isinstance(number, int) and 0 <= number < len(_STATUSES)
    return _STATUSES[cast("int", number)] if known else "unknown"


def _address(member: Record) -> str:
    return join_host_port(str(member["Addr"]), cast("int", member["Port"]))


def _row(member: Record) -> list[str]:
    tags = _tags(member)
    kind = _TYPES.get(tags.get("role", ""), "unknown")
    cells = [tags.get("build", "").partition(":")[0], tags.get("vsn", "")]
    cells += [tags.get("dc", ""), tags.get("segment", "")]
    if kind == "unknown":
        cells = [""] * len(cells)
    return [str(member["Name"]), _address(member), _status(member), kind, *cells]


def _detailed_row(member: Record) -> list[str]:
    tags = pairs({"ap": "default"} | _tags(member), ",")
    return [str(member["Name"]), _address(member), _status(member), tags]


@command(
    "Usage: pyconsul join [options] ADDRESS...\n\n"
    "  Joins the agent to a cluster by contacting existing members at these\n"
    "  addresses.",
    Flag("wan", "Join the WAN gossip pool, to federate with other datacenters.", BOOL),
)
def _join(flags: Flags) -> int:
    if not flags.operands:
        raise WrongUsageError("At least one address to join must be specified.")
    client = AgentClient(flags)
    query = {"wan": "1"} if flags.switch("wan") else {}
    joined = 0
    for address in flags.operands:
        failing = f"Error joining address '{address}'"
        try:
            client.put(f"/v1/agent/join/{address}", query, failing=failing)
            joined += 1
        except CommandError as error:
            sys.stderr.write(f"{error}\n")
    if not joined:
        raise CommandError("Failed to join any nodes.")
    line(f"Successfully joined cluster by contacting {joined} nodes.")
    return 0


@command(
    "Usage: pyconsul leave [options]\n\n"
    "  Makes the agent leave the cluster gracefully and exit.",
    CONFIG_DIR,
)
def _leave(flags: Flags) -> int:
    if flags.operands:
        print(flags.get_help())
        raise CommandError(f"Error found unexpected args: [{' '.join(flags.operands)}]")
    agent = TargetAgent(flags)
    agent.reject_arbitrary_server("Error leaving")
    agent.put("/v1/agent/leave", {}, failing="Error leaving")
    line("Graceful leave complete")
    agent.report_node()
    return 0


@command(
    "Usage: pyconsul force-leave [options] NODE\n\n"
    "  Changes a failed member's status to left. If the member is actually alive, it\n"
    "  rejoins the cluster.",
    Flag("prune", "Remove the member from the member list immediately.", BOOL),
    Flag("wan", "Act only on the WAN pool, where NODE is NAME.DATACENTER.", BOOL),
    operand=NODE,
)
def _force_leave(flags: Flags) -> int:
    if len(flags.operands) != 1:
        raise WrongUsageError("A single node name must be specified to force leave.")
    path = f"/v1/agent/force-leave/{flags.operands[0]}"
    query = {name: "1" for name in ("prune", "wan") if flags.switch(name)}
    AgentClient(flags).put(path, query, failing="Error force leaving")
    return 0


@command(
    "Usage: pyconsul reload [options]\n\n  Reloads the agent's configuration files.",
    CONFIG_DIR,
)
def _reload(flags: Flags) -> int:
    agent = TargetAgent(flags)
    agent.reject_arbitrary_server("Error reloading")
    agent.put("/v1/agent/reload", {}, failing="Error reloading")
    line("Configuration reload triggered")
    agent.report_node()
    return 0


@command(
    "Usage: pyconsul restart [options]\n\n"
    "  Replaces a client agent with the installed program and the current\n"
    "  configuration files, and waits until the new program serves. The agent stays\n"
    "  in the cluster, and its ports stay open. If the new program cannot start, the\n"
    "  old one keeps serving, and this command fails with the reason.",
    CONFIG_DIR,
)
def _restart(flags: Flags) -> int:
    if flags.operands:
        raise WrongUsageError("This command takes no arguments.")
    agent = TargetAgent(flags)
    agent.reject_arbitrary_server(_RESTARTING)
    try:
        begun = agent.put(_RESTART, {}, failing=_RESTARTING).record() or {}
    except CommandError as error:
        if error.status != 404:
            raise
        raise CommandError(
            f"{_RESTARTING}: the running agent is Consul or older than pyconsul 0.10, "
            "so it cannot restart in place. Stop and start it."
        ) from None
    ended = _wait_for_restart(agent.client(), begun)
    if ended.get("ID") != begun.get("ID"):
        raise CommandError(
            f"{_RESTARTING}: the agent was started in another way; see its log"
        )
    if ended.get("Status") != "complete":
        raise CommandError(f"{_RESTARTING}: {ended.get('Error')}")
    line(f"Agent restarted: {ended.get('PreviousVersion')} -> {ended.get('Version')}")
    agent.report_node()
    return 0


def _wait_for_restart(client: AgentClient, begun: Record) -> Record:
    """Return the agent's status of restarts once this one is no longer running."""
    ports = cast("dict[str, int]", begun.get("Ports") or {})
    moved_to = ports.get("HTTPS" if client.uses_tls else "HTTP", 0)
    began = answered = time.monotonic()
    while time.monotonic() < began + _RESTART_S:
        try:
            status = client.get(_RESTART, failing=_RESTARTING).record() or {}
        except CommandError as error:
            if error.is_connection_refused and moved_to > 0:
                client.use_port(moved_to)
            if time.monotonic() > answered + _UNREACHABLE_S:
                raise CommandError(
                    f"{error.message}\nThe result is unknown. The agent has stopped, "
                    "or its new settings need another address or token; see its log."
                ) from None
        else:
            if status.get("Status") != "running" or status.get("ID") != begun.get("ID"):
                return status
            answered = time.monotonic()
        time.sleep(_POLL_S)
    raise CommandError(f"{_RESTARTING}: it has not finished; see the agent's log")


@command(
    "Usage: pyconsul keygen [options]\n\n"
    "  Generates a random encryption key, for gossip or for backups, and prints it\n"
    "  in base64.",
    Flag("out", "Write the key to this new file, with mode 0600.", FILE),
    client=False,
)
def _keygen(flags: Flags) -> int:
    from binascii import b2a_base64

    key = b2a_base64(os.urandom(_KEY_BYTES), newline=False).decode()
    if "out" in flags.given:
        create_file(flags.text("out"), f"{key}\n".encode(), 0o600)
    else:
        line(key)
    return 0
