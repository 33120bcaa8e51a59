"""``pyconsul peering``: create, inspect and delete cluster peerings."""

from __future__ import annotations

import json
import sys
import time
from datetime import datetime

import msgspec

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, require_arguments, required_flag, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import GREEN, RED, line, pairs, print_json, table
from pyconsul.doctor.findings import duration
from pyconsul_client.commandline import PAIR, Flag, Flags
from pyconsul_client.records import Peering
from pyconsul_support.system.terminal import printable

_NAME = Flag("name", "Required. The local name of the peer.")
_META = Flag("meta", "Metadata to set on the peering.", PAIR, multiple=True)
_COLOURS = {"ACTIVE": GREEN, "FAILING": RED}


def _name(flags: Flags) -> str:
    require_arguments(flags, 0)
    return required_flag(flags, "name")


def _wants_json(flags: Flags) -> bool:
    try:
        return wants_json(flags)
    except CommandError:
        raise CommandError("Invalid format, valid formats are {json|pretty}") from None


def _post(flags: Flags, action: str, body: Record, failing: str) -> Record:
    data = json.dumps(body | {"Meta": flags.mapping("meta")}).encode()
    path = f"/v1/peering/{action}"
    response = AgentClient(flags).send("POST", path, {}, data, failing=failing)
    return response.record() or {}


@command(
    "Usage: pyconsul peering generate-token [options] -name=NAME\n\n"
    "  Creates a peering and prints the token that the other cluster redeems with\n"
    "  'peering establish'. The token is a secret, and it works once.\n\n"
    "      $ pyconsul peering generate-token -name=west",
    _NAME,
    _META,
    Flag(
        "server-external-addresses",
        "Comma-separated HOST:PORT addresses that the peer dials instead of the "
        "servers, such as those of a load balancer.",
    ),
    listing=True,
)
def _generate_token(flags: Flags) -> int:
    name, as_json = _name(flags), _wants_json(flags)
    addresses = flags.text("server-external-addresses").split(",")
    body: Record = {
        "PeerName": name,
        "ServerExternalAddresses": [text.strip() for text in addresses if text] or None,
    }
    result = _post(flags, "token", body, f"Error generating peering token for {name}")
    if as_json:
        return print_json(result)
    line(str(result.get("PeeringToken")))
    return 0


@command(
    "Usage: pyconsul peering establish [options] -name=NAME -peering-token=TOKEN\n\n"
    "  Redeems a token from the other cluster's 'peering generate-token'.\n\n"
    "      $ pyconsul peering establish -name=east -peering-token=- <token.txt",
    _NAME,
    Flag(
        "peering-token",
        "Required. The peering token, or - to read it from standard input, which "
        "hides it from the process list.",
    ),
    _META,
)
def _establish(flags: Flags) -> int:
    name, token = _name(flags), required_flag(flags, "peering-token")
    token = sys.stdin.read().strip() if token == "-" else token
    body: Record = {"PeerName": name, "PeeringToken": token}
    _post(flags, "establish", body, f"Error establishing peering for {name}")
    line(f"Successfully established peering connection with {name}")
    return 0


@command(
    "Usage: pyconsul peering delete [options] -name=NAME\n\n"
    "  Deletes a peering. Both clusters remove the services that they imported.",
    _NAME,
)
def _delete(flags: Flags) -> int:
    name = _name(flags)
    failing = f"Error deleting peering for {name}"
    AgentClient(flags).delete(f"/v1/peering/{name}", {}, failing=failing)
    line(f"Successfully submitted peering connection, {name}, for deletion")
    return 0


def _decode(record: Record) -> Peering:
    try:
        return msgspec.convert(record, Peering)
    except msgspec.ValidationError as error:
        raise CommandError(f"The agent returned an invalid peering: {error}") from None


def _data_age(peering: Peering) -> str:
    """Return for how long a failing peering's data has been stale, or ``""``."""
    if not (since := peering.stream_status.stale_since):
        return ""
    return duration(max(time.time() - datetime.fromisoformat(since).timestamp(), 0))


