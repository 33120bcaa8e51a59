"""``pyconsul maint``: control maintenance mode for the agent's node or a service."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import Record
from pyconsul.cli.base import command, query_of, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul.cli.target_agent import CONFIG_DIR, TargetAgent
from pyconsul_client.commandline import BOOL, SERVICE, Flag, Flags
from pyconsul_support.system.terminal import hint

_NODE = "_node_maintenance"
_SERVICE = "_service_maintenance:"
_NODE_TOKENS = ("agent", "default")
_SERVICE_TOKENS = ("config_file_service_registration", "default", "agent")


@command(
    "Usage: pyconsul maint [options]\n\n"
    "  Enables or disables maintenance mode for the agent's node or one of its\n"
    "  services. Without -enable or -disable, it lists what is in maintenance mode.\n\n"
    '      $ pyconsul maint -enable -service=web -reason="new disk"',
    CONFIG_DIR,
    Flag("disable", "Disable maintenance mode.", BOOL),
    Flag("enable", "Enable maintenance mode.", BOOL),
    Flag(
        "reason",
        "Reason for the maintenance, shown to operators. Requires -enable.",
        placeholder="string",
    ),
    Flag(
        "service",
        "ID of the service. Without this flag, the command applies to the node.",
        SERVICE,
    ),
    listing=True,
)
def _maint(flags: Flags) -> int:
    enable, disable = flags.switch("enable"), flags.switch("disable")
    service = flags.text("service")
    if enable and disable:
        raise CommandError("Only one of -enable or -disable may be provided")
    if flags.text("reason") and not enable:
        raise CommandError("Reason may only be provided with -enable")
    if service and not enable and not disable:
        raise CommandError("Service requires either -enable or -disable")
    agent = TargetAgent(flags)
    if not enable and not disable:
        return _show(agent, flags)
    query = {"enable": "true" if enable else "false"} | query_of(flags, "reason")
    what = "service" if service else "node"
    path = f"/v1/agent/service/maintenance/{service}"
    agent.put(
        path if service else "/v1/agent/maintenance",
        query,
        failing=f"Error {'enabling' if enable else 'disabling'} {what} maintenance",
        tokens=_SERVICE_TOKENS if service else _NODE_TOKENS,
    )
    state = "enabled" if enable else "disabled"
    of = f' for "{service}"' if service else ""
    line(f"{what.capitalize()} maintenance is now {state}{of}")
    agent.report_node()
    return 0


def _show(agent: TargetAgent, flags: Flags) -> int:
    failing = "Error querying Consul agent"
    own = agent.client().get("/v1/agent/self", failing=failing).record() or {}
    client = agent.client(_NODE_TOKENS)
    by_id = client.get("/v1/agent/checks", failing=failing).record() or {}
    checks = {
        identity: check
        for identity, check in sorted(cast("dict[str, Record]", by_id).items())
        if identity.startswith((_NODE, _SERVICE))
    }
    if wants_json(flags):
        return print_json(list(checks.values()))
    if not checks:
        hint("Neither the node nor any of its services is in maintenance mode.")
    for identity, check in checks.items():
        if identity == _NODE:
            config = cast("Record", own.get("Config") or {})
            _block("Node", "Name", str(config.get("NodeName", "")), check)
        else:
            _block("Service", "ID", str(check.get("ServiceID", "")), check)
    return 0


def _block(kind: str, label: str, name: str, check: Record) -> None:
    line(f"{kind}:")
    line(f"  {label + ':':<8}{name}")
    line(f"  Reason: {check.get('Notes', '')}")
    line("")
