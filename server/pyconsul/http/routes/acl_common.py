"""Helpers shared by the handlers for all types of ACL records."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.denials import require_acl_access
from pyconsul.acl.kinds import AclKind
from pyconsul.acl.rules import Level
from pyconsul.calls.methods import METHODS
from pyconsul.http.bodies.decoding import ANY, STRING, UINT, Shape, build, decode
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import (
    ResponseBuilder,
    read,
    read_options,
    token_of,
    write_options,
)
from pyconsul.http.routing import HandlerResult, Request, Response, text_response
from pyconsul.lib.futures import then
from pyconsul.types.errors import BadRequestError, missing_acl_record
from pyconsul.types.messages import Reply

READ_ONLY_FIELDS = {
    "Hash": ANY,
    "CreateTime": ANY,
    "CreateIndex": UINT,
    "ModifyIndex": UINT,
}
"""The fields of ACL records that are accepted but ignored in request bodies."""
TEMPLATE_VARIABLES = Shape({"Name": STRING})


def show_list(to_json: Callable[[Any], Any]) -> ResponseBuilder:
    """Return a response builder that encodes a list of ACL records as a JSON array.

    ``to_json`` converts one record to its API representation.
    """

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        return json_response(
            request, [to_json(record) for record in reply.value], headers
        )

    return show


def write_one(
    request: Request, method: str, args: Any, to_json: Callable[[Any], Any]
) -> HandlerResult:
    """Call the write RPC ``method`` and respond with the ACL record that it returns.

    ``to_json`` converts the record to its API representation.
    """
    done = request.app.caller.call(method, args)
    return then(done, lambda reply: json_response(request, to_json(reply.value)))


def delete_one(request: Request, method: str, args: Any) -> HandlerResult:
    """Make a delete RPC and respond with ``true``."""
    done = request.app.caller.call(method, args)
    failed = _missing_record if method.endswith("Delete") else None
    return then(done, lambda _: json_response(request, True), failed)


def _missing_record(error: BaseException) -> Response | BaseException:
    """Respond with status 404 if the leader has found nothing to delete."""
    kind = missing_acl_record(error)
    return text_response(404, f"Cannot find {kind} to delete") if kind else error


def path_id(request: Request, what: str, key: str = "ID") -> str:
    """Return the ACL record ID in the URL; raise ``BadRequestError`` if absent.

    ``what`` and ``key`` name the record type and its key in the error message.
    """
    if not request.argument:
        raise BadRequestError(f"Missing {what} {key}")
    return request.argument


def body_fields(request: Request, shape: Shape, what: str) -> dict[str, Any]:
    """Decode the request body into a dict of an ACL record's writable fields.

    ``what`` names the record type in error messages.
    """
    prefix = f"{what} decoding failed: "
    given = decode(request.body, shape, prefix)
    return {key: value for key, value in given.items() if key not in READ_ONLY_FIELDS}


def read_one(
    request: Request, method: str, args: Any, to_json: Callable[[Any], Any], what: str
) -> HandlerResult:
    """Read one ACL record over RPC and respond with ``to_json(record)``.

    ``what`` names the record type in the 404 response for a missing record.
    """

    def show(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value is not None:
            return json_response(request, to_json(reply.value), headers)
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


class RecordRoutes(msgspec.Struct, frozen=True):
    """The HTTP handlers for the records of one kind."""

    kind: AclKind
    record_type: type[Any]
    shape: Shape
    to_json: Callable[[Any], Any]
    stub_to_json: Callable[[Any], Any] | None = None
    """Converts a list's items, if ``to_json`` cannot."""
    filters: Callable[[Request], dict[str, str]] = lambda request: {}
    """Returns the fields of the list request that the URL's parameters set."""

    def read(self, request: Request) -> HandlerResult:
        """Return the record whose key is in the URL."""
        return self._read(request, self.kind.key_field, self._key(request))

    def read_by_name(self, request: Request) -> HandlerResult:
        """Return the policy or role whose name is in the URL."""
        name = path_id(request, self.kind.noun, "Name")
        return self._read(request, f"{self.kind.field}_name", name)

    def read_all(self, request: Request) -> HandlerResult:
        """List the records."""
        call = self._call("List", self.filters(request) | read_options(request))
        return read(request, *call, show_list(self.stub_to_json or self.to_json))

    def create(self, request: Request) -> HandlerResult:
        """Create a record. The servers generate its ID."""
        return self._write_at(request, "")

    def update(self, request: Request) -> HandlerResult:
        """Replace the record whose key is in the URL."""
        return self._write_at(request, self._key(request))

    def delete(self, request: Request) -> HandlerResult:
        """Delete the record whose key is in the URL."""
        fields = {self.kind.key_field: self._key(request), **write_options(request)}
        return delete_one(request, *self._call("Delete", fields))

    def body(self, request: Request) -> Any:
        """Decode the record in the request body."""
        fields = body_fields(request, self.shape, self.kind.title)
        return build(fields, self.record_type)

    def write(self, request: Request, record: Any) -> HandlerResult:
        """Store a record and respond with the stored version."""
        call = self._call("Set", {self.kind.field: record, **write_options(request)})
        return write_one(request, *call, self.to_json)

    def _write_at(self, request: Request, key: str) -> HandlerResult:
        kind, record = self.kind, self.body(request)
        if getattr(record, kind.key.lower()) not in ("", key):
            raise BadRequestError(
                f"{kind.title} {kind.key} in URL and payload do not match"
            )
        return self.write(request, replace(record, **{kind.key.lower(): key}))

    def _read(self, request: Request, field: str, value: str) -> HandlerResult:
        call = self._call("Read", {field: value, **read_options(request)})
        return read_one(request, *call, self.to_json, self.kind.noun)

    def _key(self, request: Request) -> str:
        kind = self.kind
        return path_id(request, kind.noun, "name" if kind.is_keyed_by_name else "ID")

    def _call(self, verb: str, fields: dict[str, Any]) -> tuple[str, Any]:
        method = METHODS[self.kind.rpc(verb)]
        return method.name, method.args(**fields)
