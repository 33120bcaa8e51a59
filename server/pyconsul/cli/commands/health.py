"""``pyconsul health``: list service instances with their health status."""

from __future__ import annotations

import sys
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, query_of, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import GREEN, RED, YELLOW, print_json, table
from pyconsul.cli.override_calls import known_rules, note_rules
from pyconsul_client.commandline import BOOL, NODE, SERVICE, Flag, Flags
from pyconsul_client.override_names import draining_rules
from pyconsul_support.formats.host_port import join_host_port

_FAILING = "Error listing instances"
_MAINTENANCE = ("_node_maintenance", "_service_maintenance:")
_COLOURS = {
    "passing": GREEN,
    "warning": YELLOW,
    "critical": RED,
    "maintenance": YELLOW,
}
"""Maps each health status to its terminal colour. The keys are ordered from best to
worst.
"""
_REASON_MAX = 80


class NoInstancesError(CommandError):
    """No instance was found; exits with status 2 so that scripts can detect it."""

    exit_code = 2


@command(
    "Usage: pyconsul health [options] [SERVICE...]\n\n"
    "  Prints the instances of the given services, or of all services, with their\n"
    "  health and the output of failing checks. Exits with status 2 if there are\n"
    "  none.\n\n"
    "      $ pyconsul health web\n"
    "      $ pyconsul health -passing -tag=v2 web",
    Flag("filter", "Print only the instances that match this filter expression."),
    Flag(
        "near",
        "Sort by estimated RTT from this node. Use _agent for the agent's node.",
        NODE,
    ),
    Flag("passing", "Print only the instances whose checks are all passing.", BOOL),
    Flag("tag", "Print only the instances with this tag.", multiple=True),
    server=True,
    namespaced=True,
    listing=True,
    operand=SERVICE,
)
def _health(flags: Flags) -> int:
    client = AgentClient(flags)
    names = flags.operands
    all_services = not names
    if all_services:
        response = client.get("/v1/catalog/services", failing=_FAILING)
        names = sorted(response.record() or {})
    query = query_of(flags, "filter", "near")
    if flags.switch("passing"):
        query["passing"] = ""
    query["tag"] = flags.many("tag")
    checks: list[Record] = []
    missing: list[str] = []
    for name in names:
        try:
            response = client.get(f"/v1/health/service/{name}", query, failing=_FAILING)
        except CommandError:
            if name.isprintable() or not all_services:
                raise
            # Agents reject such names in a URL. Still list the other services.
            print(
                f"Skipped a service whose name is not valid in a URL: {name!r}",
                file=sys.stderr,
            )
        else:
            checks += (records := response.records())
            if not records:
                missing.append(name)
    if checks and missing and not all_services:
        print(_no_instances_message(missing), file=sys.stderr)
    if wants_json(flags):
        print_json(checks)
        return 0 if checks else NoInstancesError.exit_code
    if checks:
        head = ("Service", "ID", "Node", "Address", "Status", "Reason")
        table([head, *map(_row, checks)], {4: _COLOURS})
    for name in flags.operands or [""]:
        note_rules(known_rules(client, {"service": name}, stale=flags.switch("stale")))
    if not checks:
        raise NoInstancesError(_no_instances_message(names))
    return 0


def _no_instances_message(names: list[str]) -> str:
    return f"Found no instances of {', '.join(names)}."


def _row(record: Record) -> list[str]:
    node, service = cast("Record", record["Node"]), cast("Record", record["Service"])
    checks = cast("list[Record] | None", record.get("Checks")) or []
    address = str(service.get("Address") or node.get("Address"))
    port = cast("int", service.get("Port") or 0)
    drains = [
        c for c in checks if draining_rules(str(c["CheckID"]), str(c.get("Output")))
    ]
    # The instance's drain comes last, and also names the rules of its node's drain.
    statuses = [(_status(c), c) for c in checks if c not in drains[:-1]]
    worst = max(
        (status for status, _ in statuses), key=[*_COLOURS].index, default="passing"
    )
    return [
        str(service["Service"]),
        str(service["ID"]),
        str(node["Node"]),
        join_host_port(address, port) if port else address,
        worst,
        "; ".join(_reason(check) for status, check in statuses if status != "passing"),
    ]


def _status(check: Record) -> str:
    if str(check["CheckID"]).startswith(_MAINTENANCE):
        return "maintenance"
    status = str(check["Status"])
    return status if status in _COLOURS else "critical"


def _reason(check: Record) -> str:
    """Return a check's name and output, shortened to one line."""
    detail = str(check.get("Output") or check.get("Notes") or "").strip()
    if draining_rules(str(check["CheckID"]), detail):
        return detail.partition("\n")[0]
    text = f"{check.get('Name')}: {detail}" if detail else str(check.get("Name"))
    text = text.partition("\n")[0]
    return text if len(text) <= _REASON_MAX else text[: _REASON_MAX - 3] + "..."
