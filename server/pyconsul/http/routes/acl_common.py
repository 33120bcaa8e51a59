"""What the routes of all records of ACLs have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul.http.bodies.decoding import ANY, UINT, Shape, decode
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import View, read
from pyconsul.http.routing import Answer, Request, Response
from pyconsul.lib.futures import then
from pyconsul.types.errors import AclNotFoundError, BadRequestError
from pyconsul.types.messages import Reply

DATES = {"Hash": ANY, "CreateTime": ANY, "CreateIndex": UINT, "ModifyIndex": UINT}
"""What answers have and requests may repeat."""


def show_list(view: Callable[[Any], Any]) -> View:
    """Return what shows each record of a list."""

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        return json_response(request, [view(one) for one in reply.value], headers)

    return show


def write_one(
    request: Request, method: str, args: Any, view: Callable[[Any], Any]
) -> Answer:
    """Write, and show the record as it is then."""
    done = request.app.caller.call(method, args)
    return then(done, lambda reply: json_response(request, view(reply.value)))


def delete_one(request: Request, method: str, args: Any) -> Answer:
    """Delete, and say that it is done."""
    done = request.app.caller.call(method, args)
    return then(done, lambda _: json_response(request, True))


def wanted_id(request: Request, what: str) -> str:
    """Return the id in the path."""
    if not request.argument:
        raise BadRequestError(f"Bad request: Missing {what} ID")
    return request.argument


def given_fields(request: Request, shape: Shape, what: str) -> dict[str, Any]:
    """Return a record's fields; what only answers have is left out."""
    prefix = f"Bad request: {what} decoding failed: "
    given = decode(request.body, shape, prefix)
    return {key: value for key, value in given.items() if key not in DATES}


def read_one(
    request: Request, method: str, args: Any, view: Callable[[Any], Any], missing: int
) -> Answer:
    """Show a record; ``missing`` is the status where there is none."""

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value is not None:
            return json_response(request, view(reply.value), headers)
        if missing == 403:
            raise AclNotFoundError
        return Response(missing, headers=headers)

    return read(request, method, args, show)
