"""``pyconsul acl policy``: create, read, update and delete ACL policies."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.errors import BadFlagError, CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, Flag, Flags

from .common import (
    META,
    NO_MERGE,
    POLICY,
    TOKEN,
    acl_command,
    argument,
    field,
    meta,
    reject_emptying,
    require_selector,
    rules,
    show,
)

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
        return argument(text, failing) if text else ""
    if text:
        raise CommandError(f"{failing}Cannot specify both -rules and -from-token")
    secret = flags.switch("token-secret")
    return translate_legacy_rules(
        legacy_token_rules(client, argument(source, failing).strip(), secret)
    )


def legacy_token_rules(client: AgentClient, token: str, by_secret: bool) -> str:
    """Return the ACL rules embedded in a legacy token (before Consul 1.4).

    ``token`` is the token's secret ID if ``by_secret`` is true, and otherwise its
    accessor ID or a prefix of that ID.
    """
    failing = "Error reading token"
    if by_secret:
        listed = client.get(TOKEN.list_path, failing=failing).records()
        ids = [
            str(stub["AccessorID"]) for stub in listed if stub.get("SecretID") == token
        ]
        if not ids:
            raise CommandError(f"{failing}: no token has this SecretID")
        token = ids[0]
    token = TOKEN.find(client, token)
    record = TOKEN.fetch(client, token, failing)
    if not record.get("Rules"):
        raise CommandError(
            f'{failing}: "{token}" is not a legacy token: it has no embedded rules'
        )
    return str(record["Rules"])


def translate_legacy_rules(text: str) -> str:
    """Translate legacy ACL rules (before Consul 1.4) to the current syntax."""
    from pyconsul.acl.legacy_rules import translate
    from pyconsul.types.errors import ConsulError

    try:
        return translate(text)
    except ConsulError as error:
        raise CommandError(f"Error translating rules: {error}") from None


@acl_command(
    "Usage: pyconsul acl policy create [options] -name NAME\n\n"
    "  Creates an ACL policy, which can be attached to tokens and roles.\n\n"
    "      $ pyconsul acl policy create -name=shop -rules=@shop.hcl",
    _NAME,
    *_CONTENT,
)
def _create(flags: Flags) -> int:
    if not flags.text("name"):
        raise BadFlagError("Missing required '-name' flag", flags)
    client = AgentClient(flags)
    policy: Record = {
        "Name": flags.text("name"),
        "Description": flags.text("description"),
        "Datacenters": flags.many("valid-datacenter"),
        "Rules": _rules(client, flags),
    }
    return show(flags, POLICY.write(client, policy), pretty)


@acl_command(
    "Usage: pyconsul acl policy update [options] -id ID\n\n"
    "  Updates the specified fields of a policy. The change applies immediately to\n"
    "  all tokens that use the policy.\n\n"
    "      $ pyconsul acl policy update -name=shop -rules=@shop.hcl",
    _ID,
    Flag("name", "Name of the policy, or its new name if -id is given."),
    *_CONTENT,
    NO_MERGE,
)
def _update(flags: Flags) -> int:
    require_selector(flags, (_ID, _NAME))
    client = AgentClient(flags)
    policy_id = POLICY.selected_id(client, flags)
    current = {} if flags.switch("no-merge") else POLICY.fetch(client, policy_id)
    given = _rules(client, flags)
    reject_emptying(flags, "rules", given, current.get("Rules"))
    policy: Record = {
        "ID": policy_id,
        "Name": flags.text("name") or current.get("Name", ""),
        "Description": flags.text("description")
        if "description" in flags.given
        else current.get("Description", ""),
        "Datacenters": flags.many("valid-datacenter") or current.get("Datacenters"),
        "Rules": given or current.get("Rules", ""),
    }
    return show(flags, POLICY.write(client, policy, policy_id), pretty)


def _selected_policy(client: AgentClient, flags: Flags) -> Record:
    missing = f"Error policy not found: {flags.text('name')}"
    return POLICY.fetch(client, POLICY.selected_id(client, flags, missing))


def _pretty_listed(policy: Record, with_meta: bool) -> None:
    line(f"{policy.get('Name')}:")
    field("ID", policy.get("ID"), _WIDTH, "   ")
    _fields(policy, with_meta, "   ")


READ = POLICY.read_command(
    "Prints a policy with its rules.", (_ID, _NAME), META, pretty, _selected_policy
)
LIST = POLICY.list_command(
    "Prints the policies without their rules.", (META,), _pretty_listed
)
DELETE = POLICY.delete_command(
    "Deletes a policy and detaches it from all tokens and roles.", (_ID, _NAME)
)