@command(
    "Usage: pyconsul peering list [options]\n\n"
    "  Lists the peerings. For a failing one, the cause and the age of the imported\n"
    "  data are printed to standard error.",
    listing=True,
)
def _list(flags: Flags) -> int:
    require_arguments(flags, 0)
    as_json, client = _wants_json(flags), AgentClient(flags)
    records = client.get("/v1/peerings", failing="Error listing peerings").records()
    if as_json:
        return print_json(records)
    if not records:
        line("There are no peering connections.")
        return 0
    peerings = [_decode(record) for record in records]
    rows = [("Name", "State", "Imported Svcs", "Exported Svcs", "Meta")]
    rows += [
        (
            peering.name,
            peering.state,
            str(len(peering.stream_status.imported_services or ())),
            str(len(peering.stream_status.exported_services or ())),
            pairs(peering.meta, ","),
        )
        for peering in peerings
    ]
    table(rows, {1: _COLOURS})
    sys.stdout.flush()
    for peering in peerings:
        if error := peering.stream_status.last_error:
            text = f"{peering.name} has sent no data for {_data_age(peering)}: {error}"
            sys.stderr.write(printable(text) + "\n")
    return 0


@command(
    "Usage: pyconsul peering read [options] -name=NAME\n\n"
    "  Prints a peering, with its last error and any rejected resources.",
    _NAME,
    listing=True,
)
def _read(flags: Flags) -> int:
    name, as_json = _name(flags), _wants_json(flags)
    record = _fetch(flags, name)
    if as_json:
        return print_json(record)
    for text in _describe(_decode(record)):
        line(printable(text).rstrip())
    return 0


@command(
    "Usage: pyconsul peering exported-services [options] -name=NAME\n\n"
    "  Lists the services that are being sent to a peer. The list is empty until the\n"
    "  peer has connected.",
    _NAME,
    listing=True,
)
def _exported_services(flags: Flags) -> int:
    name, as_json = _name(flags), _wants_json(flags)
    services = _decode(_fetch(flags, name)).stream_status.exported_services or []
    if as_json:
        return print_json([{"ID": service} for service in services])
    for service in services:
        line(printable(service))
    return 0


def _fetch(flags: Flags, name: str) -> Record:
    response = AgentClient(flags).get(
        f"/v1/peering/{name}", failing="Error reading peering", absent_ok=True
    )
    if response.status == 404:
        raise CommandError(f"No peering with name {name} found.")
    return response.record() or {}


def _section(title: str, items: list[str] | None) -> list[str]:
    return [f"{title}:", *(f"    {item}" for item in items)] if items else []


def _describe(peering: Peering) -> list[str]:
    status = peering.stream_status
    lines = [
        f"Name:         {peering.name}",
        f"ID:           {peering.id}",
        f"State:        {peering.state}",
    ]
    if peering.deleted_at:
        lines.append(f"DeletedAt:    {peering.deleted_at}")
    if status.last_error:
        lines.append(f"Last Error:   {status.last_error}")
        lines.append(f"Data Age:     {_data_age(peering)}")
    meta = sorted(f"{key}={value}" for key, value in (peering.meta or {}).items())
    return [
        *lines,
        *_section("Meta", meta),
        "",
        f"Peer ID:               {peering.peer_id}",
        f"Peer Server Name:      {peering.peer_server_name}",
        f"Peer CA Pems:          {len(peering.peer_ca_pems or ())}",
        *(_section("Peer Server Addresses", peering.peer_server_addresses) or [""]),
        f"Imported Services: {len(status.imported_services or ())}",
        f"Exported Services: {len(status.exported_services or ())}",
        *_section("Rejected", status.rejected),
        "",
        f"Last Heartbeat:    {status.last_heartbeat or '<nil>'}",
        f"Last Send:         {status.last_send or '<nil>'}",
        f"Last Receive:      {status.last_receive or '<nil>'}",
        "",
        f"Create Index: {peering.create_index}",
        f"Modify Index: {peering.modify_index}",
    ]
