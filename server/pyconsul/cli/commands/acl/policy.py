"""``acl policy``: rules that tokens and roles have in common."""

from __future__ import annotations

import sys
from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, wants_json
from pyconsul.cli.errors import BadFlagError, CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import BOOL, Flag

from .common import META, POLICY, TOKEN, argument, end_list, field, meta, rules, show

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags

_WIDTH = 14
_ID = Flag("id", "ID of the policy, or how it begins.")
_NAME = Flag("name", "Name of the policy.")
_CONTENT = (
    Flag("description", "What the policy is for."),
    Flag("rules", "The rules: text, @FILE, or - for standard input."),
    Flag("valid-datacenter", "Count in this datacenter only.", multiple=True),
    Flag("from-token", "Take the rules of this token of before Consul 1.4."),
    Flag("token-secret", "-from-token is a SecretID, not an AccessorID.", BOOL),
    META,
)


def _pretty(policy: Record, with_meta: bool) -> None:
    field("ID", policy.get("ID"), _WIDTH)
    field("Name", policy.get("Name"), _WIDTH)
    _fields(policy, with_meta)
    rules(policy.get("Rules"))


def _fields(policy: Record, with_meta: bool, indent: str = "") -> None:
    datacenters = cast("list[str] | None", policy.get("Datacenters")) or []
    field("Description", policy.get("Description"), _WIDTH, indent)
    field("Datacenters", ", ".join(datacenters), _WIDTH, indent)
    if with_meta:
        meta(policy, _WIDTH, indent)


def _rules(client: AgentClient, flags: Flags) -> str:
    text, source = flags.text("rules"), flags.text("from-token")
    failing = "Error loading rules: "
    if not source:
        given = argument(text, failing) if text else ""
        _warn_of_unknown(given)
        return given
    if text:
        raise CommandError(f"{failing}Cannot specify both -rules and -from-token")
    secret = flags.switch("token-secret")
    return translated(old_rules(client, argument(source, failing).strip(), secret))


def _warn_of_unknown(text: str) -> None:
    """Say what agents will ignore, as a rule misspelt would only be missed later."""
    from pyconsul.acl.rules import unknown
    from pyconsul_client.formats.hcl import HclError

    try:
        names = unknown(text)
    except HclError:  # the agent says what is wrong
        return
    for name in names:
        sys.stderr.write(f'Warning: "{name}" is no rule that is known, and ignored\n')


def old_rules(client: AgentClient, token: str, by_secret: bool) -> str:
    """Return the rules that a token of before Consul 1.4 has itself."""
    failing = "Error reading token"
    if by_secret:
        listed = client.get(TOKEN.listing, failing=failing).records()
        ids = [str(one["AccessorID"]) for one in listed if one.get("SecretID") == token]
        if not ids:
            raise CommandError(f"{failing}: there is none with this SecretID")
        token = ids[0]
    token = TOKEN.find(client, token)
    found = client.get(f"{TOKEN.path}/{token}", failing=failing).record() or {}
    if not found.get("Rules"):
        raise CommandError(
            f'{failing}: "{token}" has no rules of its own, but policies'
        )
    return str(found["Rules"])


def translated(text: str) -> str:
    """Return rules of before Consul 1.4 in today's form."""
    from pyconsul.acl.legacy_rules import translate
    from pyconsul.types.errors import ConsulError

    try:
        return translate(text)
    except ConsulError as error:
        raise CommandError(f"Error translating rules: {error}") from None


def _create(flags: Flags) -> int:
    if not flags.text("name"):
        raise BadFlagError("Missing require '-name' flag", flags)
    client = AgentClient(flags)
    policy: Record = {
        "Name": flags.text("name"),
        "Description": flags.text("description"),
        "Datacenters": flags.many("valid-datacenter"),
        "Rules": _rules(client, flags),
    }
    made = POLICY.write(client, policy, "Failed to create new policy")
    return show(flags, made, _pretty)


def _check_chosen(flags: Flags) -> None:
    if not flags.text("id") and not flags.text("name"):
        raise CommandError("Must specify either the -id or -name parameters")


def _update(flags: Flags) -> int:
    _check_chosen(flags)
    client = AgentClient(flags)
    wanted = POLICY.chosen(client, flags)
    held: Record = {}
    if not flags.switch("no-merge"):
        failing = f'Error reading policy "{wanted}"'
        held = client.get(f"{POLICY.path}/{wanted}", failing=failing).record() or {}
    policy: Record = {
        "ID": wanted,
        "Name": flags.text("name") or held.get("Name", ""),
        "Description": flags.text("description") or held.get("Description", ""),
        "Datacenters": flags.many("valid-datacenter") or held.get("Datacenters"),
        "Rules": _rules(client, flags) or held.get("Rules", ""),
    }
    changed = POLICY.write(client, policy, f'Error updating policy "{wanted}"', wanted)
    return show(flags, changed, _pretty)


def _read(flags: Flags) -> int:
    _check_chosen(flags)
    client = AgentClient(flags)
    wanted = POLICY.chosen(client, flags)
    failing = f'Error reading policy "{wanted}"'
    found = client.get(f"{POLICY.path}/{wanted}", failing=failing).record() or {}
    return show(flags, found, _pretty)


def _list(flags: Flags) -> int:
    failing = "Failed to retrieve the policy list"
    found = AgentClient(flags).get(POLICY.listing, failing=failing).records()
    if wants_json(flags):
        return print_json(found)
    for policy in found:
        line(f"{policy.get('Name')}:")
        field("ID", policy.get("ID"), _WIDTH, "   ")
        _fields(policy, flags.switch("meta"), "   ")
    end_list(found)
    return 0


def _delete(flags: Flags) -> int:
    _check_chosen(flags)
    client = AgentClient(flags)
    return POLICY.delete(client, POLICY.chosen(client, flags))


CREATE = Command(
    "Usage: pyconsul acl policy create [options] -name NAME\n\n"
    "  Makes a policy, which tokens and roles can have.\n\n"
    "      $ pyconsul acl policy create -name=shop -rules=@shop.hcl",
    _create,
    (_NAME, *_CONTENT),
    server=True,
    namespaced=True,
    listing=True,
)
UPDATE = Command(
    "Usage: pyconsul acl policy update [options] -id ID\n\n"
    "  Changes what is given of a policy, at once for all tokens that have it.\n\n"
    "      $ pyconsul acl policy update -name=shop -rules=@shop.hcl",
    _update,
    (
        _ID,
        Flag("name", "Name of the policy; with -id its new one."),
        *_CONTENT,
        Flag("no-merge", "Empty what is not given.", BOOL),
    ),
    server=True,
    namespaced=True,
    listing=True,
)
READ = Command(
    "Usage: pyconsul acl policy read [options] -name NAME\n\n"
    "  Prints a policy with its rules.",
    _read,
    (_ID, _NAME, META),
    server=True,
    namespaced=True,
    listing=True,
)
LIST = Command(
    "Usage: pyconsul acl policy list [options]\n\n"
    "  Prints the policies without their rules.",
    _list,
    (META,),
    server=True,
    namespaced=True,
    listing=True,
)
DELETE = Command(
    "Usage: pyconsul acl policy delete [options] -name NAME\n\n"
    "  Deletes a policy; tokens and roles that have it lose it.",
    _delete,
    (_ID, _NAME),
    server=True,
    namespaced=True,
)
