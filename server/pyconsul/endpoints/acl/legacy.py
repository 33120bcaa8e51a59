"""The legacy (pre-1.4) ACL endpoints, for tokens that embed their own rules.

These endpoints identify a token only by its secret, and anyone with the secret can read
it. The leader later assigns an accessor ID, so that the current API and the logs can
refer to the token.
"""

from __future__ import annotations

import asyncio
import uuid
from asyncio import Future
from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.builtin_policies import MANAGEMENT_ID
from pyconsul.acl.rules import check_legacy
from pyconsul.endpoints.acl.common import (
    check_enabled,
    check_read,
    check_write,
    hash_of,
)
from pyconsul.endpoints.acl.resolver import ANONYMOUS
from pyconsul.endpoints.acl.tokens import find_token_by_secret, is_expired, secret_item
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.lengths import check_new_secret
from pyconsul.lib.timeslice import run_eagerly
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import acl_write_command
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types.acl import (
    ACL,
    ACLRequest,
    ACLSpecificRequest,
    ACLToken,
    ACLTokenPolicyLink,
)
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.messages import DCSpecificRequest, Reply

CLIENT, MANAGEMENT = "client", "management"
_COMMAND = 4
ACCESSOR_AFTER_S = 10.0


def _legacy_form(token: ACLToken | None) -> list[ACL]:
    """Convert a token to the legacy ``ACL`` format, and return it in a one-item list.

    The list is empty unless the token is a legacy token or a management token.
    """
    if token is None:
        return []
    kind = token.type
    if not kind and MANAGEMENT_ID in [link.id for link in token.policies or ()]:
        kind = MANAGEMENT
    if not kind:
        return []
    return [
        ACL(
            id=token.secret_id,
            name=token.description,
            type=kind,
            rules=token.rules,
            create_index=token.create_index,
            modify_index=token.modify_index,
        )
    ]


def read(server: Context, args: ACLSpecificRequest, authz: Authorizer) -> Read:
    """``ACL.Get``: return the legacy token with a given secret, in a list.

    The list is empty if there is no such token. No ACL permission is required.
    """
    check_enabled(server)
    acls = _legacy_form(find_token_by_secret(server, args.acl) if args.acl else None)
    return server.state.table(TOKENS).items_read(acls, secret_item(server, args.acl))


def list_tokens(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``ACL.List``: return all legacy tokens, sorted by secret."""
    check_read(server, authz)
    check_write(server, authz)  # The result contains secrets.
    table = server.state.table(TOKENS)
    tokens = table.all()
    acls = [
        acl
        for token in tokens
        if not is_expired(server, token)
        for acl in _legacy_form(token)
    ]
    return table.as_read(sorted(acls, key=lambda acl: acl.id))


def write(server: Context, args: ACLRequest, authz: Authorizer) -> Future[Reply]:
    """``ACL.Apply``: write or delete a legacy token and return its secret."""
    check_write(server, authz)
    given = args.acl
    if args.op == "set":
        given = replace(given, id=given.id or str(uuid.uuid4()))
        is_stored = _check(server, given) == given.rules
        checked = run_eagerly(check_legacy(given.rules, is_stored=is_stored))
        if checked is not None:
            return then(checked, lambda _: _check_and_set(server, given))
    elif args.op != "delete":
        raise ConsulError(f'Invalid ACL operation "{args.op}": use "set" or "delete"')
    elif given.id == ANONYMOUS:
        raise PermissionDeniedError("Permission denied: Cannot delete anonymous token")
    return _propose(server, args.op, given)


def _check_and_set(server: Context, given: ACL) -> Future[Reply]:
    _check(server, given)  # Other writes ran while the rules were parsed.
    return _propose(server, "set", given)


def _propose(server: Context, op: str, given: ACL) -> Future[Reply]:
    body = {"ACL": to_plain(given), "Op": op}
    done = server.log.propose(commands.encode_plain(_COMMAND, body))
    give = partial(assign_accessors, server, [given.id])
    asyncio.get_running_loop().call_later(ACCESSOR_AFTER_S, give)
    return then_shielded(done, lambda _: Reply(given.id))


def assign_accessors(server: Context, secrets: Iterable[str] | None = None) -> None:
    """Assign accessor IDs to the legacy tokens that have none; followers do nothing.

    If ``secrets`` is given, only the tokens with these secret IDs are updated.
    """
    if not server.log.is_leader:
        return
    table = server.state.table(TOKENS)
    candidates = table.all() if secrets is None else map(table.find, secrets)
    tokens = [
        stored for stored in candidates if stored is not None and not stored.accessor_id
    ]
    if not tokens:
        return
    records: list[ACLToken] = []
    for token in tokens:
        token = replace(token, accessor_id=str(uuid.uuid4()))
        if token.type == MANAGEMENT:
            token = replace(token, policies=[ACLTokenPolicyLink(id=MANAGEMENT_ID)])
        hashed = hash_of(token, "description", "rules", "type")
        records.append(replace(token, hash=hashed))
    # CAS skips the tokens that are changed or deleted concurrently.
    server.log.propose(acl_write_command(TOKENS, records, CAS=True))


def _check(server: Context, given: ACL) -> str | None:
    """Validate a legacy token except for its rules, and return its stored rules."""
    if given.type not in (CLIENT, MANAGEMENT):
        raise ConsulError("Invalid ACL Type")
    stored = server.state.table(TOKENS).where("SecretID", given.id)
    if not stored:
        check_new_secret("ID", given.id)
    if stored and not stored[0].type:
        raise ConsulError("Cannot use legacy endpoint to modify a non-legacy token")
    if not stored and server.state.table(TOKENS).find(given.id) is not None:
        raise ConsulError("Invalid ACL ID: it is the AccessorID of another token")
    return stored[0].rules if stored else None


HANDLERS = {"ACL.Apply": write, "ACL.Get": read, "ACL.List": list_tokens}
