"""The ACL endpoints of an agent with ACLs disabled, which all return 401."""

from __future__ import annotations

from pyconsul.acl.permissions import public
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.errors import AclDisabledError

_DISABLED = public("ACLs are disabled, so every request fails")
_GET = (
    "explain",
    "info/",
    "list",
    "replication",
    "policies",
    "policy/name/",
    "roles",
    "role/name/",
    "binding-rules",
    "auth-methods",
    "rules/translate/",
    "templated-policies",
    "templated-policy/name/",
    "tokens",
    "token/self",
)
_GET_PUT_DELETE = (
    "policy/",
    "role/",
    "binding-rule/",
    "auth-method/",
    "token/",
)
_POST = (
    "login",
    "logout",
    "rules/translate",
    "templated-policy/preview/",
)
_PUT = (
    "bootstrap",
    "create",
    "update",
    "destroy/",
    "clone/",
    "policy",
    "role",
    "binding-rule",
    "auth-method",
    "token",
)


def add_routes(routes: Routes) -> None:
    """Add the ACL endpoints of an agent without ACLs."""
    for pattern in _GET:
        routes.add("acl/" + pattern, GET=reject, acl=_DISABLED)
    for pattern in _GET_PUT_DELETE:
        routes.add(
            "acl/" + pattern, GET=reject, PUT=reject, DELETE=reject, acl=_DISABLED
        )
    for pattern in _POST:
        routes.add("acl/" + pattern, POST=reject, acl=_DISABLED)
    for pattern in _PUT:
        routes.add("acl/" + pattern, PUT=reject, acl=_DISABLED)
    routes.add("internal/acl/authorize", POST=reject, acl=_DISABLED)
    routes.add("internal/acl/conflicts", GET=reject, acl=_DISABLED)


def reject(request: Request) -> HandlerResult:
    """Reject the request because ACLs are disabled."""
    raise AclDisabledError
