"""``acl``: the first token, tokens of the agent, why a right is missing, old rules."""

from __future__ import annotations

import json
from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import BOOL, Flag, words

from .common import META, argument, show
from .policy import old_rules, translated
from .token import pretty

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul_client.commandline import Flags

_TYPES = {
    "default": "default",
    "agent": "agent",
    "master": "agent_master",
    "recovery": "agent_master",
    "replication": "replication",
}


def _bootstrap(flags: Flags) -> int:
    failing = "Failed ACL bootstrapping"
    answer = AgentClient(flags).put("/v1/acl/bootstrap", {}, failing=failing)
    return show(flags, answer.record() or {}, pretty)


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


def _set_agent_token(flags: Flags) -> int:
    kind, token = _operands(flags, "TYPE", "TOKEN")
    if kind not in _TYPES:
        raise CommandError("Unknown token type", f"There are {', '.join(_TYPES)}.")
    failing = f'Failed to set ACL token "{kind}"'
    body = json.dumps({"Token": token}).encode()
    path = f"/v1/agent/token/{_TYPES[kind]}"
    AgentClient(flags).put(path, {}, body, failing=failing)
    line(f'ACL token "{kind}" set successfully')
    return 0


def _translate_rules(flags: Flags) -> int:
    (given,) = _operands(flags, "TRANSLATE")
    text = argument(given, "Error! ")
    by_secret = flags.switch("token-secret")
    if by_secret or flags.switch("token-accessor"):
        text = old_rules(AgentClient(flags), text.strip(), by_secret)
    for one in translated(text).split("\n"):
        line(one)
    return 0


def _explain(flags: Flags) -> int:
    (asked,) = _operands(flags, "RIGHT")
    resource, _, rest = asked.partition(":")
    access, _, name = rest.partition(":")
    if not access:
        raise CommandError(f'"{asked}" is no right: give RESOURCE:ACCESS:NAME')
    query = {"resource": resource, "access": access, "segment": name}
    failing = "Error explaining the right"
    client = AgentClient(flags)
    found = client.get("/v1/acl/explain", query, failing=failing).record() or {}
    if wants_json(flags):
        return print_json(found)
    line(f"{'Allowed' if found.get('Allow') else 'Refused'}: {asked}")
    parts = cast("list[str]", found.get("DecidedBy") or [])
    for part in parts:
        line(f"  by {part}")
    if found.get("Rule"):
        line(f"  which says {found['Rule']}")
    elif not parts:
        line("  by the default policy, as no rule of the token is about it")
    if found.get("Needs"):
        where = "replace that by" if found.get("Replaces") else "add to a policy"
        line(f"To allow it, {where}: {found['Needs']}")
    return 0


BOOTSTRAP = Command(
    "Usage: pyconsul acl bootstrap [options]\n\n"
    "  Makes the first token, which may do everything. It can be had once.",
    _bootstrap,
    (META,),
    server=True,
    listing=True,
)
EXPLAIN = Command(
    "Usage: pyconsul acl explain [options] RESOURCE:ACCESS:NAME\n\n"
    "  Tells whether the token of the request may do something, what decided that,\n"
    "  and which rule would change it.\n\n"
    "      $ pyconsul acl explain -token-file=shop.token key:write:shop/colour",
    _explain,
    server=True,
    listing=True,
)
SET_AGENT_TOKEN = Command(
    "Usage: pyconsul acl set-agent-token [options] TYPE TOKEN\n\n"
    "  Gives the agent a token to use: default for requests without one, agent\n"
    "  for its own, recovery (or master) to steer it while no server answers,\n"
    "  replication to copy from the primary datacenter.",
    _set_agent_token,
    operand=words(*_TYPES),
    server=True,
)
TRANSLATE_RULES = Command(
    "Usage: pyconsul acl translate-rules [options] TRANSLATE\n\n"
    "  Prints rules of before Consul 1.4 in today's form. TRANSLATE is the text,\n"
    "  @FILE, or - for standard input.",
    _translate_rules,
    (
        Flag("token-accessor", "TRANSLATE is the AccessorID of a token.", BOOL),
        Flag("token-secret", "TRANSLATE is the SecretID of a token.", BOOL),
    ),
    server=True,
)
