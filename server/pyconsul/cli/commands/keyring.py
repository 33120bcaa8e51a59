"""``pyconsul keyring``: manage the gossip encryption keys."""

from __future__ import annotations

import json
import sys
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, wants_json
from pyconsul.cli.errors import CommandError, WrongUsageError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import BOOL, INT, Flag, Flags
from pyconsul_support.system.terminal import printable

_PATH = "/v1/operator/keyring"
_RELAYS_MAX = 5
_FAILED = 4
"""The status of a failed member."""
_NAMES_SHOWN = 20
_MISSED = (
    "Warning: these failed members have missed the change: {}. A member that lacks "
    "the primary key cannot rejoin until you give it that key."
)
_LISTS = {
    "list": ("Gathering installed encryption keys...", "Keys"),
    "list-primary": ("Gathering installed primary encryption keys...", "PrimaryKeys"),
}
_CHANGES = {
    "install": ("Installing new gossip encryption key...", "POST"),
    "use": ("Changing primary gossip encryption key...", "PUT"),
    "remove": ("Removing gossip encryption key...", "DELETE"),
}


@command(
    "Usage: pyconsul keyring [options]\n\n"
    "  Lists the gossip encryption keys, or installs, activates or removes a key on\n"
    "  every member. Specify exactly one action.\n\n"
    "  A failed member misses a change. The command warns about the failed members\n"
    "  that the agent knows and on which the token has node:read.",
    Flag("install", "Install this key on every member."),
    Flag("list", "List the keys and the number of members that have each key.", BOOL),
    Flag("list-primary", "List the primary keys, which members use to encrypt.", BOOL),
    Flag("local-only", "List only the keys in the local datacenter.", BOOL),
    Flag(
        "relay-factor",
        "Number of additional members that relay each response, from 0 to 5.",
        INT,
    ),
    Flag(
        "remove",
        "Remove this key from every member. The primary key cannot be removed.",
    ),
    Flag("use", "Make this installed key the primary key on every member."),
    Flag(
        "without",
        "Leave these datacenters behind network areas out of a change if they are "
        "unreachable. Separate the names with commas.",
    ),
    listing=True,
)
def _keyring(flags: Flags) -> int:
    actions = [name for name in _LISTS if flags.switch(name)]
    actions += [name for name in _CHANGES if flags.text(name)]
    if not actions:
        raise WrongUsageError("")
    if len(actions) > 1:
        raise CommandError("Only a single action is allowed")
    action = actions[0]
    relays = flags.number("relay-factor")
    if not 0 <= relays <= _RELAYS_MAX:
        raise CommandError(
            "Error parsing relay factor: Relay factor must be in range: "
            f"[0, {_RELAYS_MAX}]"
        )
    local_only = flags.switch("local-only")
    if local_only and action not in _LISTS:
        raise CommandError(
            "Error validating local-only: local-only can only be set for list requests"
        )
    query = {"relay-factor": str(relays)} if relays else {}
    if local_only:
        query["local-only"] = "true"
    if without := flags.text("without"):
        query["without"] = without
    client = AgentClient(flags)
    if action in _LISTS:
        text, field = _LISTS[action]
        if wants_json(flags):
            return print_json(client.get(_PATH, query, failing="error").records())
        line(f"==> {text}")
        pools = client.get(_PATH, query, failing="error").records()
        for pool in pools:
            _show(pool, field, own=pools[0].get("Datacenter"))
        return 0
    text, method = _CHANGES[action]
    line(f"==> {text}")
    body = json.dumps({"Key": flags.text(action)}).encode()
    response = client.send(method, _PATH, query, body, failing="error")
    for pool in response.records() if response.body else ():
        name, reason = pool.get("Datacenter"), pool.get("Skipped")
        print(f"Warning: {name} was left out: {reason}", file=sys.stderr)
    if failed := _failed_members(client):
        print(printable(_MISSED.format(_some(failed))), file=sys.stderr)
    return 0


def _failed_members(client: AgentClient) -> list[str]:
    """Return the failed members of the agent's pools that the token can see."""
    names: set[str] = set()
    for query in ({"segment": "_all"}, {"wan": "1"}):
        members = client.optional_records("/v1/agent/members", query)
        names.update(str(m.get("Name")) for m in members if m.get("Status") == _FAILED)
    return sorted(names)


def _some(names: list[str]) -> str:
    more = f" and {len(names) - _NAMES_SHOWN} more" if names[_NAMES_SHOWN:] else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _show(pool: Record, field: str, own: object) -> None:
    name = f"{pool.get('Datacenter')} ({'WAN' if pool.get('WAN') else 'LAN'})"
    if pool.get("WAN") and pool.get("Datacenter") == own:
        name = "WAN"
    if pool.get("Segment"):
        name += f" [{pool['Segment']}]"
    line("")
    line(f"{name}:")
    messages = cast("dict[str, str] | None", pool.get("Messages")) or {}
    for node, text in sorted(messages.items()):
        line(f"  ===> {node}: {text}")
    if problem := pool.get("Error") or pool.get("Skipped"):
        line(f"  ===> {problem}")
    keys = cast("dict[str, int] | None", pool.get(field)) or {}
    for key, holders in sorted(keys.items()):
        line(f"  {key} [{holders}/{pool.get('NumNodes')}]")
