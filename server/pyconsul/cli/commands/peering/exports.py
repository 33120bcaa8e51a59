"""``pyconsul services export`` and ``services exported-services``."""

from __future__ import annotations

import json
from typing import Any

import msgspec

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, require_arguments, required_flag, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json, table
from pyconsul.types.errors import ConsulError
from pyconsul.types.peering.calls import ResolvedExport
from pyconsul_client.commandline import Flag, Flags

_KIND = "exported-services"
_ATTEMPTS = 20


@command(
    "Usage: pyconsul services export [options] -name=NAME -consumer-peers=PEERS\n\n"
    "  Exports a service to cluster peers by adding it to the exported-services\n"
    "  config entry. Existing exports are kept.\n\n"
    "      $ pyconsul services export -name=web -consumer-peers=east,west",
    Flag("name", "Required. Name of the service, or * for all services."),
    Flag("consumer-peers", "Required. Comma-separated names of the peers."),
)
def _services_export(flags: Flags) -> int:
    require_arguments(flags, 0)
    name, listed = required_flag(flags, "name"), required_flag(flags, "consumer-peers")
    peers = [peer.strip() for peer in listed.split(",")]
    if not all(peers):
        raise CommandError(f'Invalid -consumer-peers "{listed}": a name is empty')
    client, failing = AgentClient(flags), "Error exporting the service"
    for _ in range(_ATTEMPTS):
        stored = client.get(
            f"/v1/config/{_KIND}/default", failing=failing, absent_ok=True
        )
        entry: dict[str, Any] = {"Kind": _KIND, "Name": "default"}
        if stored.status != 404:
            entry |= stored.record() or {}
        query = {"cas": str(entry.get("ModifyIndex", 0))}
        entry["Services"] = _with_export(entry.get("Services") or [], name, peers)
        body = json.dumps(entry).encode()
        if (
            client.put("/v1/config", query, body, failing=failing).body.strip()
            == b"true"
        ):
            line(f'Successfully exported service "{name}" to cluster peers "{listed}"')
            return 0
    raise CommandError(f"{failing}: the config entry keeps changing; try again")


def _with_export(
    services: list[dict[str, Any]], name: str, peers: list[str]
) -> list[dict[str, Any]]:
    service = next((service for service in services if service["Name"] == name), None)
    if service is None:
        services.append(service := {"Name": name})
    consumers: list[Any] = service.get("Consumers") or []
    known = {consumer.get("Peer") for consumer in consumers}
    added = [{"Peer": peer} for peer in dict.fromkeys(peers) if peer not in known]
    service["Consumers"] = consumers + added
    return services


@command(
    "Usage: pyconsul services exported-services [options]\n\n"
    "  Lists the exported services with their peers. Wildcards are expanded.",
    Flag("filter", "Filter expression on Service and Consumers.Peers."),
    server=True,
    listing=True,
)
def _services_exported_services(flags: Flags) -> int:
    require_arguments(flags, 0)
    as_json, failing = wants_json(flags), "Error reading exported services"
    records = AgentClient(flags).get(f"/v1/{_KIND}", failing=failing).records()
    exports = msgspec.convert(records, list[ResolvedExport])
    if expression := flags.text("filter"):
        exports = _matching(exports, expression)
    if as_json:
        return print_json(msgspec.to_builtins(exports))
    if not exports:
        line("No exported services found")
        return 0
    rows = [(row.service, ", ".join(row.consumers.peers or ())) for row in exports]
    table([("Service", "Consumer Peers"), *rows])
    return 0


def _matching(exports: list[ResolvedExport], expression: str) -> list[ResolvedExport]:
    from pyconsul.filter import compile_filter
    from pyconsul.filter.schema import EXPORTED_SERVICE

    try:
        return [*filter(compile_filter(expression, EXPORTED_SERVICE), exports)]
    except ConsulError as error:
        raise CommandError(f"Error while creating filter: {error}") from None
