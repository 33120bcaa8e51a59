"""The error message that tells a client which ACL permission its token lacks.

The message must not reveal a hidden name. For example, a request that deregisters an
instance by its ID is checked against the instance's service name, which the token might
not be allowed to read.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from functools import reduce
from typing import Any, Final

from pyconsul.acl.authorizer import Authorizer, MissingPermission
from pyconsul.acl.resolver import Resolver, is_anonymous
from pyconsul.acl.rules import UNNAMED_RESOURCES, Level
from pyconsul.types.errors import (
    PERMISSION_DENIED,
    PermissionDeniedError,
    starts_with_acl_denial,
)
from pyconsul.types.gomsgpack import replace_invalid_utf8

_ANONYMOUS_NOTE: Final = (
    ". The anonymous token is used implicitly when a request does not specify a token."
)
_LACKS: Final = f"{PERMISSION_DENIED}: token lacks "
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
        "check.destination_name",
        "dir_ent.key",
        "entry.name",
        "intention.destination_name",
        "query.name",
        "service.proxy_destination",
        "service.service",
        "session.node",
        # Transaction operations
        "check.check.node",
        "kv.dir_ent.key",
        "node.node.node",
        "service.service.proxy_destination",
        "service.service.service",
    )
)
"""The fields in which an RPC request names the resource that it is about."""


def names_in(request: object) -> list[str]:
    """Return the resource names in an RPC request or a transaction operation."""
    values = [reduce(_field, path, request) for path in _NAME_FIELDS]
    matched: Any = reduce(_field, ("match", "entries"), request)
    values += [entry.name for entry in matched or ()]
    return [value for value in values if isinstance(value, str)]


def _field(record: object, name: str) -> object:
    return getattr(record, name, None)


def denial_text(authz: Authorizer, requested: Collection[str] = ()) -> str:
    """Return the error message for the permission that ``authz`` last denied.

    ``requested`` holds the resource names that the client sent. The message names the
    resource only if the client sent that name or the token may read the resource.
    """
    missing = authz.last_denied
    if missing is None:
        return PERMISSION_DENIED
    text = f"{_LACKS}permission '{missing.resource}:{missing.level.name.lower()}'"
    if name := replace_invalid_utf8(_shown_name(authz, missing, requested)):
        return f"{text} on {json.dumps(name, ensure_ascii=False)}"
    return text


def _shown_name(
    authz: Authorizer, missing: MissingPermission, requested: Collection[str]
) -> str:
    """Return the resource name for the error, or ``""`` if it has none or is hidden."""
    if missing.resource in UNNAMED_RESOURCES:
        return ""
    if missing.resource in _NEVER_LOOKED_UP or missing.name in requested:
        return missing.name
    if missing.resource == "key":
        # A rule below a requested prefix denied the request.
        return max(filter(missing.name.startswith, requested), key=len, default="")
    is_readable = authz.decide(missing.resource, missing.name).level >= Level.READ
    return missing.name if is_readable else ""


def identify_token(text: str, resolver: Resolver, token: str) -> str:
    """Return a message from ``denial_text`` with the token's identity added."""
    if not text.startswith(_LACKS):
        return text
    if is_anonymous(token):
        return text.replace("token", "anonymous token", 1) + _ANONYMOUS_NOTE
    if accessor := resolver.accessor_id(token):
        return text.replace("token", f"token with AccessorID '{accessor}'", 1)
    return text


def is_missing_permission(text: str) -> bool:
    """Return whether an error message says that the token lacks a permission."""
    return text == PERMISSION_DENIED or (
        starts_with_acl_denial(text) and " lacks permission '" in text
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
    if error.args == (PERMISSION_DENIED,) and authz.last_denied is not None:
        text = denial_text(authz, (*requested, *error.names)) + error.note
        error.args = (identify_token(text, resolver, token),)


def require_acl_access(resolver: Resolver, token: str, level: Level) -> None:
    """Raise ``PermissionDeniedError`` unless a token has ``acl:read`` or ``acl:write``.

    ``level`` selects which of the two permissions is required.
    """
    authz = resolver.resolve(token)
    if not (authz.acl_write() if level is Level.WRITE else authz.acl_read()):
        error = PermissionDeniedError()
        describe_denial(error, authz, resolver, token)
        raise error
