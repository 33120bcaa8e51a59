"""``pyconsul migrate restore-virtual-ips``: set the addresses that Consul has lost."""

from __future__ import annotations

import json
import sys
from typing import cast

import msgspec

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, require_arguments
from pyconsul.cli.errors import CommandError
from pyconsul.cli.input_files import read_text
from pyconsul.cli.output import line
from pyconsul_client.commandline import FILE, Flags
from pyconsul_support.system.terminal import printable

REPORT_PREFIX = "Set again in Consul: "


class ManualIPs(msgspec.Struct, frozen=True):
    """A service's manual virtual IPs, as the hand-back's report has them."""

    service: str = msgspec.field(name="Service")
    addresses: list[str] = msgspec.field(name="ManualVIPs")


@command(
    "Usage: pyconsul migrate restore-virtual-ips [options] FILE\n\n"
    "  Sets the manual virtual IPs that 'pyconsul migrate hand-back' has printed.\n"
    "  FILE is that command's output, or - for standard input. Run it after the last\n"
    "  server has returned to Consul. A service for which the leader has manual\n"
    "  virtual IPs keeps them. The token needs mesh:write and service:read.",
    operand=FILE,
)
def _restore_virtual_ips(flags: Flags) -> int:
    require_arguments(flags, 1)
    client = AgentClient(flags)
    for saved in _read_report(flags.operands[0]):
        # If the leader has a list, that one is at least as new as the report's.
        addresses = _current(client, saved.service) or saved.addresses
        # The leader skips a write that would not change its own copy.
        _set(client, saved.service, [])
        if _set(client, saved.service, addresses):
            line(printable(f"{saved.service}: {', '.join(addresses)}"))
        else:
            text = f"Warning: {saved.service} is no longer in the service mesh"
            print(printable(text), file=sys.stderr)
    return 0


def _read_report(path: str) -> list[ManualIPs]:
    failing = "Error reading the report: "
    try:
        found = [
            msgspec.json.decode(row.removeprefix(REPORT_PREFIX), type=ManualIPs)
            for row in read_text(path, failing).splitlines()
            if row.startswith(REPORT_PREFIX)
        ]
    except msgspec.DecodeError as error:
        raise CommandError(f"{failing}{error}") from None
    if not found:
        raise CommandError(f'{failing}no line starts with "{REPORT_PREFIX}"')
    return found


def _current(client: AgentClient, service: str) -> list[str]:
    failing = printable(f"Error reading the virtual IPs of {service}")
    body = client.get(f"/v1/discovery-chain/{service}", failing=failing).record() or {}
    chain = cast("Record", body.get("Chain") or {})
    return cast("list[str]", chain.get("ManualVirtualIPs") or [])


def _set(client: AgentClient, service: str, addresses: list[str]) -> bool:
    """Replace a service's addresses, and return whether it has a virtual IP at all."""
    body = json.dumps({"Service": service, "ManualVIPs": addresses}).encode()
    failing = printable(f"Error setting the virtual IPs of {service}")
    response = client.put("/v1/internal/service-virtual-ip", {}, body, failing=failing)
    return bool((response.record() or {}).get("Found"))
