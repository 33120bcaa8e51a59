"""``pyconsul acl token``: create, clone, read, update and delete ACL tokens."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import BOOL, DURATION, Flag, Flags

from . import templated
from .common import (
    IDENTITIES,
    META,
    POLICIES,
    POLICY,
    ROLE,
    TOKEN,
    acl_command,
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

_WIDTH = 18
_USE_ACCESSOR_ID = "Use the -accessor-id parameter to specify token by Accessor ID"
_ANONYMOUS = "00000000-0000-0000-0000-000000000002"
_ID = (
    Flag("accessor-id", "AccessorID of the token, or a unique prefix of it."),
    Flag("id", "Older name of -accessor-id."),
)
_PERMISSION_FLAGS = (
    *POLICIES,
    Flag("role-id", "ID or unique ID prefix of a role to attach.", multiple=True),
    Flag("role-name", "Name of a role to attach.", multiple=True),
    *IDENTITIES,
)
_APPEND_FLAGS = tuple(
    Flag(
        f"append-{name}", f"Like -{name}, but keeps the existing {what}.", multiple=True
    )
    for name, what in (
        ("policy-id", "policies"),
        ("policy-name", "policies"),
        ("role-id", "roles"),
        ("role-name", "roles"),
        ("service-identity", "service identities"),
        ("node-identity", "node identities"),
    )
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
        field("Auth Method", f"{token['AuthMethod']} (Namespace: )", _WIDTH)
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


@acl_command(
    "Usage: pyconsul acl token create [options]\n\n"
    "  Creates an ACL token and prints it. Requests authenticate with its SecretID.\n\n"
    "      $ pyconsul acl token create -description=shop -policy-name=shop",
    Flag("accessor", "AccessorID of the token, a UUID. By default, one is generated."),
    Flag("secret", "SecretID of the token, a UUID. By default, one is generated."),
    Flag("description", "Description of the token."),
    Flag(
        "expires-ttl",
        "Lifetime of the token, at least 1m. By default, it does not expire.",
        DURATION,
    ),
    Flag(
        "local",
        "Create a local token, which is valid only in this datacenter.",
        BOOL,
    ),
    *_PERMISSION_FLAGS,
    *templated.CREATE_FLAGS,
    META,
)
def _create(flags: Flags) -> int:
    given = ("policy-name", "policy-id", "role-name", "role-id")
    policies = templated.given_policies(flags)
    if not policies and not any(
        flags.many(name) for name in (*given, "service-identity", "node-identity")
    ):
        raise CommandError(
            "Cannot create a token without specifying -policy-name, -policy-id, "
            "-role-name, -role-id, -service-identity, -node-identity, or "
            "-templated-policy at least once"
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
    if policies:  # Agents before Consul 1.17 reject the field.
        token["TemplatedPolicies"] = policies
    if flags.seconds("expires-ttl"):
        token["ExpirationTTL"] = f"{flags.seconds('expires-ttl'):.9f}s"
    return show(flags, TOKEN.write(client, token), pretty)


@acl_command(
    "Usage: pyconsul acl token update [options] -accessor-id ID\n\n"
    "  Replaces a token's policies, roles or identities, or adds to them with the\n"
    "  -append-* flags. The token keeps each list (policies, roles or identities)\n"
    "  for which you pass no flag.\n\n"
    "      $ pyconsul acl token update -accessor-id=abcd -append-policy-name=shop",
    *_ID,
    Flag("description", "Description of the token."),
    *_PERMISSION_FLAGS,
    *_APPEND_FLAGS,
    *templated.UPDATE_FLAGS,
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
)
def _update(flags: Flags) -> int:
    if not _given_id(flags):
        raise CommandError("Cannot update a token without specifying the -id parameter")
    client = AgentClient(flags)
    accessor_id = _find(client, _given_id(flags))
    token = TOKEN.fetch(client, accessor_id, "Error when retrieving current token")
    if flags.switch("upgrade-legacy"):
        if not token.get("Rules"):
            raise CommandError("Can't use -upgrade-legacy on a non-legacy token")
        token["Rules"] = ""
    if flags.text("description"):
        token["Description"] = flags.text("description")
    _update_links(client, flags, token)
    policies = templated.updated_policies(flags, token.get("TemplatedPolicies"))
    if policies:
        token["TemplatedPolicies"] = policies
    failing = f"Failed to update token {accessor_id}"
    return show(flags, TOKEN.write(client, token, accessor_id, failing), pretty)


def _update_links(client: AgentClient, flags: Flags, token: Record) -> None:
    """Apply the flags for policies, roles and identities to the record ``token``."""
    parsers: dict[tuple[str, str], Callable[[str], list[Record]]] = {
        ("Policies", "policies"): partial(links, client, flags, POLICY),
        ("Roles", "roles"): partial(links, client, flags, ROLE),
        ("ServiceIdentities", "service-identities"): partial(services, flags),
        ("NodeIdentities", "node-identities"): partial(nodes, flags),
    }
    for (name, what), parse in parsers.items():
        given, appended = parse(""), parse("append-")
        if given and appended:
            raise CommandError(
                f"Cannot both replace the token's {what.replace('-', ' ')} and append "
                "to them: use only the -append- flags, or none of them"
            )
        if flags.switch(f"merge-{what}") or not given:
            token[name] = merge_links(token.get(name), given + appended)
        else:
            token[name] = given


def _given_id(flags: Flags) -> str:
    given = {flags.text("accessor-id"), flags.text("id")} - {""}
    if len(given) > 1:
        raise CommandError("Cannot specify different tokens with -accessor-id and -id")
    return given.pop() if given else ""


def _find(client: AgentClient, given: str) -> str:
    """Expand an ID prefix, or the alias ``anonymous``, to a full accessor ID."""
    return TOKEN.find(client, _ANONYMOUS if given == "anonymous" else given)


@acl_command(
    "Usage: pyconsul acl token read [options] -accessor-id ID\n\n"
    "  Prints a token. Use -self for the request's own token, or\n"
    "  -accessor-id=anonymous for the anonymous token.",
    *_ID,
    Flag("self", "Read the token that authenticates this request.", BOOL),
    Flag("expanded", "Also show the rules of all the token's policies.", BOOL),
    META,
)
def _read(flags: Flags) -> int:
    client, given = AgentClient(flags), _given_id(flags)
    if flags.text("id"):
        print(_USE_ACCESSOR_ID, file=sys.stderr)
    if flags.switch("self"):
        accessor_id, failing = "self", "Error reading token"
    elif not given:
        raise CommandError("Must specify the -id parameter")
    else:
        accessor_id = _find(client, given)
        failing = f'Error reading token "{accessor_id}"'
    if not flags.switch("expanded"):
        return show(flags, TOKEN.fetch(client, accessor_id, failing), pretty)
    if accessor_id == "self":
        accessor_id = str(TOKEN.fetch(client, "self", failing).get("AccessorID"))
    path, query = f"{TOKEN.path}/{accessor_id}", {"expanded": "true"}
    token = client.get(path, query, failing=failing).record() or {}
    return show(flags, token, _pretty_expanded)


def _pretty_expanded(token: Record, with_meta: bool) -> None:
    pretty(token, with_meta)
    for role in cast("list[Record] | None", token.get("ExpandedRoles")) or ():
        line(f"Role Name: {role.get('Name')}")
        line(f"   ID: {role.get('ID')}")
        line(f"   Description: {role.get('Description')}")
        references(role, "   ")
        line("")
    for policy in cast("list[Record] | None", token.get("ExpandedPolicies")) or ():
        line(f"Policy Name: {policy.get('Name')}")
        line(f"   ID: {policy.get('ID')}")
        line(f"   Description: {policy.get('Description')}")
        if datacenters := cast("list[str] | None", policy.get("Datacenters")):
            line(f"   Datacenters: {', '.join(datacenters)}")
        line("   Rules:")
        for text in str(policy.get("Rules")).strip().splitlines():
            line(f"      {text}")
        line("")
    line(f'Agent Configuration (from server "{token.get("ResolvedByAgent")}"):')
    line(f"   Default Policy: {token.get('AgentACLDefaultPolicy')}")
    line(f"   Down Policy: {token.get('AgentACLDownPolicy')}")


@acl_command(
    "Usage: pyconsul acl token clone [options] -accessor-id ID\n\n"
    "  Creates a new token with the same permissions as an existing token.",
    *_ID,
    Flag("description", "Description of the new token."),
    META,
)
def _clone(flags: Flags) -> int:
    if not _given_id(flags):
        raise CommandError("Cannot clone a token without specifying the -id parameter")
    client = AgentClient(flags)
    accessor_id = _find(client, _given_id(flags))
    body: Record = {"Description": flags.text("description")}
    created = TOKEN.write(client, body, f"{accessor_id}/clone", "Error cloning token")
    return show(flags, created, pretty)


@acl_command(
    "Usage: pyconsul acl token delete [options] -accessor-id ID\n\n"
    "  Deletes a token. Later requests that use it are denied.",
    *_ID,
    listing=False,
)
def _delete(flags: Flags) -> int:
    if not _given_id(flags):
        raise CommandError("Must specify the -id parameter")
    if flags.text("id"):
        print(f"{_USE_ACCESSOR_ID}.", file=sys.stderr)
    client = AgentClient(flags)
    return TOKEN.delete(client, _find(client, _given_id(flags)))


LIST = TOKEN.list_command("Prints the tokens.", (META,), partial(_fields, listed=True))
