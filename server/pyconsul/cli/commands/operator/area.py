"""``pyconsul operator area``: federate pairs of datacenters without WAN gossip."""

from __future__ import annotations

import json
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import STATES, line, print_json, table
from pyconsul_client.commandline import BOOL, DATACENTER, TEXT, Flag, Flags, explained

_AREAS = "/v1/operator/area"
_NONE = "(none)"

_PEER = Flag("peer-datacenter", "Name of the peer datacenter.", DATACENTER)
_TLS = Flag(
    "use-tls",
    "Require TLS between the area's servers. A new area does so by default if the "
    "servers have verify_incoming.",
    explained(BOOL),
)
_SELECTOR_FLAGS = (Flag("id", "ID of the area."), _PEER)


def _all(client: AgentClient) -> list[Record]:
    return client.get(_AREAS, failing="Error listing areas").records()


def _selected_area(client: AgentClient, flags: Flags) -> Record:
    """Return the network area selected by ``-id`` or ``-peer-datacenter``."""
    area_id, peer = flags.text("id"), flags.text("peer-datacenter")
    if bool(area_id) == bool(peer):
        raise CommandError("Specify either -id or -peer-datacenter")
    for area in _all(client):
        if area_id == area["ID"] or peer == area["PeerDatacenter"]:
            return area
    what = f'ID "{area_id}"' if area_id else f'peer datacenter "{peer}"'
    raise CommandError(f"No area with {what}")


@command(
    "Usage: pyconsul operator area create [options]\n\n"
    "  Creates a network area with a peer datacenter. Create a matching area in\n"
    "  the peer, then connect the servers with 'operator area join'.\n\n"
    "      $ pyconsul operator area create -peer-datacenter=dc2",
    _PEER,
    Flag(
        "retry-join",
        "Address of a peer datacenter server, retried until a join succeeds.",
        multiple=True,
    ),
    _TLS,
    server=True,
)
def _create(flags: Flags) -> int:
    peer = flags.text("peer-datacenter")
    if not peer:
        raise CommandError("Must provide a -peer-datacenter argument")
    area: Record = {"PeerDatacenter": peer, "RetryJoin": flags.many("retry-join")}
    if "use-tls" in flags.given:
        area["UseTLS"] = flags.switch("use-tls")
    body = json.dumps(area).encode()
    failing = "Error creating area"
    response = AgentClient(flags).send("POST", _AREAS, {}, body, failing=failing)
    area_id = (response.record() or {}).get("ID")
    line(f'Created area "{area_id}" with peer datacenter "{peer}"!')
    return 0


@command(
    "Usage: pyconsul operator area list [options]\n\n  Prints all network areas.",
    server=True,
    listing=True,
)
def _list(flags: Flags) -> int:
    areas = _all(AgentClient(flags))
    if wants_json(flags):
        return print_json(areas)
    rows = [("Area", "PeerDC", "RetryJoin")]
    for area in areas:
        addresses = cast("list[str] | None", area.get("RetryJoin")) or []
        rows.append(
            (
                str(area["ID"]),
                str(area["PeerDatacenter"]),
                ",".join(addresses) or _NONE,
            )
        )
    table(rows)
    return 0


@command(
    "Usage: pyconsul operator area join [options] ADDRESS...\n\n"
    "  Joins the peer datacenter's servers at the given RPC addresses.\n\n"
    "      $ pyconsul operator area join -peer-datacenter=dc2 10.1.2.3",
    *_SELECTOR_FLAGS,
    operand=TEXT,
    server=True,
    listing=True,
)
def _join(flags: Flags) -> int:
    if not flags.operands:
        raise CommandError("At least one address to join must be given")
    client = AgentClient(flags)
    path = f"{_AREAS}/{_selected_area(client, flags)['ID']}/join"
    body = json.dumps(flags.operands).encode()
    results = client.put(path, {}, body, failing="Error joining area").records()
    rows = [("Address", "Joined", "Error")]
    for outcome in results:
        shown = str(outcome["Joined"]).lower()
        rows.append((str(outcome["Address"]), shown, str(outcome["Error"] or _NONE)))
    if wants_json(flags):
        print_json(results)
    else:
        table(rows)
    return 0 if all(row["Joined"] is True for row in results) else 1


@command(
    "Usage: pyconsul operator area members [options]\n\n"
    "  Prints the servers in one network area, or in all areas.",
    *_SELECTOR_FLAGS,
    server=True,
    listing=True,
)
def _members(flags: Flags) -> int:
    client = AgentClient(flags)
    chosen = flags.text("id") or flags.text("peer-datacenter")
    areas = [_selected_area(client, flags)] if chosen else _all(client)
    members: list[Record] = []
    for area in areas:
        path = f"{_AREAS}/{area['ID']}/members"
        records = client.get(path, failing="Error listing members").records()
        members += [{"Area": area["ID"], **member} for member in records]
    if wants_json(flags):
        return print_json(members)
    head = ("Area", "Node", "Address", "Status", "Build", "Protocol", "DC", "RTT")
    table([head, *map(_row, members)], {3: STATES})
    return 0


def _row(member: Record) -> tuple[str, ...]:
    from pyconsul.types.durations import format_duration
    from pyconsul_support.formats.host_port import join_host_port

    rtt = cast("int", member["RTT"])
    return (
        str(member["Area"]),
        str(member["Name"]),
        join_host_port(str(member["Addr"]), cast("int", member["Port"])),
        str(member["Status"]),
        str(member["Build"]),
        str(member["Protocol"]),
        str(member["Datacenter"]),
        "unknown" if rtt < 0 else format_duration(rtt),
    )


@command(
    "Usage: pyconsul operator area update [options]\n\n"
    "  Changes whether a network area uses TLS.",
    *_SELECTOR_FLAGS,
    _TLS,
    server=True,
)
def _update(flags: Flags) -> int:
    if "use-tls" not in flags.given:
        raise CommandError("Specify -use-tls=true or -use-tls=false")
    client = AgentClient(flags)
    area_id = _selected_area(client, flags)["ID"]
    body = json.dumps({"UseTLS": flags.switch("use-tls")}).encode()
    client.put(f"{_AREAS}/{area_id}", {}, body, failing="Error updating area")
    line(f'Updated area "{area_id}"')
    return 0


@command(
    "Usage: pyconsul operator area delete [options]\n\n"
    "  Leaves a network area and deletes it in this datacenter. The peer datacenter's\n"
    "  area must be deleted separately.",
    *_SELECTOR_FLAGS,
    server=True,
)
def _delete(flags: Flags) -> int:
    client = AgentClient(flags)
    area_id = _selected_area(client, flags)["ID"]
    client.delete(f"{_AREAS}/{area_id}", {}, failing="Error deleting area")
    line(f'Deleted area "{area_id}"!')
    return 0
