"""Handlers for ``/v1/connect/intentions``."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.permissions import (
    BY_INTENTION,
    INTENTION_READ,
    INTENTION_WRITE,
    SERVICE_READ,
)
from pyconsul.entry_kinds.service_intentions import Permission
from pyconsul.http.bodies.decoding import (
    ANY,
    Shape,
    build,
    decode,
)
from pyconsul.http.bodies.encoding import sorted_map
from pyconsul.http.bodies.record_shapes import shape_of
from pyconsul.http.reads import (
    call,
    headerless_builder,
    read,
    read_options,
    value_builder,
    write_options,
)
from pyconsul.http.routes.config_entries import shown_fields
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.gotime import time_text
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    IntentionListRequest,
    IntentionMatchEntry,
    IntentionPermission,
    IntentionQueryCheck,
    IntentionQueryExact,
    IntentionQueryMatch,
    IntentionQueryRequest,
    IntentionRequest,
    Intentions,
)
from pyconsul.types.wire_fields import wire_fields

_PEER = "peer:"


def add_routes(routes: Routes) -> None:
    """Add the intention routes."""
    routes.add(
        "connect/intentions",
        GET=intentions,
        POST=create,
        acl=BY_INTENTION,
        write_acl=INTENTION_WRITE,
    )
    """
    GET /v1/connect/intentions
    Lists the [intentions](how-to/mesh/intentions.md), highest precedence first.
    Shared: blocking, consistency, dc
    Filter: INTENTION
    Example: /v1/connect/intentions

    POST /v1/connect/intentions
    Creates a legacy intention and returns its `ID`. Prefer `PUT
    /v1/connect/intentions/exact`. The write always goes to the primary datacenter.
    Body: _INTENTION
    Example: /v1/connect/intentions {"SourceName": "web", "DestinationName": "cache",
        "Action": "allow"}
    """
    routes.add(
        "connect/intentions/exact",
        GET=exact,
        PUT=upsert,
        DELETE=remove,
        acl=INTENTION_READ,
        write_acl=INTENTION_WRITE,
    )
    """
    GET /v1/connect/intentions/exact
    Returns the intention between two services, or status 404.
    ?source: Required. The name of the source service, or `peer:PEER/NAME`.
    ?destination: Required. The name of the destination service.
    Shared: blocking, consistency, dc
    Example: /v1/connect/intentions/exact?source=orders&destination=billing

    PUT /v1/connect/intentions/exact
    Creates or replaces the intention between two services. Set either `Action` (`allow`
    or `deny`) or `Permissions`. The write always goes to the primary datacenter.
    ?source: Required. The name of the source service.
    ?destination: Required. The name of the destination service.
    Body: _INTENTION
    Example: /v1/connect/intentions/exact?source=web&destination=db {"Action": "allow"}

    DELETE /v1/connect/intentions/exact
    Deletes the intention between two services, if it exists. The write always goes to
    the primary datacenter.
    ?source: Required. The name of the source service.
    ?destination: Required. The name of the destination service.
    Example: /v1/connect/intentions/exact?source=web&destination=db
    """
    routes.add("connect/intentions/match", GET=match, acl=INTENTION_READ)
    """
    GET /v1/connect/intentions/match
    Returns the intentions that apply to each named service, highest precedence first.
    ?by: Required. `source` or `destination`.
    ?name: Required. A service name. Can be repeated.
    Shared: blocking, consistency, dc, cached
    Example: /v1/connect/intentions/match?by=destination&name=billing
    """
    routes.add("connect/intentions/check", GET=check, acl=SERVICE_READ)
    """
    GET /v1/connect/intentions/check
    Returns whether intentions allow a connection, as `Allowed`.
    ?source: Required. The name of the source service.
    ?destination: Required. The name of the destination service.
    ?source-type: The only type is `consul`, which is the default.
    Shared: consistency, dc
    Example: /v1/connect/intentions/check?source=orders&destination=billing
    """
    routes.add(
        "connect/intentions/",
        GET=one,
        PUT=update,
        DELETE=delete,
        acl=INTENTION_READ,
        write_acl=INTENTION_WRITE,
    )
    """
    GET /v1/connect/intentions/{id}
    Returns a legacy intention, or status 404.
    Shared: blocking, consistency, dc
    Example: /v1/connect/intentions/$INTENTION_ID

    PUT /v1/connect/intentions/{id}
    Replaces a legacy intention. The write always goes to the primary datacenter.
    Body: _INTENTION
    Example: /v1/connect/intentions/$INTENTION_ID {"SourceName": "web",
        "DestinationName": "$DESTINATION", "Action": "deny"}

    DELETE /v1/connect/intentions/{id}
    Deletes a legacy intention. The write always goes to the primary datacenter.
    Example: /v1/connect/intentions/$INTENTION_ID
    """


def _permission_json(permission: IntentionPermission) -> dict[str, Any]:
    return shown_fields(wire_fields(Permission), to_plain(permission))


def intention_dict(intention: Intention) -> dict[str, Any]:
    """Return an intention's API representation.

    Only intentions created through the legacy API have an ID and timestamps.
    """
    fields: dict[str, Any] = msgspec.to_builtins(intention)
    fields["Permissions"] = [*map(_permission_json, intention.permissions or ())]
    if intention.jwt:
        fields["JWT"] = shown_fields(wire_fields(type(intention.jwt)), fields["JWT"])
    fields["Meta"] = sorted_map(intention.meta)
    times = {name: fields.pop(name) for name in ("CreatedAt", "UpdatedAt")}
    return {name: time_text(time) for name, time in times.items() if time} | {
        name: value
        for name, value in fields.items()
        if value or name not in _LEFT_OUT_WHEN_EMPTY
    }


_LEFT_OUT_WHEN_EMPTY = {
    "Action",
    "Description",
    "Hash",
    "ID",
    "JWT",
    "Meta",
    "Permissions",
    "SourcePeer",
    "SourceSamenessGroup",
}


def intention_dicts(found: Intentions) -> list[dict[str, Any]]:
    """Return the API representation of a list of intentions."""
    return [intention_dict(intention) for intention in found.intentions]


def _first_dict(result: Intentions) -> dict[str, Any]:
    return intention_dict(result.intentions[0])


_list = value_builder(intention_dicts)
_one = value_builder(_first_dict)


def _split(name: str) -> tuple[str, str]:
    """Split ``namespace/name``, using the default namespace if none is given."""
    namespace, slash, rest = name.partition("/")
    return (namespace, rest) if slash else (NAMESPACE, name)


def _required(request: Request, name: str) -> tuple[str, str]:
    text = request.query.get(name)
    if not text:
        raise ConsulError(f"required query parameter '{name}' not set")
    return _split(text)


def _source_and_destination(
    request: Request, *, allows_peer: bool = False
) -> dict[str, Any]:
    """Return the ``?source`` and ``?destination`` parameters as struct fields."""
    fields: dict[str, Any] = {}
    for end in ("source", "destination"):
        namespace, name = _required(request, end)
        if namespace.startswith(_PEER):
            if end != "source" or not allows_peer:
                text = f"{namespace}/{name}"
                raise ConsulError(
                    f'{end} "{text}" is invalid: cannot specify a peer here'
                )
            fields["source_peer"] = namespace.removeprefix(_PEER)
            namespace, name = _split(name)
        fields[f"{end}_ns"], fields[f"{end}_name"] = namespace, name
    return fields


def intentions(request: Request) -> HandlerResult:
    """List all intentions, highest precedence first."""
    args = IntentionListRequest(**read_options(request, filtered=True))
    return read(request, "Intention.List", args, _list)


def exact(request: Request) -> HandlerResult:
    """Return the intention for ``?source`` and ``?destination``, or a 404."""
    options = read_options(request)
    wanted = IntentionQueryExact(**_source_and_destination(request, allows_peer=True))
    args = IntentionQueryRequest(exact=wanted, **options)
    return read(request, "Intention.Get", args, _one)


def match(request: Request) -> HandlerResult:
    """Return a map from each ``?name`` to the intentions that match it.

    A name without matching intentions maps to ``null``.
    """
    options = read_options(request)
    by = request.query.get("by")
    if not by:
        raise ConsulError("required query parameter 'by' not set")
    if by not in ("source", "destination"):
        raise ConsulError("'by' parameter must be one of 'source' or 'destination'")
    names = request.query.all("name")
    if not names:
        raise ConsulError("required query parameter 'name' not set")
    entries = [
        IntentionMatchEntry(partition=NAMESPACE, namespace=namespace, name=name)
        for namespace, name in map(_split, names)
    ]
    args = IntentionQueryRequest(
        match=IntentionQueryMatch(type=by, entries=entries), **options
    )

    def by_name(matches: list[list[Intention]]) -> dict[str, Any]:
        listed = zip(names, matches, strict=True)
        return dict(
            sorted(
                (name, [intention_dict(intention) for intention in ones] or None)
                for name, ones in listed
            )
        )

    return read(
        request, "Intention.Match", args, value_builder(by_name), cacheable=True
    )


def check(request: Request) -> HandlerResult:
    """Return whether intentions allow ``?source`` to connect to ``?destination``.

    The response has no ``X-Consul-Index`` header.
    """
    options = read_options(request)
    wanted = IntentionQueryCheck(
        **_source_and_destination(request),
        source_type=request.query.get("source-type") or "consul",
    )
    args = IntentionQueryRequest(check=wanted, **options)
    respond = headerless_builder(lambda allowed: {"Allowed": allowed})
    return read(request, "Intention.Check", args, respond)


# -- changes


_READ_ONLY = (
    "Precedence",
    "Hash",
    "CreatedAt",
    "UpdatedAt",
    "CreateIndex",
    "ModifyIndex",
)
_WRITABLE = shape_of(Intention, {}, without=_READ_ONLY).fields
# Other fields are accepted and ignored, so that clients can send back what they read.
_INTENTION = Shape(
    _WRITABLE | dict.fromkeys((*_READ_ONLY, "DefaultAddr", "DefaultPort"), ANY)
)


def _body(request: Request, prefix: str) -> Intention:
    fields = decode(request.body, _INTENTION, prefix)
    writable = {name: fields[name] for name in _WRITABLE if name in fields}
    for end in ("Source", "Destination"):
        namespace, slash, name = writable.get(f"{end}Name", "").partition("/")
        if slash:
            writable |= {f"{end}NS": namespace, f"{end}Name": name}
    return build(writable, Intention, prefix)


def _apply(request: Request, op: str, intention: Intention) -> HandlerResult:
    args = IntentionRequest(op=op, intention=intention, **write_options(request))
    if op in ("create", "update"):
        return call(request, "Intention.Apply", args, lambda new_id: {"ID": new_id})
    return call(request, "Intention.Apply", args, lambda _: True)


def upsert(request: Request) -> HandlerResult:
    """Create or update the intention for ``?source`` and ``?destination``."""
    given = _body(request, "Request decode failed: ")
    given = replace(given, id="", **_source_and_destination(request))
    return _apply(request, "upsert", given)


def remove(request: Request) -> HandlerResult:
    """Delete the intention for ``?source`` and ``?destination``, if it exists."""
    return _apply(request, "delete", Intention(**_source_and_destination(request)))


def _legacy_body(request: Request) -> Intention:
    try:
        return _body(request, "Failed to decode request body: ")
    except BadRequestError as error:
        raise ConsulError(str(error)) from None  # a 500 in Consul


def create(request: Request) -> HandlerResult:
    """Create an intention through the legacy API and return its ID."""
    return _apply(request, "create", _legacy_body(request))


def _id(request: Request) -> str:
    if not request.argument:
        raise BadRequestError("Missing intention ID")
    if len(request.argument) != _ID_LENGTH:
        raise BadRequestError(
            "failed config entry lookup: index error: UUID must be 36 characters"
        )
    return request.argument


_ID_LENGTH = 36


def one(request: Request) -> HandlerResult:
    """Return an intention by ID, or a 404."""
    args = IntentionQueryRequest(intention_id=_id(request), **read_options(request))
    return read(request, "Intention.Get", args, _one)


def update(request: Request) -> HandlerResult:
    """Replace an intention by ID."""
    return _apply(request, "update", replace(_legacy_body(request), id=_id(request)))


def delete(request: Request) -> HandlerResult:
    """Delete an intention by ID."""
    return _apply(request, "delete", Intention(id=_id(request)))
