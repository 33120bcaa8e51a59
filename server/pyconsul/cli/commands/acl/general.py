"""``pyconsul acl``: bootstrap, set-agent-token and explain."""

from __future__ import annotations

import json
from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import Flags, words

from .common import META, argument, show
from .token import pretty

_TYPES = {
    "default": "default",
    "agent": "agent",
    "master": "agent_master",
    "recovery": "agent_master",
    "replication": "replication",
    "dns": "dns",
    "config_file_service_registration": "config_file_service_registration",
}


@command(
    "Usage: pyconsul acl bootstrap [options] [FILE]\n\n"
    "  Creates the bootstrap token, a management token with all permissions. A\n"
    "  cluster can be bootstrapped only once. FILE, or - for standard input, holds\n"
    "  the UUID to use as the token's secret. By default, the secret is random.",
    META,
    server=True,
    listing=True,
)
def _bootstrap(flags: Flags) -> int:
    failing = "Failed ACL bootstrapping"
    body = b""
    if flags.operands:
        [file] = _operands(flags, "FILE")
        secret = argument(file if file == "-" else f"@{file}", f"{failing}: ").strip()
        if not secret:
            raise CommandError(f"{failing}: {file} is empty; it must contain a UUID")
        body = json.dumps({"BootstrapSecret": secret}).encode()
    response = AgentClient(flags).put("/v1/acl/bootstrap", {}, body, failing=failing)
    return show(flags, response.record() or {}, pretty)


def _operands(flags: Flags, *names: str) -> list[str]:
    given = flags.operands
    if len(given) > len(names):
        raise CommandError(
            f"Error! Too many arguments: expected {len(names)} got {len(given)}"
        )
    missing = names[len(given) :]
    if missing:
        plural = "s" * (len(missing) > 1)
        raise CommandError(f"Error! Missing {' and '.join(missing)} argument{plural}")
    return given


@command(
    "Usage: pyconsul acl set-agent-token [options] TYPE TOKEN\n\n"
    "  Sets one of the agent's ACL tokens. TYPE is one of:\n\n"
    "    default      used for requests that carry no token\n"
    "    agent        used for the agent's own requests\n"
    "    recovery     manages the agent while no server is reachable (also: master)\n"
    "    replication  used to replicate from the primary datacenter\n"
    "    dns          used for DNS queries\n"
    "    config_file_service_registration\n"
    "                 registers the services and checks of configuration files",
    operand=words(*_TYPES),
    server=True,
)
def _set_agent_token(flags: Flags) -> int:
    kind, token = _operands(flags, "TYPE", "TOKEN")
    if kind not in _TYPES:
        raise CommandError("Unknown token type", f"Valid types: {', '.join(_TYPES)}.")
    failing = f'Failed to set ACL token "{kind}"'
    body = json.dumps({"Token": token}).encode()
    path = f"/v1/agent/token/{_TYPES[kind]}"
    AgentClient(flags).put(path, {}, body, failing=failing)
    line(f'ACL token "{kind}" set successfully')
    return 0


@command(
    "Usage: pyconsul acl explain [options] RESOURCE:ACCESS:NAME\n\n"
    "  Shows whether the request's token has a permission, which rule decided\n"
    "  that, and which rule would grant the permission.\n\n"
    "      $ pyconsul acl explain -token-file=shop.token key:write:shop/colour",
    server=True,
    listing=True,
)
def _explain(flags: Flags) -> int:
    (permission,) = _operands(flags, "PERMISSION")
    resource, _, rest = permission.partition(":")
    access, _, name = rest.partition(":")
    if not access:
        raise CommandError(
            f'"{permission}" is not a permission: use RESOURCE:ACCESS:NAME'
        )
    query = {"resource": resource, "access": access, "segment": name}
    failing = "Error explaining the permission"
    client = AgentClient(flags)
    decision = client.get("/v1/acl/explain", query, failing=failing).record() or {}
    if wants_json(flags):
        return print_json(decision)
    line(f"{'Allowed' if decision.get('Allow') else 'Refused'}: {permission}")
    parts = cast("list[str]", decision.get("DecidedBy") or [])
    for part in parts:
        line(f"  by {part}")
    if decision.get("Rule"):
        line(f"  which says {decision['Rule']}")
    elif not parts:
        line("  by the default policy, because no rule of the token matches")
    if decision.get("Needs"):
        where = (
            "replace that rule with" if decision.get("Replaces") else "add to a policy"
        )
        line(f"To allow it, {where}: {decision['Needs']}")
    return 0
