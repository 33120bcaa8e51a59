"""``envconsul status``: print a running instance's status in human-readable form."""

from __future__ import annotations

from pyconsul_client.system.terminal import printable
from pyconsul_client.tool import exits
from pyconsul_client.tool.exits import ToolError
from pyconsul_client.tool.status import ask

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any


def fetch(address: str) -> str:
    """Fetch and format the status of the instance at ``address``.

    The output has no variable values. Raises ToolError (exit status 14) if no instance
    responds.
    """
    found: Any = ask(address)
    try:
        return overview(found)
    except (AttributeError, KeyError, TypeError) as error:
        raise ToolError(exits.FAILED, f"{address}: not an envconsul") from error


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
    return "".join(f"{name:<10}{printable(text)}\n" for name, text in rows)
