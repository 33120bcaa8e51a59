"""``pyconsul operator``: Raft peers, autopilot settings and replication status."""

from __future__ import annotations

import json
import re
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, require_arguments, wants_json
from pyconsul.cli.commands.operator.autopilot_state import go_text, hint_at_upgrade
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import STATES, line, print_json, table
from pyconsul.types.operator import REPLICATION_PAUSED
from pyconsul_client.commandline import BOOL, DURATION, UINT, Flag, Flags, explained

_PEERS = "/v1/operator/raft/configuration"
_PEER = "/v1/operator/raft/peer"
_TRANSFER = "/v1/operator/raft/transfer-leader"
_CONFIG = "/v1/operator/autopilot/configuration"
_LOST = "/v1/operator/autopilot/lost-servers/"
_REPLICATION = "/v1/operator/replication"
_FIELDS = (
    "CleanupDeadServers",
    "LastContactThreshold",
    "MaxTrailingLogs",
    "MinQuorum",
    "ServerStabilizationTime",
    "RedundancyZoneTag",
    "DisableUpgradeMigration",
    "UpgradeVersionTag",
)
"""Autopilot's settings. The flag that sets ``MinQuorum`` is ``-min-quorum``."""


@command(
    "Usage: pyconsul operator raft list-peers [options]\n\n"
    "  Prints the servers of the Raft configuration.",
    Flag("detailed", "Also print each server's log index and lag.", BOOL),
    server=True,
    listing=True,
)
def _list_peers(flags: Flags) -> int:
    response = AgentClient(flags).get(
        _PEERS, failing="Error getting peers: Failed to retrieve raft configuration"
    )
    peers = (response.record() or {}).get("Servers")
    servers = cast("list[Record] | None", peers) or []
    if wants_json(flags):
        return print_json(servers)
    head = ("Node", "ID", "Address", "State", "Voter", "RaftProtocol")
    rows: list[tuple[str, ...]] = [(*head, "Commit Index", "Trails Leader By")]
    leader = next((server for server in servers if server.get("Leader")), None)
    for server in servers:
        state = "leader" if server.get("Leader") else "follower"
        rows.append(
            (
                str(server.get("Node")),
                str(server.get("ID")),
                str(server.get("Address")),
                state,
                go_text(server.get("Voter")),
                str(server.get("ProtocolVersion") or "<=1"),
                str(server.get("LastIndex") or "-"),
                _lag(server, leader),
            )
        )
    # Scripts parse this table, so the columns of newer Consul versions are opt-in.
    width = None if flags.switch("detailed") else len(head)
    table([row[:width] for row in rows], {3: STATES})
    if not all(server.get("Voter") for server in servers):
        hint_at_upgrade(flags)
    return 0


def _lag(server: Record, leader: Record | None) -> str:
    """Return how many log entries a follower lacks, or ``-`` if that is unknown."""
    own, newest = server.get("LastIndex"), (leader or {}).get("LastIndex")
    if server is leader or not own or not newest:
        return "-"
    count = max(cast("int", newest) - cast("int", own), 0)
    return f"{count} commit{'' if count == 1 else 's'}"


@command(
    "Usage: pyconsul operator raft remove-peer [options]\n\n"
    "  Removes a server from the Raft configuration. Use it for a server that has\n"
    "  failed permanently and that autopilot has not removed.",
    Flag("address", "Address (ip:port) of the server to remove."),
    Flag("id", "ID of the server to remove."),
    server=True,
)
def _remove_peer(flags: Flags) -> int:
    address, server_id = flags.text("address"), flags.text("id")
    failing = "Error removing peer"
    if not address and not server_id:
        raise CommandError(
            f"{failing}: an address or id is required for the peer to remove"
        )
    if address and server_id:
        raise CommandError(f"{failing}: cannot give both an address and id")
    kind, value = ("id", server_id) if server_id else ("address", address)
    AgentClient(flags).delete(_PEER, {kind: value}, failing=failing)
    line(f'Removed peer with {kind} "{value}"')
    return 0


@command(
    "Usage: pyconsul operator raft transfer-leader [options]\n\n"
    "  Transfers leadership to another server, for example before maintenance.",
    Flag(
        "id",
        "ID of the server to transfer leadership to. By default, any voter is chosen.",
    ),
    server=True,
)
def _transfer_leader(flags: Flags) -> int:
    server_id = flags.text("id")
    failing = "Error transferring leadership"
    query = {"id": server_id} if server_id else {}
    response = AgentClient(flags).send("POST", _TRANSFER, query, b"", failing=failing)
    if (response.record() or {}).get("Success") is not True:
        raise CommandError(f"{failing}: the leader has not changed")
    line("Success")
    return 0


# -- autopilot


