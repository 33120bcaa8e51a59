"""``acl token``: secrets, and what they allow."""

from __future__ import annotations

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import BOOL, DURATION, Flag

from .common import (
    IDENTITIES,
    META,
    POLICIES,
    POLICY,
    ROLE,
    TOKEN,
    field,
    links,
    merged,
    meta,
    nodes,
    references,
    rules,
    services,
    show,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags

_WIDTH = 18
_ANONYMOUS = "00000000-0000-0000-0000-000000000002"
_ID = Flag("id", "AccessorID of the token, or how it begins.")
_RIGHTS = (
    *POLICIES,
    Flag("role-id", "ID of a role to have, or how it begins.", multiple=True),
    Flag("role-name", "Name of a role to have.", multiple=True),
    *IDENTITIES,
)


def pretty(token: Record, with_meta: bool) -> None:
    """Print a token for people."""
    _fields(token, with_meta)
    if token.get("Rules"):
        rules(token["Rules"])
    else:
        line("")


def _fields(token: Record, with_meta: bool, *, listed: bool = False) -> None:
    field("AccessorID", token.get("AccessorID"), _WIDTH)
    field("SecretID", token.get("SecretID"), _WIDTH)
    field("Description", token.get("Description"), _WIDTH)
    field("Local", token.get("Local", False), _WIDTH)
    if token.get("AuthMethod"):
        field("Auth Method", token["AuthMethod"], _WIDTH)
    field("Create Time", _time(token.get("CreateTime")), _WIDTH)
    if token.get("ExpirationTime"):
        field("Expiration Time", _time(token["ExpirationTime"]), _WIDTH)
    if listed:
        field("Legacy", token.get("Legacy", False), _WIDTH)
    if with_meta:
        meta(token, _WIDTH)
    references(token)


def _time(value: object) -> str:
    """Return a time of the API as Go prints it, ``2026-01-02 03:04:05.6 +0000 UTC``."""
    text = str(value or "")
    if not text.endswith("Z"):
        return text
    return f"{text[:-1].replace('T', ' ')} +0000 UTC"


def _read_one(client: AgentClient, wanted: str, failing: str) -> Record:
    return client.get(f"{TOKEN.path}/{wanted}", failing=failing).record() or {}


def _create(flags: Flags) -> int:
    given = ("policy-name", "policy-id", "role-name", "role-id")
    if not any(
        flags.many(one) for one in (*given, "service-identity", "node-identity")
    ):
        raise CommandError(
            "Cannot create a token without specifying -policy-name, -policy-id, "
            "-role-name, -role-id, -service-identity, or -node-identity at least once"
        )
    client = AgentClient(flags)
    token: Record = {
        "Description": flags.text("description"),
        "Local": flags.switch("local"),
        "AccessorID": flags.text("accessor"),
        "SecretID": flags.text("secret"),
        "ServiceIdentities": services(flags),
        "NodeIdentities": nodes(flags),
        "Policies": links(client, flags, POLICY),
        "Roles": links(client, flags, ROLE),
    }
    if flags.seconds("expires-ttl"):
        token["ExpirationTTL"] = f"{flags.seconds('expires-ttl'):.9f}s"
    made = TOKEN.write(client, token, "Failed to create new token")
    return show(flags, made, pretty)


def _update(flags: Flags) -> int:
    if not flags.text("id"):
        raise CommandError("Cannot update a token without specifying the -id parameter")
    client = AgentClient(flags)
    wanted = _find(client, flags.text("id"))
    token = _read_one(client, wanted, "Error when retrieving current token")
    if flags.switch("upgrade-legacy"):
        if not token.get("Rules"):
            raise CommandError("Can't use -upgrade-legacy on a non-legacy token")
        token["Rules"] = ""
    if flags.text("description"):
        token["Description"] = flags.text("description")
    for switch, name, more in (
        ("merge-policies", "Policies", links(client, flags, POLICY)),
        ("merge-roles", "Roles", links(client, flags, ROLE)),
        ("merge-service-identities", "ServiceIdentities", services(flags)),
        ("merge-node-identities", "NodeIdentities", nodes(flags)),
    ):
        token[name] = merged(token.get(name), more) if flags.switch(switch) else more
    failing = f"Failed to update token {wanted}"
    return show(flags, TOKEN.write(client, token, failing, wanted), pretty)


def _find(client: AgentClient, given: str) -> str:
    """Return the whole ID of a token; ``anonymous`` is one for short."""
    return TOKEN.find(client, _ANONYMOUS if given == "anonymous" else given)


def _read(flags: Flags) -> int:
    client, given = AgentClient(flags), flags.text("id")
    if flags.switch("self"):
        wanted, failing = "self", "Error reading token"
    elif not given:
        raise CommandError("Must specify the -id parameter")
    else:
        wanted = _find(client, given)
        failing = f'Error reading token "{wanted}"'
    return show(flags, _read_one(client, wanted, failing), pretty)


def _clone(flags: Flags) -> int:
    if not flags.text("id"):
        raise CommandError("Cannot clone a token without specifying the -id parameter")
    client = AgentClient(flags)
    wanted = _find(client, flags.text("id"))
    said: Record = {"Description": flags.text("description")}
    made = TOKEN.write(client, said, "Error cloning token", f"{wanted}/clone")
    return show(flags, made, pretty)


def _list(flags: Flags) -> int:
    failing = "Failed to retrieve the token list"
    found = AgentClient(flags).get(TOKEN.listing, failing=failing).records()
    if wants_json(flags):
        return print_json(found)
    for token in found:
        _fields(token, flags.switch("meta"), listed=True)
        line("")
    return 0


def _delete(flags: Flags) -> int:
    if not flags.text("id"):
        raise CommandError("Must specify the -id parameter")
    client = AgentClient(flags)
    return TOKEN.delete(client, _find(client, flags.text("id")))


CREATE = Command(
    "Usage: pyconsul acl token create [options]\n\n"
    "  Makes a token and prints it. Its SecretID is what requests carry.\n\n"
    "      $ pyconsul acl token create -description=shop -policy-name=shop",
    _create,
    (
        Flag("accessor", "AccessorID of the token, a UUID; made if not given."),
        Flag("secret", "SecretID of the token, a UUID; made if not given."),
        Flag("description", "Who has the token."),
        Flag("expires-ttl", "How long it is valid, 1m to 24h.", DURATION),
        Flag("local", "Be valid in this datacenter only.", BOOL),
        *_RIGHTS,
        META,
    ),
    server=True,
    namespaced=True,
    listing=True,
)
UPDATE = Command(
    "Usage: pyconsul acl token update [options] -id ID\n\n"
    "  Replaces what a token may do; -merge-... adds to it instead.\n\n"
    "      $ pyconsul acl token update -id=abcd -merge-policies -policy-name=shop",
    _update,
    (
        _ID,
        Flag("description", "Who has the token."),
        *_RIGHTS,
        Flag("merge-policies", "Keep the policies it has.", BOOL),
        Flag("merge-roles", "Keep the roles it has.", BOOL),
        Flag("merge-service-identities", "Keep its service identities.", BOOL),
        Flag("merge-node-identities", "Keep its node identities.", BOOL),
        Flag(
            "upgrade-legacy",
            "Replace the rules of a token of before Consul 1.4 by policies.",
            BOOL,
        ),
        META,
    ),
    server=True,
    namespaced=True,
    listing=True,
)
READ = Command(
    "Usage: pyconsul acl token read [options] -id ID\n\n"
    "  Prints a token: that of the request with -self, anybody's with\n"
    "  -id=anonymous.",
    _read,
    (_ID, Flag("self", "The token that the request carries.", BOOL), META),
    server=True,
    namespaced=True,
    listing=True,
)
CLONE = Command(
    "Usage: pyconsul acl token clone [options] -id ID\n\n"
    "  Makes another token that may do the same.",
    _clone,
    (_ID, Flag("description", "Who has the new token."), META),
    server=True,
    namespaced=True,
    listing=True,
)
LIST = Command(
    "Usage: pyconsul acl token list [options]\n\n  Prints the tokens.",
    _list,
    (META,),
    server=True,
    namespaced=True,
    listing=True,
)
DELETE = Command(
    "Usage: pyconsul acl token delete [options] -id ID\n\n"
    "  Deletes a token; requests with it are refused from then on.",
    _delete,
    (_ID,),
    server=True,
    namespaced=True,
)
