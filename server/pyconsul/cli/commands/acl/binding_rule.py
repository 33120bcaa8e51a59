"""``pyconsul acl binding-rule``: manage the rules that map logins to permissions."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.errors import BadFlagError, CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import PAIR, Flag, Flags, words

from .common import (
    INDEXES,
    NO_MERGE,
    RULE,
    acl_command,
    field,
    meta,
    reject_emptying,
    show,
)
from .templated import variables

_WIDTH = 14
_ID = Flag("id", "ID of the binding rule, or a unique prefix of the ID.")
_FIELDS = {
    "description": "Description",
    "bind-type": "BindType",
    "bind-name": "BindName",
    "selector": "Selector",
}
_CONTENT = (
    Flag("description", "Description of the binding rule."),
    Flag(
        "bind-type",
        "What to bind to the token: service, node, role, policy or templated-policy. "
        "New rules default to service.",
        words("service", "role", "node", "policy", "templated-policy"),
    ),
    Flag(
        "bind-name",
        "Name of the service, node, role, policy or template. ${value.x} inserts an "
        "identity attribute.",
    ),
    Flag(
        "bind-vars",
        "Variable of a templated policy, as name=VALUE. VALUE can contain ${value.x}.",
        PAIR,
        multiple=True,
    ),
    Flag(
        "selector",
        "Expression that a login's identity must match. By default, all logins match.",
    ),
    INDEXES,
)


def _pretty(rule: Record, with_meta: bool) -> None:
    field("ID", rule.get("ID"), _WIDTH)
    _fields(rule, with_meta)
    line("")


def _fields(rule: Record, with_meta: bool, indent: str = "") -> None:
    for name in ("AuthMethod", *_FIELDS.values()):
        field(name, rule.get(name), _WIDTH, indent)
        if name == "BindName" and rule.get("BindVars"):
            variable = cast("Record", rule["BindVars"]).get("name")
            field("BindVars", f"name={variable}", _WIDTH, indent)
    if with_meta:
        meta(rule, _WIDTH, indent)


def _record(flags: Flags, current: Record) -> Record:
    reject_emptying(flags, "selector", flags.text("selector"), current.get("Selector"))
    rule = {
        name: flags.text(flag) or current.get(name, "")
        for flag, name in _FIELDS.items()
    }
    for flag in ("bind-name", "bind-type"):
        if not rule[_FIELDS[flag]]:
            raise BadFlagError(f"Missing required '-{flag}' flag", flags)
    if given := variables(flags.mapping("bind-vars").items()):
        rule["BindVars"] = given
    elif rule["BindType"] == "templated-policy" and current.get("BindVars"):
        rule["BindVars"] = current["BindVars"]
    return rule


@acl_command(
    "Usage: pyconsul acl binding-rule create [options] -method NAME\n\n"
    "  Creates a binding rule, which grants permissions to matching logins.\n\n"
    "      $ pyconsul acl binding-rule create -method=ci \\\n"
    "          -bind-type=role -bind-name=deploy",
    Flag("method", "Name of the auth method."),
    *_CONTENT,
)
def _create(flags: Flags) -> int:
    if not flags.text("method"):
        raise BadFlagError("Missing required '-method' flag", flags)
    # -bind-type defaults to "service", as in Consul.
    rule = _record(flags, {"BindType": "service"})
    rule["AuthMethod"] = flags.text("method")
    return show(flags, RULE.write(AgentClient(flags), rule), _pretty)


@acl_command(
    "Usage: pyconsul acl binding-rule update [options] -id ID\n\n"
    "  Updates the specified fields of a binding rule. Only later logins are\n"
    "  affected.",
    _ID,
    *_CONTENT,
    NO_MERGE,
)
def _update(flags: Flags) -> int:
    if not flags.text("id"):
        raise CommandError(
            "Cannot update a binding rule without specifying the -id parameter"
        )
    client = AgentClient(flags)
    rule_id = RULE.selected_id(client, flags)
    current = RULE.read(client, rule_id)
    rule = _record(flags, {} if flags.switch("no-merge") else current)
    rule |= {"ID": rule_id, "AuthMethod": current["AuthMethod"]}
    return show(flags, RULE.write(client, rule, rule_id), _pretty)


def _pretty_listed(rule: Record, with_meta: bool) -> None:
    line(f"{rule.get('ID')}:")
    _fields(rule, with_meta, "   ")


READ = RULE.read_command("Prints a binding rule.", (_ID,), INDEXES, _pretty)
LIST = RULE.list_command(
    "Prints the binding rules.",
    (Flag("method", "Print only the rules of this auth method."), INDEXES),
    _pretty_listed,
    lambda flags: {"authmethod": flags.text("method")} if flags.text("method") else {},
)
DELETE = RULE.delete_command(
    "Deletes a binding rule. Existing tokens keep the permissions that it granted.",
    (_ID,),
)
