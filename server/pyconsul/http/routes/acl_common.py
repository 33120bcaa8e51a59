"""Helpers shared by the handlers for all types of ACL records."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul.acl.denials import require_acl_access
from pyconsul.acl.rules import Level
from pyconsul.http.bodies.decoding import ANY, STRING, UINT, Shape, decode
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import View, read, token_of
from pyconsul.http.routing import HandlerResult, Request, Response, text_response
from pyconsul.lib.futures import then
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import Reply

READ_ONLY_FIELDS = {
    "Hash": ANY,
    "CreateTime": ANY,
    "CreateIndex": UINT,
    "ModifyIndex": UINT,
}
"""The read-only fields of ACL records, which are accepted but ignored in request
bodies.
"""
TEMPLATE_VARIABLES = Shape({"Name": STRING})


def show_list(view: Callable[[Any], Any]) -> View:
    """Return a response builder that encodes a list of ACL records as a JSON array.

    ``view`` converts one record to its API representation.
    """

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        return json_response(request, [view(one) for one in reply.value], headers)

    return show


def write_one(
    request: Request, method: str, args: Any, view: Callable[[Any], Any]
) -> HandlerResult:
    """Call the write RPC ``method`` and respond with the ACL record that it returns.

    ``view`` converts the record to its API representation.
    """
    done = request.app.caller.call(method, args)
    return then(done, lambda reply: json_response(request, view(reply.value)))


def delete_one(request: Request, method: str, args: Any) -> HandlerResult:
    """Make a delete RPC and respond with ``true``."""
    done = request.app.caller.call(method, args)
    return then(done, lambda _: json_response(request, True))


def path_id(request: Request, what: str) -> str:
    """Return the ACL record ID in the URL; raise ``BadRequestError`` if absent.

    ``what`` names the record type in the error message.
    """
    if not request.argument:
        raise BadRequestError(f"Bad request: Missing {what} ID")
    return request.argument


def body_fields(request: Request, shape: Shape, what: str) -> dict[str, Any]:
    """Decode the request body into a dict of an ACL record's writable fields.

    ``what`` names the record type in error messages.
    """
    prefix = f"Bad request: {what} decoding failed: "
    given = decode(request.body, shape, prefix)
    return {key: value for key, value in given.items() if key not in READ_ONLY_FIELDS}


def read_one(
    request: Request, method: str, args: Any, view: Callable[[Any], Any], what: str
) -> HandlerResult:
    """Read one ACL record over RPC and respond with ``view(record)`` as JSON.

    ``what`` names the record type in the 404 response for a missing record.
    """

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value is not None:
            return json_response(request, view(reply.value), headers)
        # Terraform and Ansible match on "ACL not found".
        missing = text_response(404, f"Requested {what} does not exist: ACL not found")
        missing.headers += headers
        return missing

    return read(request, method, args, show)


def with_acl_access(
    request: Request, level: Level, respond: Callable[[], HandlerResult]
) -> HandlerResult:
    """Check that the request's token may read or write ACLs, then call ``respond``.

    ``level`` selects whether ``acl:read`` or ``acl:write`` is required.
    """
    resolver, token = request.app.resolver, token_of(request)

    def on_resolved(_: object) -> HandlerResult:
        require_acl_access(resolver, token, level)
        if (recorder := request.app.recorder) is not None:
            recorder.record(token, ((f"acl:{level.name.lower()}", ""),))
        return respond()

    return then(resolver.prepare(token), on_resolved)
