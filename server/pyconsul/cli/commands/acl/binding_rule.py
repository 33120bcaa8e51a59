"""``acl binding-rule``: what those may do who log in."""

from __future__ import annotations

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, wants_json
from pyconsul.cli.errors import BadFlagError, CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import BOOL, Flag, words

from .common import RULE, end_list, field, meta, show

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags

_WIDTH = 14
_META = Flag("meta", "Show indexes, too.", BOOL)
_ID = Flag("id", "ID of the rule, or how it begins.")
_FIELDS = {
    "description": "Description",
    "bind-type": "BindType",
    "bind-name": "BindName",
    "selector": "Selector",
}
_CONTENT = (
    Flag("description", "Whom the rule is for."),
    Flag("bind-type", "What they get.", words("service", "role", "node")),
    Flag("bind-name", "Its name, in which ${value.x} is what is known of them."),
    Flag("selector", "Whom it is for, as an expression; all if not given."),
    _META,
)


def _pretty(rule: Record, with_meta: bool) -> None:
    field("ID", rule.get("ID"), _WIDTH)
    _fields(rule, with_meta)
    line("")


def _fields(rule: Record, with_meta: bool, indent: str = "") -> None:
    for name in ("AuthMethod", *_FIELDS.values()):
        field(name, rule.get(name), _WIDTH, indent)
    if with_meta:
        meta(rule, _WIDTH, indent)


def _record(flags: Flags, held: Record) -> Record:
    rule = {
        name: flags.text(flag) or held.get(name, "") for flag, name in _FIELDS.items()
    }
    for flag in ("bind-name", "bind-type"):
        if not rule[_FIELDS[flag]]:
            raise BadFlagError(f"Missing required '-{flag}' flag", flags)
    return rule


def _create(flags: Flags) -> int:
    if not flags.text("method"):
        raise BadFlagError("Missing required '-method' flag", flags)
    # Without -bind-type it is a service, as in Consul.
    rule = _record(flags, {"BindType": "service"})
    rule["AuthMethod"] = flags.text("method")
    failing = "Failed to create new binding rule"
    return show(flags, RULE.write(AgentClient(flags), rule, failing), _pretty)


def _wanted(flags: Flags, missing: str = "Must specify the -id parameter") -> str:
    if not flags.text("id"):
        raise CommandError(missing)
    return RULE.find(AgentClient(flags), flags.text("id"))


def _update(flags: Flags) -> int:
    wanted = _wanted(
        flags, "Cannot update a binding rule without specifying the -id parameter"
    )
    client = AgentClient(flags)
    held = RULE.read(client, wanted)
    rule = _record(flags, {} if flags.switch("no-merge") else held)
    rule |= {"ID": wanted, "AuthMethod": held["AuthMethod"]}
    failing = f'Error updating binding rule "{wanted}"'
    return show(flags, RULE.write(client, rule, failing, wanted), _pretty)


def _read(flags: Flags) -> int:
    wanted = _wanted(flags)
    return show(flags, RULE.read(AgentClient(flags), wanted), _pretty)


def _list(flags: Flags) -> int:
    failing = "Failed to retrieve the binding rule list"
    method = flags.text("method")
    query = {"authmethod": method} if method else {}
    found = AgentClient(flags).get(RULE.listing, query, failing=failing).records()
    if wants_json(flags):
        return print_json(found)
    for rule in found:
        line(f"{rule.get('ID')}:")
        _fields(rule, flags.switch("meta"), "   ")
    end_list(found)
    return 0


def _delete(flags: Flags) -> int:
    wanted = _wanted(flags)
    return RULE.delete(AgentClient(flags), wanted)


CREATE = Command(
    "Usage: pyconsul acl binding-rule create [options] -method NAME\n\n"
    "  Says what those may do who log in by an auth method.\n\n"
    "      $ pyconsul acl binding-rule create -method=ci \\\n"
    "          -bind-type=role -bind-name=deploy",
    _create,
    (Flag("method", "Name of the auth method."), *_CONTENT),
    server=True,
    namespaced=True,
    listing=True,
)
UPDATE = Command(
    "Usage: pyconsul acl binding-rule update [options] -id ID\n\n"
    "  Changes what is given of a binding rule, for later logins.",
    _update,
    (_ID, *_CONTENT, Flag("no-merge", "Empty what is not given.", BOOL)),
    server=True,
    namespaced=True,
    listing=True,
)
READ = Command(
    "Usage: pyconsul acl binding-rule read [options] -id ID\n\n"
    "  Prints a binding rule.",
    _read,
    (_ID, _META),
    server=True,
    namespaced=True,
    listing=True,
)
LIST = Command(
    "Usage: pyconsul acl binding-rule list [options]\n\n  Prints the binding rules.",
    _list,
    (Flag("method", "Print the rules of this auth method only."), _META),
    server=True,
    namespaced=True,
    listing=True,
)
DELETE = Command(
    "Usage: pyconsul acl binding-rule delete [options] -id ID\n\n"
    "  Deletes a binding rule; tokens that it gave something keep that.",
    _delete,
    (_ID,),
    server=True,
    namespaced=True,
)
