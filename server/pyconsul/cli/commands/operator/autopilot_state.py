"""``pyconsul operator autopilot state`` and ``pyconsul operator upgrade check``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import STATES, line, print_json, table
from pyconsul_client.commandline import Flags
from pyconsul_client.errors import ClientError
from pyconsul_support.system.terminal import hint

_STATE = "/v1/operator/autopilot/state"
_NOT_SAFE = 2
_ACTIONS = {
    "promote": "Promote",
    "demote": "Demote",
    "transfer-leader": "Transfer leadership to",
}


def go_text(value: object) -> str:
    """Format a value as Go does, with lowercase booleans."""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _read_state(flags: Flags) -> Record:
    failing = "Error querying Autopilot state"
    return AgentClient(flags).get(_STATE, failing=failing).record() or {}


def _records(record: Record, name: str) -> dict[str, Record]:
    return cast("dict[str, Record]", record.get(name) or {})


def _strings(record: Record, name: str) -> list[str]:
    return cast("list[str]", record.get(name) or [])


def _upgrade(state: Record) -> Record:
    return cast("Record", state.get("Upgrade") or {})


def _is_upgrading(state: Record) -> bool:
    return _upgrade(state).get("Status") not in (None, "idle", "disabled")


def hint_at_upgrade(flags: Flags) -> None:
    """Print a hint if an autopilot upgrade is in progress.

    An upgrade explains why some servers are not voters.
    """
    with contextlib.suppress(CommandError, ClientError):
        state = _read_state(flags)
        if _is_upgrading(state):
            upgrade = _upgrade(state)
            hint(f"Upgrade status: {upgrade.get('Status')}. {upgrade.get('Message')}")


# -- autopilot state


@command(
    "Usage: pyconsul operator autopilot state [options]\n\n"
    "  Prints the health and status of each server, the redundancy zones and the\n"
    "  progress of an upgrade, as tracked by autopilot.",
    server=True,
    listing=True,
)
def _state(flags: Flags) -> int:
    state = _read_state(flags)
    if wants_json(flags):
        return print_json(state)
    for label, name in (
        ("Healthy", "Healthy"),
        ("Failure Tolerance", "FailureTolerance"),
        ("Optimistic Failure Tolerance", "OptimisticFailureTolerance"),
        ("Leader", "Leader"),
    ):
        line(f"{label + ':':<30}{go_text(state.get(name))}")
    _show_list("Voters", _strings(state, "Voters"))
    _show_list("Read Replicas", _strings(state, "ReadReplicas"))
    _show_zones(_records(state, "RedundancyZones"))
    if _is_upgrading(state):
        _show_upgrade(_upgrade(state))
    _show_list("Warnings", _strings(state, "Warnings"))
    line("Servers:")
    for server_id, server in sorted(_records(state, "Servers").items()):
        line(f"   {server_id}")
        _show_server(server, with_version=_is_upgrading(state))
    return 0


def _show_list(label: str, items: list[str], indent: str = "") -> None:
    if items:
        line(f"{indent}{label}:")
        for item in items:
            line(f"{indent}   {item}")


def _show_zones(zones: dict[str, Record]) -> None:
    if zones:
        line("Redundancy Zones:")
    for name, zone in sorted(zones.items()):
        line(f"   {name}:")
        line(f"      Failure Tolerance: {zone.get('FailureTolerance')}")
        _show_list("Voters", _strings(zone, "Voters"), "      ")
        _show_list("Servers", _strings(zone, "Servers"), "      ")


def _show_upgrade(upgrade: Record) -> None:
    line("Upgrade:")
    line(f"   Status:         {upgrade.get('Status')}")
    line(f"   Target Version: {upgrade.get('TargetVersion')}")
    for version in ("Target", "Other"):
        for role in ("Voters", "Non-Voters", "ReadReplicas"):
            ids = _strings(upgrade, f"{version}Version{role.replace('-', '')}")
            _show_list(f"{version} Version {role}", ids, "   ")


def _show_server(server: Record, *, with_version: bool) -> None:
    for label, name in (
        ("Name", "Name"),
        ("Address", "Address"),
        ("Version", "Version"),
        ("Status", "Status"),
        ("Node Type", "NodeType"),
        ("Node Status", "NodeStatus"),
        ("Healthy", "Healthy"),
        ("Last Contact", "LastContact"),
        ("Last Term", "LastTerm"),
        ("Last Index", "LastIndex"),
    ):
        line(f"      {label + ':':<17}{go_text(server.get(name))}")
    for label, value in (
        ("Redundancy Zone", server.get("RedundancyZone")),
        ("Upgrade Version", with_version and server.get("UpgradeVersion")),
        ("Read Replica", server.get("ReadReplica")),
    ):
        if value:
            line(f"      {label + ':':<17}{go_text(value)}")
    meta = cast("dict[str, str] | None", server.get("Meta"))
    if meta:
        line("      Meta")
        for key, text in sorted(meta.items()):
            line(f'         "{key}": "{text}"')


# -- upgrade check


@command(
    "Usage: pyconsul operator upgrade check [options]\n\n"
    "  Prints the servers' versions, what an upgrade is waiting for, and the changes\n"
    "  that autopilot would make next. The command changes nothing.\n\n"
    "  The exit status is 0 if you can stop one server now, 2 if that is not safe,\n"
    "  and 1 if the request fails.\n\n"
    "  With -format=json, it prints Status, TargetVersion, Message, PlannedChanges,\n"
    "  Warnings and Blockers. If the leader has no upgrade migration, as in Consul,\n"
    "  the status is unsupported.",
    server=True,
    listing=True,
)
def _check(flags: Flags) -> int:
    state = _read_state(flags)
    upgrade = _upgrade(state)
    status = upgrade.get("Status") or "unsupported"
    message = upgrade.get("Message") or (
        "The leader reports no upgrade status. Consul and pyconsul 0.1 promote every "
        "stable server, regardless of its version."
    )
    steps = cast("list[Record]", state.get("PlannedChanges") or [])
    blockers = list(_blockers(state))
    if wants_json(flags):
        print_json(
            {
                "Status": status,
                "TargetVersion": upgrade.get("TargetVersion") or "",
                "Message": message,
                "PlannedChanges": steps,
                "Warnings": _strings(state, "Warnings"),
                "Blockers": blockers,
            }
        )
    else:
        _show_versions(state)
        line(f"\nStatus: {status}\n{message}")
        changes = [
            f"{number}. {_ACTIONS.get(str(one['Action']), one['Action'])} {one['Name']}"
            for number, one in enumerate(steps, 1)
        ]
        _show_list("Planned changes", changes)
        _show_list("Warnings", _strings(state, "Warnings"))
        _show_list("Do not stop a voter now", blockers)
        if not blockers:
            line("The cluster keeps its quorum if you stop one server now.")
    return _NOT_SAFE if blockers else 0


def _blockers(state: Record) -> Iterator[str]:
    """Yield the reasons why stopping a voter is not safe."""
    for server_id, server in _records(state, "Servers").items():
        if not server.get("Healthy"):
            yield f"{server.get('Name') or server_id} is unhealthy."
    if not state.get("FailureTolerance"):
        yield "The failure tolerance is 0."
    if state.get("PlannedChanges"):
        yield "Autopilot is about to change the voters."


def _show_versions(state: Record) -> None:
    rows = [
        (
            str(server.get("Name") or server_id),
            str(server.get("UpgradeVersion") or "-"),
            "read-replica" if server.get("ReadReplica") else str(server.get("Status")),
            str(server.get("RedundancyZone") or "-"),
            go_text(server.get("Healthy")),
        )
        for server_id, server in _records(state, "Servers").items()
    ]
    table([("Node", "Version", "Role", "Zone", "Healthy"), *sorted(rows)], {2: STATES})
