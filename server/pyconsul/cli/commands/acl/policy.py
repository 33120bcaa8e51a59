"""``pyconsul acl policy``: create, read, update and delete ACL policies."""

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
_ID = Flag("id", "ID of the policy, or a unique prefix of the ID.")
_NAME = Flag("name", "Name of the policy.")
_CONTENT = (
    Flag("description", "Description of the policy."),
    Flag("rules", "ACL rules: a string, @FILE, or - for standard input."),
    Flag(
        "valid-datacenter",
        "Datacenter in which the policy is valid. By default, it is valid in all.",
        multiple=True,
    ),
    Flag(
        "from-token",
        "AccessorID of a legacy token (before Consul 1.4) whose rules to "
        "translate and use.",
    ),
    Flag(
        "token-secret",
        "Treat -from-token as a SecretID instead of an AccessorID.",
        BOOL,
    ),
    META,
)


def pretty(policy: Record, with_meta: bool) -> None:
    """Print a policy in the human-readable format."""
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
    return translate_legacy_rules(
        legacy_token_rules(client, argument(source, failing).strip(), secret)
    )


def _warn_of_unknown(text: str) -> None:
    """Print a warning for each unknown rule name in the ACL rules ``text``.

    Agents would silently ignore such rules.
    """
    from pyconsul.acl.rules import unknown_keys
    from pyconsul_client.formats.hcl import HclError

    try:
        names = unknown_keys(text)
    except HclError:  # The agent reports syntax errors.
        return
    for name in names:
        sys.stderr.write(f'Warning: unknown rule "{name}" is ignored\n')


def legacy_token_rules(client: AgentClient, token: str, by_secret: bool) -> str:
    """Return the ACL rules embedded in a legacy token (before Consul 1.4).

    ``token`` is the token's secret ID if ``by_secret`` is true, and otherwise its
    accessor ID or a prefix of that ID.
    """
    failing = "Error reading token"
    if by_secret:
        listed = client.get(TOKEN.list_path, failing=failing).records()
        ids = [str(one["AccessorID"]) for one in listed if one.get("SecretID") == token]
        if not ids:
            raise CommandError(f"{failing}: no token has this SecretID")
        token = ids[0]
    token = TOKEN.find(client, token)
    found = client.get(f"{TOKEN.path}/{token}", failing=failing).record() or {}
    if not found.get("Rules"):
        raise CommandError(
            f'{failing}: "{token}" is not a legacy token: it has no embedded rules'
        )
    return str(found["Rules"])


def translate_legacy_rules(text: str) -> str:
    """Translate legacy ACL rules (before Consul 1.4) to the current syntax."""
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
    created = POLICY.write(client, policy, "Failed to create new policy")
    return show(flags, created, pretty)


def _require_id_or_name(flags: Flags) -> None:
    if not flags.text("id") and not flags.text("name"):
        raise CommandError("Must specify either the -id or -name parameters")


def _update(flags: Flags) -> int:
    _require_id_or_name(flags)
    client = AgentClient(flags)
    policy_id = POLICY.selected_id(client, flags)
    current: Record = {}
    if not flags.switch("no-merge"):
        failing = f'Error reading policy "{policy_id}"'
        current = (
            client.get(f"{POLICY.path}/{policy_id}", failing=failing).record() or {}
        )
    policy: Record = {
        "ID": policy_id,
        "Name": flags.text("name") or current.get("Name", ""),
        "Description": flags.text("description") or current.get("Description", ""),
        "Datacenters": flags.many("valid-datacenter") or current.get("Datacenters"),
        "Rules": _rules(client, flags) or current.get("Rules", ""),
    }
    changed = POLICY.write(
        client, policy, f'Error updating policy "{policy_id}"', policy_id
    )
    return show(flags, changed, pretty)


def _read(flags: Flags) -> int:
    _require_id_or_name(flags)
    client = AgentClient(flags)
    policy_id = POLICY.selected_id(client, flags)
    failing = f'Error reading policy "{policy_id}"'
    found = client.get(f"{POLICY.path}/{policy_id}", failing=failing).record() or {}
    return show(flags, found, pretty)


def _list(flags: Flags) -> int:
    failing = "Failed to retrieve the policy list"
    found = AgentClient(flags).get(POLICY.list_path, failing=failing).records()
    if wants_json(flags):
        return print_json(found)
    for policy in found:
        line(f"{policy.get('Name')}:")
        field("ID", policy.get("ID"), _WIDTH, "   ")
        _fields(policy, flags.switch("meta"), "   ")
    end_list(found)
    return 0


def _delete(flags: Flags) -> int:
    _require_id_or_name(flags)
    client = AgentClient(flags)
    return POLICY.delete(client, POLICY.selected_id(client, flags))


CREATE = Command(
    "Usage: pyconsul acl policy create [options] -name NAME\n\n"
    "  Creates an ACL policy, which can be attached to tokens and roles.\n\n"
    "      $ pyconsul acl policy create -name=shop -rules=@shop.hcl",
    _create,
    (_NAME, *_CONTENT),
    server=True,
    namespaced=True,
    listing=True,
)
UPDATE = Command(
    "Usage: pyconsul acl policy update [options] -id ID\n\n"
    "  Updates the specified fields of a policy. The change applies immediately to\n"
    "  all tokens that use the policy.\n\n"
    "      $ pyconsul acl policy update -name=shop -rules=@shop.hcl",
    _update,
    (
        _ID,
        Flag("name", "Name of the policy, or its new name if -id is given."),
        *_CONTENT,
        Flag("no-merge", "Clear the fields that are not specified.", BOOL),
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
    "  Deletes a policy and detaches it from all tokens and roles.",
    _delete,
    (_ID, _NAME),
    server=True,
    namespaced=True,
)
