"""Helpers shared by the handlers for all types of ACL records."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul.http.bodies.decoding import ANY, UINT, Shape, decode
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import View, read
from pyconsul.http.routing import HandlerResult, Request, Response
from pyconsul.lib.futures import then
from pyconsul.types.errors import AclNotFoundError, BadRequestError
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
    request: Request, method: str, args: Any, view: Callable[[Any], Any], missing: int
) -> HandlerResult:
    """Read one ACL record by RPC and respond with ``view(record)`` as JSON.

    ``missing`` is the HTTP status to return if the record does not exist.
    """

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value is not None:
            return json_response(request, view(reply.value), headers)
        if missing == 403:
            raise AclNotFoundError
        return Response(missing, headers=headers)

    return read(request, method, args, show)
