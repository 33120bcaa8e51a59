"""``pyconsul acl token``: create, clone, read, update and delete ACL tokens."""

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
    merge_links,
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
_ID = Flag("id", "AccessorID of the token, or a unique prefix of it.")
_PERMISSION_FLAGS = (
    *POLICIES,
    Flag("role-id", "ID or unique ID prefix of a role to attach.", multiple=True),
    Flag("role-name", "Name of a role to attach.", multiple=True),
    *IDENTITIES,
)


def pretty(token: Record, with_meta: bool) -> None:
    """Print a token in the human-readable format."""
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
    """Format an API timestamp as Go does: ``2026-01-02 03:04:05.6 +0000 UTC``."""
    text = str(value or "")
    if not text.endswith("Z"):
        return text
    return f"{text[:-1].replace('T', ' ')} +0000 UTC"


def _read_one(client: AgentClient, accessor_id: str, failing: str) -> Record:
    return client.get(f"{TOKEN.path}/{accessor_id}", failing=failing).record() or {}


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
    created = TOKEN.write(client, token, "Failed to create new token")
    return show(flags, created, pretty)


def _update(flags: Flags) -> int:
    if not flags.text("id"):
        raise CommandError("Cannot update a token without specifying the -id parameter")
    client = AgentClient(flags)
    accessor_id = _find(client, flags.text("id"))
    token = _read_one(client, accessor_id, "Error when retrieving current token")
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
        token[name] = (
            merge_links(token.get(name), more) if flags.switch(switch) else more
        )
    failing = f"Failed to update token {accessor_id}"
    return show(flags, TOKEN.write(client, token, failing, accessor_id), pretty)


def _find(client: AgentClient, given: str) -> str:
    """Expand an ID prefix, or the alias ``anonymous``, to a full accessor ID."""
    return TOKEN.find(client, _ANONYMOUS if given == "anonymous" else given)


def _read(flags: Flags) -> int:
    client, given = AgentClient(flags), flags.text("id")
    if flags.switch("self"):
        accessor_id, failing = "self", "Error reading token"
    elif not given:
        raise CommandError("Must specify the -id parameter")
    else:
        accessor_id = _find(client, given)
        failing = f'Error reading token "{accessor_id}"'
    return show(flags, _read_one(client, accessor_id, failing), pretty)


def _clone(flags: Flags) -> int:
    if not flags.text("id"):
        raise CommandError("Cannot clone a token without specifying the -id parameter")
    client = AgentClient(flags)
    accessor_id = _find(client, flags.text("id"))
    body: Record = {"Description": flags.text("description")}
    created = TOKEN.write(client, body, "Error cloning token", f"{accessor_id}/clone")
    return show(flags, created, pretty)


def _list(flags: Flags) -> int:
    failing = "Failed to retrieve the token list"
    found = AgentClient(flags).get(TOKEN.list_path, failing=failing).records()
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
    "  Creates an ACL token and prints it. Requests authenticate with its SecretID.\n\n"
    "      $ pyconsul acl token create -description=shop -policy-name=shop",
    _create,
    (
        Flag(
            "accessor", "AccessorID of the token, a UUID. By default, one is generated."
        ),
        Flag("secret", "SecretID of the token, a UUID. By default, one is generated."),
        Flag("description", "Description of the token."),
        Flag(
            "expires-ttl",
            "Lifetime of the token, from 1m to 24h. By default, it does not expire.",
            DURATION,
        ),
        Flag(
            "local",
            "Create a local token, which is valid only in this datacenter.",
            BOOL,
        ),
        *_PERMISSION_FLAGS,
        META,
    ),
    server=True,
    namespaced=True,
    listing=True,
)
UPDATE = Command(
    "Usage: pyconsul acl token update [options] -id ID\n\n"
    "  Replaces a token's policies, roles and identities. Use the -merge-* flags\n"
    "  to add to them instead.\n\n"
    "      $ pyconsul acl token update -id=abcd -merge-policies -policy-name=shop",
    _update,
    (
        _ID,
        Flag("description", "Description of the token."),
        *_PERMISSION_FLAGS,
        Flag("merge-policies", "Keep the existing policies.", BOOL),
        Flag("merge-roles", "Keep the existing roles.", BOOL),
        Flag("merge-service-identities", "Keep the existing service identities.", BOOL),
        Flag("merge-node-identities", "Keep the existing node identities.", BOOL),
        Flag(
            "upgrade-legacy",
            "Replace the rules of a legacy token (before Consul 1.4) with policies.",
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
    "  Prints a token. Use -self for the request's own token, or -id=anonymous for\n"
    "  the anonymous token.",
    _read,
    (_ID, Flag("self", "Read the token that authenticates this request.", BOOL), META),
    server=True,
    namespaced=True,
    listing=True,
)
CLONE = Command(
    "Usage: pyconsul acl token clone [options] -id ID\n\n"
    "  Creates a new token with the same permissions as an existing token.",
    _clone,
    (_ID, Flag("description", "Description of the new token."), META),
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
    "  Deletes a token. Later requests that use it are denied.",
    _delete,
    (_ID,),
    server=True,
    namespaced=True,
)
