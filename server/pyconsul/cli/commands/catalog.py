"""``pyconsul catalog datacenters``, ``nodes`` and ``services``."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, exactly, wants_json
from pyconsul.cli.output import line, pairs, print_json, table
from pyconsul_client.commandline import BOOL, NODE, PAIR, SERVICE, Flag

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags

_ID_SHOWN = 8
_TAG_GAP = 6


def _datacenters(flags: Flags) -> int:
    exactly(flags, 0)
    answer = AgentClient(flags).get(
        "/v1/catalog/datacenters", failing="Error listing datacenters"
    )
    if wants_json(flags):
        return print_json(answer.texts())
    for name in answer.texts():
        line(name)
    return 0


_NODES_FLAGS = (
    Flag("detailed", "Print full IDs, all addresses and the metadata.", BOOL),
    Flag("filter", "Print nodes that this expression selects."),
    Flag("near", "Sort by the round trip from this node, or _agent.", NODE),
    Flag(
        "node-meta", "Print nodes with this metadata; repeatable.", PAIR, multiple=True
    ),
    Flag("service", "Print nodes that have this service.", SERVICE),
)


def _nodes(flags: Flags) -> int:
    exactly(flags, 0)
    service, near = flags.text("service"), flags.text("near")
    query: dict[str, str | list[str]] = {}
    if near:
        query["near"] = near
    if flags.text("filter"):
        query["filter"] = flags.text("filter")
    if flags.mapping("node-meta"):
        query["node-meta"] = [f"{k}:{v}" for k, v in flags.mapping("node-meta").items()]
    path, failing = "/v1/catalog/nodes", "Error listing nodes"
    if service:
        # One row an instance: a node may be there several times.
        path = f"/v1/catalog/service/{service}"
        failing = "Error listing nodes for service"
    nodes = AgentClient(flags).get(path, query, failing=failing).records()
    if not near:
        nodes.sort(key=lambda node: str(node["Node"]))
    if wants_json(flags):
        return print_json(nodes)
    if not nodes:
        return _none("nodes")
    head = ["Node", "ID", "Address", "DC"]
    if flags.switch("detailed"):
        head += ["TaggedAddresses", "Meta"]
    table([head, *(_node_row(node, flags.switch("detailed")) for node in nodes)])
    return 0


def _node_row(node: Record, detailed: bool) -> list[str]:
    identity = str(node.get("ID") or "")
    row = [
        str(node["Node"]),
        identity if detailed else identity[:_ID_SHOWN],
        str(node["Address"]),
        str(node.get("Datacenter") or ""),
    ]
    if detailed:
        # The list of a service calls the same thing NodeMeta.
        meta = node.get("Meta") or node.get("NodeMeta")
        row += [
            pairs(cast("dict[str, str] | None", items), ", ")
            for items in (node.get("TaggedAddresses"), meta)
        ]
    return row


_SERVICES_FLAGS = (
    Flag("node", "Print services of this node, by name or ID.", NODE),
    Flag(
        "node-meta",
        "Print services of nodes with this metadata; repeatable.",
        PAIR,
        multiple=True,
    ),
    Flag("tags", "Print the tags, too.", BOOL),
)


def _services(flags: Flags) -> int:
    exactly(flags, 0)
    query: dict[str, str | list[str]] = {}
    if flags.mapping("node-meta"):
        query["node-meta"] = [f"{k}:{v}" for k, v in flags.mapping("node-meta").items()]
    node = flags.text("node")
    client = AgentClient(flags)
    failing = "Error listing services"
    found: dict[str, set[str]] = {}
    if node:
        failing = "Error listing services for node"
        answer = client.get(f"/v1/catalog/node/{node}", query, failing=failing)
        instances = (answer.record() or {}).get("Services")
        for one in (cast("dict[str, Record] | None", instances) or {}).values():
            tags = found.setdefault(str(one["Service"]), set())
            tags.update(cast("list[str] | None", one.get("Tags")) or ())
    else:
        answer = client.get("/v1/catalog/services", query, failing=failing)
        for name, tags in (answer.record() or {}).items():
            found[name] = set(cast("list[str] | None", tags) or ())
    if wants_json(flags):
        return print_json({name: sorted(found[name]) for name in sorted(found)})
    if not found:
        return _none("services")
    if not flags.switch("tags"):
        for name in sorted(found):
            line(name)
        return 0
    width = max(map(len, found)) + _TAG_GAP
    rows = [name.ljust(width) + ",".join(sorted(found[name])) for name in sorted(found)]
    # Consul trims the end of the table, not that of a row.
    for row in [*rows[:-1], rows[-1].rstrip()]:
        line(row)
    return 0


def _none(what: str) -> int:
    import sys

    sys.stderr.write(f"No {what} match the given query - try expanding your search.\n")
    return 0


DATACENTERS = Command(
    "Usage: pyconsul catalog datacenters [options]\n\n"
    "  Prints the datacenters known, one a line, the nearest first.",
    _datacenters,
    server=True,
    listing=True,
)
NODES = Command(
    "Usage: pyconsul catalog nodes [options]\n\n"
    "  Prints the nodes of a datacenter.\n\n"
    "      $ pyconsul catalog nodes -service=web -detailed",
    _nodes,
    _NODES_FLAGS,
    server=True,
    listing=True,
)
SERVICES = Command(
    "Usage: pyconsul catalog services [options]\n\n"
    "  Prints the names of the services of a datacenter.\n\n"
    "      $ pyconsul catalog services -tags",
    _services,
    _SERVICES_FLAGS,
    server=True,
    listing=True,
    namespaced=True,
)