@command(
    "Usage: pyconsul operator autopilot get-config [options]\n\n"
    "  Prints the autopilot configuration.",
    server=True,
    listing=True,
)
def _get_config(flags: Flags) -> int:
    failing = "Error querying Autopilot configuration"
    config = AgentClient(flags).get(_CONFIG, failing=failing).record() or {}
    if wants_json(flags):
        return print_json(config)
    for name in _FIELDS:
        value = config.get(name)
        line(
            f'{name} = "{value}"'
            if name.endswith("Tag")
            else f"{name} = {go_text(value)}"
        )
    return 0


@command(
    "Usage: pyconsul operator autopilot dismiss [options] NAME\n\n"
    "  Stops reporting a lost server, which failed and was removed. Use it if you\n"
    "  will not replace the server. 'pyconsul doctor' lists the lost servers.",
    server=True,
)
def _dismiss(flags: Flags) -> int:
    (name,) = require_arguments(flags, 1, "Give the name of the server to dismiss.")
    AgentClient(flags).delete(_LOST + name, {}, failing="Error dismissing server")
    line(f'Dismissed lost server "{name}"')
    return 0


@command(
    "Usage: pyconsul operator autopilot set-config [options]\n\n"
    "  Updates the specified autopilot settings and leaves the others unchanged.",
    Flag(
        "cleanup-dead-servers", "Remove failed servers automatically.", explained(BOOL)
    ),
    Flag(
        "last-contact-threshold",
        "Maximum time without leader contact before a server is unhealthy.",
        explained(DURATION),
    ),
    Flag(
        "max-trailing-logs",
        "Maximum number of log entries that a healthy server can trail the leader by.",
        explained(UINT),
    ),
    Flag(
        "min-quorum",
        "Minimum number of voters to keep when removing failed servers.",
        explained(UINT),
    ),
    Flag(
        "server-stabilization-time",
        "Time that a new server must be healthy before it becomes a voter.",
        explained(DURATION),
    ),
    Flag(
        "redundancy-zone-tag",
        "Node metadata key that contains a server's redundancy zone.",
    ),
    Flag(
        "disable-upgrade-migration",
        "Disable automatic upgrade migration to servers with a newer version.",
        explained(BOOL),
    ),
    Flag(
        "upgrade-version-tag",
        "Node metadata key that contains a server's version, for upgrade migration.",
    ),
    server=True,
)
def _set_config(flags: Flags) -> int:
    client = AgentClient(flags)
    failing = "Error querying Autopilot configuration"
    config = client.get(_CONFIG, failing=failing).record() or {}
    for name in _FIELDS:
        if (flag := re.sub(r"\B([A-Z])", r"-\1", name).lower()) in flags.given:
            value = flags.value(flag)
            # Duration flags are parsed to seconds, but the API expects nanoseconds.
            config[name] = round(value * 1e9) if isinstance(value, float) else value
    query = {"cas": str(config.get("ModifyIndex", 0))}
    body = json.dumps(config).encode()
    failing = "Error setting Autopilot configuration"
    response = client.put(_CONFIG, query, body, failing=failing)
    if response.body.strip() != b"true":
        raise CommandError(
            "Configuration could not be atomically updated, please try again"
        )
    line("Configuration updated!")
    return 0


@command(
    "Usage: pyconsul operator replication [options]\n\n"
    "  Prints the status of replication from the primary datacenter for each type of\n"
    "  data: whether it is up to date, since when, and the last error. The exit\n"
    "  status is 1 if this datacenter or one of its secondaries has paused\n"
    "  replication.",
    server=True,
    listing=True,
)
def _replication(flags: Flags) -> int:
    failing = "Error querying replication status"
    report = AgentClient(flags).get(_REPLICATION, failing=failing).record() or {}
    primary = str(report.get("PrimaryDatacenter"))
    statuses = cast("list[Record] | None", report.get("Copies")) or []
    if wants_json(flags):
        print_json(report)
    elif statuses:
        _print_replication(primary, statuses)
    else:
        line(f"{primary} is the primary datacenter: it does not replicate from another")
    if any(str(one.get("Error")).startswith(REPLICATION_PAUSED) for one in statuses):
        raise CommandError("Replication is paused, so token revocations do not arrive.")
    if not statuses:
        _reject_paused_secondaries(flags, primary)
    return 0


def _reject_paused_secondaries(flags: Flags, primary: str) -> None:
    # These imports would slow down the other operator commands.
    from pyconsul.cli.commands.doctor import cluster_of
    from pyconsul.doctor.cluster import UnavailableError
    from pyconsul.doctor.replication import pauses

    try:
        found = list(pauses(cluster_of(flags), primary))
    except UnavailableError as error:
        raise CommandError(f"Error querying the secondaries: {error}") from None
    if found:
        raise CommandError("\n".join(f"{one.message} {one.fix}" for one in found))


def _print_replication(primary: str, statuses: list[Record]) -> None:
    rows = [("Copy", "From", "State", "Since", "Index", "Error")]
    for status in statuses:
        state = "up to date" if status.get("UpToDate") else "behind"
        name, since, error = (str(status.get(at)) for at in ("Name", "Since", "Error"))
        rows.append((name, primary, state, since, str(status.get("Index")), error))
    table(rows, {2: STATES})
