"""``pyconsul maint``: control maintenance mode for a node or a service instance."""

from __future__ import annotations

import contextlib
import json
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, query_of, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul.cli.override_calls import (
    call,
    known_rules,
    note,
    note_rules,
    note_warnings,
    reject_empty,
)
from pyconsul.cli.target_agent import CONFIG_DIR, TargetAgent
from pyconsul_client.commandline import BOOL, NODE, SERVICE, Flag, Flags
from pyconsul_client.override_names import draining_rules, maint_rule_name
from pyconsul_support.system.terminal import hint, printable

_NODE = "_node_maintenance"
_SERVICE = "_service_maintenance:"
_NODE_TOKENS = ("agent", "default")
_SERVICE_TOKENS = ("config_file_service_registration", "default", "agent")


@command(
    "Usage: pyconsul maint [options]\n\n"
    "  Enables or disables maintenance mode for the agent's node or one of its\n"
    "  services. Without -enable or -disable, it lists what is in maintenance mode.\n\n"
    '      $ pyconsul maint -enable -service=web -reason="new disk"\n'
    "      $ pyconsul maint -enable -node=n3 -service=web1",
    CONFIG_DIR,
    Flag("disable", "Disable maintenance mode.", BOOL),
    Flag("enable", "Enable maintenance mode.", BOOL),
    Flag(
        "node",
        "Act on this node's instances with an override, without its agent.",
        NODE,
    ),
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
    if "node" in flags.given:
        reject_empty(flags, "node", "service")
        client = agent.client(_SERVICE_TOKENS if service else _NODE_TOKENS)
        action = _drain if enable else _resume if disable else _show_node
        try:
            return action(client, flags)
        except CommandError as error:
            # The message can quote names from registrations.
            raise CommandError(printable(error.message), error.advice) from None
    agent.reject_arbitrary_server("Error selecting the agent")
    if not enable and not disable:
        return _show(agent, flags)
    query = {"enable": "true" if enable else "false"} | query_of(flags, "reason")
    what = "service" if service else "node"
    path = f"/v1/agent/service/maintenance/{service}"
    ends_own = disable and _is_in_own_maintenance(agent, service)
    agent.put(
        path if service else "/v1/agent/maintenance",
        query,
        failing=f"Error {'enabling' if enable else 'disabling'} {what} maintenance",
        tokens=_SERVICE_TOKENS if service else _NODE_TOKENS,
    )
    if disable:
        rules = _agents_drains(agent, service)
        if (problem := _still_drained(rules, service)) and not ends_own:
            raise CommandError(printable(problem))
        if problem:  # A script that undoes its own -enable must not fail.
            note(f"Warning: {problem}")
    _report("enabled" if enable else "disabled", service)
    agent.report_node()
    return 0


def _is_in_own_maintenance(agent: TargetAgent, service: str) -> bool:
    """Return whether the agent has a maintenance check for its node or an instance."""
    client = agent.client(_SERVICE_TOKENS if service else _NODE_TOKENS)
    wanted = _SERVICE + service.lower() if service else _NODE
    with contextlib.suppress(CommandError):  # The command's own request reports it.
        checks = client.get("/v1/agent/checks", failing="").record() or {}
        return wanted in map(str.lower, checks)
    return False


def _report(state: str, service: str, suffix: str = "") -> None:
    of = f' for "{service}"' if service else ""
    line(f"{'Service' if service else 'Node'} maintenance is now {state}{of}{suffix}")


def _drain(client: AgentClient, flags: Flags) -> int:
    node, service = flags.text("node"), flags.text("service")
    rule = _selectors(client, node, service)
    rule |= {"Drain": True, "Reason": flags.text("reason")}
    name = maint_rule_name(node, service)
    result = call(client, "PUT", name, {}, rule).record() or {}
    _report("enabled", service, f' on "{node}" by the override "{name}"')
    note_warnings(result)
    return 0


def _resume(client: AgentClient, flags: Flags) -> int:
    node, service = flags.text("node"), flags.text("service")
    result = call(client, "DELETE", maint_rule_name(node, service), {}).record() or {}
    if not result.get("Override"):
        _selectors(client, node, service)  # This rejects a mistyped name.
    rules = _nodes_drains(client, node, service)
    if problem := _still_drained(rules, service):
        raise CommandError(problem)
    known = {rule["Name"] for rule in rules}
    for check in _catalog_maintenance(client, node):
        owner = str(check.get("ServiceID") or "")
        is_covered = owner.lower() in ("", service.lower())
        names = draining_rules(str(check["CheckID"]), str(check.get("Output")))
        if not names and is_covered:
            flag = f" -service={owner}" if owner else ""
            raise CommandError(
                "The agent's own maintenance mode is still enabled. To end it, run "
                f"'pyconsul maint -disable{flag}' on {node}."
            )
        if names and (is_covered or not service) and known.isdisjoint(names):
            _reject_stored_copy(client, node, check)
    _report("disabled", service, f' on "{node}"')
    return 0


def _reject_stored_copy(client: AgentClient, node: str, check: Record) -> None:
    """Fail if the check of a drain is registered, because no rule controls it then."""
    identity = {"Node": node, "CheckID": check["CheckID"]}
    # Unlike a health query, a transaction reads only registered checks.
    body = json.dumps([{"Check": {"Verb": "get", "Check": identity}}]).encode()
    try:
        client.put("/v1/txn", {}, body, failing="Error reading the check")
    except CommandError as error:
        if error.status == 409:
            return
        raise
    raise CommandError(
        f'The check "{check["CheckID"]}" is a registered copy of a drain, and still '
        "has that effect. Stop the program that registers it, and then send "
        f"{json.dumps(identity)} to PUT /v1/catalog/deregister."
    )


def _selectors(client: AgentClient, node: str, service_id: str) -> Record:
    """Look up a node or instance in the catalog, and return the rule's selectors."""
    path, unreadable = f"/v1/catalog/node/{node}", "or the token cannot read it"
    found = client.get(path, failing="Error reading the node").record() or {}
    name = str(cast("Record", found.get("Node") or {}).get("Node", ""))
    if name.lower() != node.lower():  # That route also finds a prefix of a node ID.
        raise CommandError(f'The node "{node}" is not in the catalog, {unreadable}')
    if not service_id:
        return {"Node": name}
    services = cast("dict[str, Record]", found.get("Services") or {})
    service = {key.lower(): one for key, one in services.items()}.get(
        service_id.lower()
    )
    if service is None:
        raise CommandError(
            f'The node "{node}" has no instance with the ID "{service_id}", '
            f"{unreadable}. Its IDs are: {', '.join(sorted(services)[:20]) or 'none'}"
        )
    if service.get("Kind") == "connect-proxy":
        raise CommandError(
            f'"{service_id}" is a sidecar; pass the ID of its instance instead'
        )
    return {"Node": name, "Service": service["Service"], "ServiceID": service["ID"]}


def _drains(rules: list[Record]) -> list[Record]:
    return [rule for rule in rules if rule.get("Drain")]


def _nodes_drains(client: AgentClient, node: str, service: str) -> list[Record]:
    query = {"node": node, "service-id": service}
    return _drains(call(client, "GET", "", query).records())


def _agents_drains(agent: TargetAgent, service: str) -> list[Record]:
    """Return the readable rules that drain the agent's instances, or one of them."""
    client = agent.client(_SERVICE_TOKENS if service else _NODE_TOKENS)
    rules = _drains(known_rules(client, {"service-id": service}, stale=True))
    if not rules:
        return []
    node = agent.node_name()
    if not node:  # The token lacks agent:read, but each check names its node.
        with contextlib.suppress(CommandError):
            checks = client.get("/v1/agent/checks", failing="").record() or {}
            node = next((str(cast("Record", c)["Node"]) for c in checks.values()), "")
    if node:
        # A follower might still have a rule that was just deleted.
        query = {"node": node, "service-id": service}
        return _drains(known_rules(client, query, stale=False))
    note("Warning: Without agent:read, it is unknown whether these rules apply here.")
    note_rules(rules)
    return []


def _still_drained(rules: list[Record], service: str) -> str:
    """Name the remaining drains, and return a message if one prevents the resume."""
    note_rules(rules)
    for rule in rules:
        if service or not (rule["Service"] or rule["Tag"]):
            return (
                f"The {'instance' if service else 'node'} is still drained. To end "
                f"that, run 'pyconsul override delete {rule['Name']}'."
            )
    return ""


def _catalog_maintenance(client: AgentClient, node: str) -> list[Record]:
    response = client.get(f"/v1/health/node/{node}", failing="Error reading the node")
    checks = response.records()
    return [one for one in checks if str(one["CheckID"]).startswith((_NODE, _SERVICE))]


def _show_node(client: AgentClient, flags: Flags) -> int:
    node = str(_selectors(client, flags.text("node"), "")["Node"])
    checks = {str(one["CheckID"]): one for one in _catalog_maintenance(client, node)}
    return _print(flags, node, checks, _nodes_drains(client, node, ""))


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
    node = str(cast("Record", own.get("Config") or {}).get("NodeName", ""))
    rules = known_rules(client, {"node": node}, stale=True)
    return _print(flags, node, checks, _drains(rules))


def _print(
    flags: Flags, node: str, checks: dict[str, Record], rules: list[Record]
) -> int:
    note_rules(rules)
    if wants_json(flags):
        return print_json(list(checks.values()))
    if not (checks or rules):
        hint("Neither the node nor any of its services is in maintenance mode.")
    for identity, check in checks.items():
        if identity == _NODE:
            _block("Node", "Name", node, check)
        else:
            _block("Service", "ID", str(check.get("ServiceID", "")), check)
    return 0


def _block(kind: str, label: str, name: str, check: Record) -> None:
    line(f"{kind}:")
    line(f"  {label + ':':<8}{name}")
    line(f"  Reason: {check.get('Notes', '')}")
    line("")
