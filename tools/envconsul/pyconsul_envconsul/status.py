"""``envconsul status``: print a running instance's status in human-readable form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import msgspec

from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.status_command import fetch_status, format_document
from pyconsul_toolkit.vault.status import VaultStatus


def fetch(address: str, *, as_json: bool = False) -> tuple[str, bool]:
    """Return the status of the instance at ``address``, and whether it is healthy.

    Raises ToolError.
    """
    document: Any = fetch_status(address)
    text = format_document(
        document, address, dict[str, Any], overview, "an envconsul", as_json=as_json
    )
    return text, isinstance(document, dict) and not cast("Any", document).get("problem")


def overview(status: Mapping[str, Any]) -> str:
    """Format the ``/status`` document as human-readable lines."""
    child, counts = status["child"], status["counts"]
    runs = f"runs as process {child['pid']}" if child["running"] else "does not run"
    rows = [
        ("child", f"{runs}, restarted {child['restarts']} times"),
        (
            "seen",
            f"{counts['changes']} changes, {counts['errors']} errors, "
            f"{counts['reloads']} reloads",
        ),
        ("sources", ", ".join(status["sources"])),
        ("variables", ", ".join(status["variables"]) or "none"),
    ]
    if status["missing"]:
        rows.append(("missing", ", ".join(status["missing"])))
    if vault := status.get("vault"):
        doubts = msgspec.convert(vault, VaultStatus).doubts
        rows += [("vault", text) for text in doubts]
    if problem := status.get("problem"):
        rows.append(("problem", problem))
    return "".join(f"{name:<10}{printable(text)}\n" for name, text in rows)
