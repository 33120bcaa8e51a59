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
    "  If a datacenter is unreachable or left out, the command handles the others\n"
    "  and exits with status 1, unless -without names that datacenter.\n\n"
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
        "Succeed even if these datacenters are unreachable or left out. A change can "
        "leave out only those behind network areas. Separate the names with commas.",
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
    client = AgentClient(flags)
    run = _list if action in _LISTS else _change
    accepted = flags.text("without").split(",")
    incomplete = {
        str(pool.get("Datacenter"))
        for pool in run(client, flags, action, query)
        if pool.get("Error") or pool.get("Skipped")
    }
    if names := sorted(incomplete.difference(accepted)):
        sys.stdout.flush()
        what = "The list lacks keys of" if action in _LISTS else "The change left out"
        text = f"{what} {_some(names)}. To accept that, name them in -without."
        raise CommandError(printable(text))
    return 0


def _list(
    client: AgentClient, flags: Flags, action: str, query: dict[str, str]
) -> list[Record]:
    """Print the keys of the pools that respond, and return all pools."""
    text, field = _LISTS[action]
    if not flags.switch("local-only"):
        query = query | {"without": "*"}
    if not (as_json := wants_json(flags)):
        line(f"==> {text}")
    pools = client.get(_PATH, query, failing="error").records()
    if as_json:
        print_json(pools)
    else:
        for pool in pools:
            _show(pool, field, own=pools[0].get("Datacenter"))
    return pools


def _change(
    client: AgentClient, flags: Flags, action: str, query: dict[str, str]
) -> list[Record]:
    """Make a change, and return the datacenters that it has left out."""
    text, method = _CHANGES[action]
    if without := flags.text("without"):
        query = query | {"without": without}
    line(f"==> {text}")
    body = json.dumps({"Key": flags.text(action)}).encode()
    response = client.send(method, _PATH, query, body, failing="error")
    skipped = response.records() if response.body else []
    for pool in skipped:
        name, reason = pool.get("Datacenter"), pool.get("Skipped")
        print(f"Warning: {name} was left out: {reason}", file=sys.stderr)
    if failed := _failed_members(client):
        print(printable(_MISSED.format(_some(failed))), file=sys.stderr)
    return skipped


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
