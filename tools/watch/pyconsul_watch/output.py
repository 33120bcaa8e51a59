"""Format a watch's data for one-time output as JSON, YAML or a table.

Control characters in the data are escaped, so that they cannot affect the terminal.
"""

from __future__ import annotations

import base64
import binascii
from typing import Any

from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.watches.payload import dumps

VALUE_MAX = 80
"""Characters of a value that a table shows."""
_WORST_FIRST = ("maintenance", "critical", "warning", "passing")


def render(type: str, data: Any, how: str) -> str:
    """Format watch data as ``json``, ``yaml`` or ``table``, without a final newline."""
    match how:
        case "yaml":
            from pyconsul_support.formats.yaml_dump import to_yaml

            return to_yaml(data)
        case "table":
            return _table(type, data)
        case _:
            return dumps(data, pretty=True)


def _table(type: str, data: Any) -> str:
    head, rows = _rows(type, data)
    cells = [head, *([printable(str(cell)) for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = (
        "  ".join(
            cell.ljust(width) for cell, width in zip(row, widths, strict=True)
        ).rstrip()
        for row in cells
    )
    return "\n".join(lines)


def _rows(type: str, data: Any) -> tuple[list[str], list[list[Any]]]:
    match type:
        case "services":
            services: dict[str, list[str]] = data
            rows = [[name, ",".join(tags)] for name, tags in services.items()]
            return ["Service", "Tags"], rows
        case "key":
            return _rows("keyprefix", data and [data])
        case "query":
            return _rows("service", data["Nodes"])
        case "keyprefix":
            return ["Key", "ModifyIndex", "Flags", "Session", "Value"], [
                [
                    item["Key"],
                    item["ModifyIndex"],
                    item["Flags"],
                    item["Session"],
                    _text(item["Value"]),
                ]
                for item in data or ()
            ]
        case "service":
            head = ["Node", "Address", "Port", "ID", "Tags", "Status"]
            return head, [_instance(item) for item in data]
        case _:
            names = _PLAIN[type]
            rows = [
                [
                    _text(item[name]) if name == "Payload" else item[name]
                    for name in names
                ]
                for item in data
            ]
            return list(names), rows


_PLAIN = {
    "nodes": ("Node", "Address", "Datacenter", "ID"),
    "checks": ("Node", "CheckID", "Status", "ServiceID", "Name"),
    "event": ("Name", "ID", "LTime", "Payload"),
}


def _instance(entry: dict[str, Any]) -> list[Any]:
    node, service = entry["Node"], entry["Service"]
    statuses = {check["Status"] for check in entry["Checks"]}
    status = next((level for level in _WORST_FIRST if level in statuses), "passing")
    address = service["Address"] or node["Address"]
    tags = ",".join(service["Tags"] or ())
    return [node["Node"], address, service["Port"], service["ID"], tags, status]


def _text(value: str | None) -> str:
    """Decode and truncate a base64 value for display; show only the size if binary."""
    try:
        data = base64.b64decode(value or "", validate=True)
    except binascii.Error:
        return "?"
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return f"({len(data)} bytes)"
    return text if len(text) <= VALUE_MAX else text[: VALUE_MAX - 3] + "..."
