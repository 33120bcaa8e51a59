"""The error message that tells a client which ACL permission its token lacks.

The message must not reveal a hidden name. For example, a request that deregisters an
instance by its ID is checked against the instance's service name, which the token might
not be allowed to read.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from functools import reduce
from typing import Final

from pyconsul.acl.authorizer import Authorizer, MissingPermission
from pyconsul.acl.resolver import Resolver, is_anonymous
from pyconsul.acl.rules import UNNAMED_RESOURCES, Level
from pyconsul.types.errors import PERMISSION_DENIED, PermissionDeniedError
from pyconsul.types.gomsgpack import replace_invalid_utf8

_ANONYMOUS_NOTE: Final = (
    ". The anonymous token is used implicitly when a request does not specify a token."
)
_NEVER_LOOKED_UP: Final = frozenset(("agent", "event"))
"""The resource types whose names are safe to show in a permission error.

An ACL check never takes such a name from a stored record.
"""
_NAME_FIELDS: Final = tuple(
    path.split(".")
    for path in (
        "key",
        "name",
        "node",
        "prefix",
        "service_name",
        "dir_ent.key",
        "entry.name",
        "intention.destination_name",
        "query.name",
        "service.service",
        "session.node",
        # Transaction operations
        "check.check.node",
        "kv.dir_ent.key",
        "node.node.node",
        "service.service.service",
    )
)
"""The fields in which an RPC request names the resource that it is about."""


def names_in(request: object) -> list[str]:
    """Return the resource names in an RPC request or a transaction operation."""
    values = (reduce(_field, path, request) for path in _NAME_FIELDS)
    return [value for value in values if isinstance(value, str)]


def _field(record: object, name: str) -> object:
    return getattr(record, name, None)


def denial_text(
    authz: Authorizer, requested: Collection[str] = (), subject: str = "token"
) -> str:
    """Return the error message for the permission that ``authz`` last denied.

    ``subject`` is the text that identifies the token in the message. ``requested``
    holds the resource names that the client sent. The message names the resource only
    if the client sent that name or the token may read the resource.
    """
    missing = authz.last_denied
    if missing is None:
        return PERMISSION_DENIED
    permission = f"{missing.resource}:{missing.level.name.lower()}"
    text = f"{PERMISSION_DENIED}: {subject} lacks permission '{permission}'"
    if not can_show_name(authz, missing, requested):
        return text
    name = replace_invalid_utf8(missing.name)
    return f"{text} on {json.dumps(name, ensure_ascii=False)}"


def can_show_name(
    authz: Authorizer, missing: MissingPermission, requested: Collection[str]
) -> bool:
    """Return whether an error can name the resource of a missing permission."""
    if missing.resource in UNNAMED_RESOURCES:
        return False
    return (
        missing.resource in _NEVER_LOOKED_UP
        or missing.name in requested
        or authz.decide(missing.resource, missing.name).level >= Level.READ
    )


def describe_denial(
    error: PermissionDeniedError,
    authz: Authorizer,
    resolver: Resolver,
    token: str,
    requested: Collection[str] = (),
) -> None:
    """Add the token's identity and its missing permission to a permission error.

    Only an error with the plain message "Permission denied" is changed.
    """
    if error.args != (PERMISSION_DENIED,) or authz.last_denied is None:
        return
    if is_anonymous(token):
        text = denial_text(authz, requested, "anonymous token") + _ANONYMOUS_NOTE
    elif accessor := resolver.accessor_id(token):
        text = denial_text(authz, requested, f"token with AccessorID '{accessor}'")
    else:
        text = denial_text(authz, requested)
    error.args = (text,)


def require_acl_access(resolver: Resolver, token: str, level: Level) -> None:
    """Raise ``PermissionDeniedError`` unless a token has ``acl:read`` or ``acl:write``.

    ``level`` selects which of the two permissions is required.
    """
    authz = resolver.resolve(token)
    if not (authz.acl_write() if level is Level.WRITE else authz.acl_read()):
        error = PermissionDeniedError()
        describe_denial(error, authz, resolver, token)
        raise error
