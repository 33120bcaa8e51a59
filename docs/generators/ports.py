"""The table of ports in the deployment guide, whose other text is not generated."""

from __future__ import annotations

import re
from pathlib import Path

from pyconsul.cli.ports import PORTS

PAGE = "how-to/operate/deploy.md"
_HEAD = "| Port | Purpose | From | To | Open in the firewall |\n|---|---|---|---|---|\n"


def page() -> str:
    """Return the guide with the current table."""
    rows = "".join(
        f"| {port.label} | {port.purpose} | {port.source.capitalize()} | "
        f"{port.destination.capitalize()} | {port.needed} |\n"
        for port in PORTS
    )
    text = (Path(__file__).parents[1] / PAGE).read_text("utf-8")
    before, after = re.split(r"(?m)^\| Port \|.*\n(?:\|.*\n)+", text)
    return before + _HEAD + rows + after
