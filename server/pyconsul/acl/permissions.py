"""Declarations of the ACL permissions that RPC methods, routes and UI pages require.

A declaration only documents a handler. The handler itself enforces the permissions,
because only it knows which keys, nodes or services a request involves.
``tests/e2e/security/test_declared_permissions.py`` checks that each handler matches its
declaration.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from pyconsul.acl.rules import INTENTION, NAMED_RESOURCES, UNNAMED_RESOURCES, Level


class Access(NamedTuple):
    """An ACL resource type together with an access level, such as ``key:read``."""

    resource: str
    level: Level

    def __str__(self) -> str:
        return f"{self.resource}:{self.level.name.lower()}"


class Permission(msgspec.Struct, frozen=True, kw_only=True):
    """The ACL permissions that one RPC method, HTTP route or UI page requires.

    Converting the object to a string describes the permissions in Markdown.
    """

    required: tuple[Access, ...] = ()
    """The permissions that the token must have for every request."""
    conditional: tuple[Access, ...] = ()
    """The permissions that only some requests need; ``note`` says which requests."""
    additional: tuple[Access, ...] = ()
    """The permissions that never suffice alone, and that only ``note`` describes."""
    filters: tuple[Access, ...] = ()
    """The permissions by which results are filtered.

    A result is omitted if the token lacks these permissions for it.
    """
    credential: str = ""
    """A credential that is required instead of an ACL rule."""
    note: str = ""

    @property
    def is_public(self) -> bool:
        """Whether any client can use the operation and see all of its results."""
        return not (
            self.required or self.conditional or self.filters or self.credential
        )

    def __str__(self) -> str:
        parts = [
            _join(self.required, " and "),
            _join(self.conditional, " or "),
            f"filtered by {_join(self.filters, ' and ')}" if self.filters else "",
            self.credential,
        ]
        text = "; ".join(part for part in parts if part) or "none"
        return f"{text} ({self.note})" if self.note else text


def requires(
    required: str = "",
    *,
    conditional: str = "",
    additional: str = "",
    filters: str = "",
    note: str = "",
) -> Permission:
    """Return a declaration of the ACL permissions that an operation requires.

    The permissions in ``required`` are always needed. The permissions in
    ``conditional`` are needed only in the cases that ``note`` describes, and those in
    ``additional`` only together with one of them. The permissions in ``filters`` decide
    which results the client sees. Each argument except ``note`` is a space-separated
    list, such as ``"node:read service:read"``.
    """
    if not (required or conditional or filters):
        raise ValueError("no permission is given; use public()")
    if conditional and not note:
        raise ValueError(
            "conditional permissions need a note that says when they apply"
        )
    return Permission(
        required=parse_accesses(required),
        conditional=parse_accesses(conditional),
        additional=parse_accesses(additional),
        filters=parse_accesses(filters),
        note=note,
    )


def filtered_by(filters: str, note: str = "") -> Permission:
    """Declare an operation that any client can call, but whose results ACLs filter.

    ``filters`` lists the permissions that a token needs to see a result, such as
    ``"node:read service:read"``. ``note`` is an optional remark for the documentation.
    """
    return requires(filters=filters, note=note)


def authenticated(credential: str) -> Permission:
    """Declare an operation that requires authentication but no ACL permission.

    ``credential`` describes, for the documentation, what the client must present.
    """
    return Permission(credential=credential)


def public(reason: str) -> Permission:
    """Declare an operation that any client can use, with the reason why it is safe."""
    return Permission(note=reason)


def parse_accesses(text: str) -> tuple[Access, ...]:
    """Parse a list such as ``"node:read service:read"``; raises ``ValueError``."""
    accesses: list[Access] = []
    for word in text.split():
        resource, _, level = word.partition(":")
        is_known = resource in (*NAMED_RESOURCES, *UNNAMED_RESOURCES, INTENTION)
        if not is_known or level not in ("read", "list", "write"):
            raise ValueError(f"invalid permission {word!r}")
        accesses.append(Access(resource, Level[level.upper()]))
    return tuple(accesses)


def _join(accesses: tuple[Access, ...], separator: str) -> str:
    return separator.join(f"`{access}`" for access in accesses)


ACL_READ, ACL_WRITE = requires("acl:read"), requires("acl:write")
AGENT_READ, AGENT_WRITE = requires("agent:read"), requires("agent:write")
INTENTION_READ = requires("intention:read")
INTENTION_WRITE = requires("intention:write")
KEY_READ, KEY_WRITE = requires("key:read"), requires("key:write")
MESH_READ = requires("mesh:read")
NODE_READ, NODE_WRITE = requires("node:read"), requires("node:write")
OPERATOR_READ, OPERATOR_WRITE = requires("operator:read"), requires("operator:write")
PEERING_READ, PEERING_WRITE = requires("peering:read"), requires("peering:write")
SERVICE_READ, SERVICE_WRITE = requires("service:read"), requires("service:write")
SESSION_WRITE = requires("session:write")
OVERRIDE_WRITE = requires(
    conditional="service:write node:write",
    note="the latter for a rule without `Service`",
)
BY_INTENTION = filtered_by("intention:read")
BY_KEY = filtered_by("key:read")
BY_NODE = filtered_by("node:read")
BY_SERVICE = filtered_by("service:read")
BY_SESSION = filtered_by("session:read")
BY_INSTANCE = filtered_by("node:read service:read")
"""Declares that results are filtered by both ``node:read`` and ``service:read``.

This applies to service instances and their health checks.
"""
NO_DATA = public("the response contains no cluster data")
