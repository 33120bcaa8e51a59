"""Handlers for ``/v1/overrides`` and ``/v1/override/``."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.permissions import BY_INSTANCE, OVERRIDE_WRITE
from pyconsul.http.bodies.decoding import (
    BOOL,
    INT,
    STRING,
    TIME,
    UINT,
    Shape,
    decode_as,
    list_of,
)
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.bodies.numbers import NumberError, parse_uint
from pyconsul.http.reads import (
    array_builder,
    call,
    read,
    read_options,
    required_argument,
    switch_parameter,
    write_options,
)
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.types.errors import INVALID_OVERRIDE, BadRequestError
from pyconsul.types.gotime import time_text
from pyconsul.types.messages import Reply
from pyconsul.types.overrides.records import (
    ListedOverride,
    Override,
    OverrideQuery,
    OverrideRequest,
    OverrideResult,
)

_RULE = Shape(
    {
        **dict.fromkeys(("Service", "Node", "ServiceID", "Tag"), STRING),
        "Drain": BOOL,
        "AddTags": list_of(STRING),
        "RemoveTags": list_of(STRING),
        "Weight": INT,
        "Reason": STRING,
    }
)
_READ_RULE = Shape(
    _RULE.fields
    | {"Name": STRING, "NodeID": STRING, "ModifyTime": TIME}
    | dict.fromkeys(("CreateIndex", "ModifyIndex", "Matches"), UINT)
)
"""Also accepts the read-only fields, so that a client can write what it has read."""
_NO_NAME = "Missing override name"


def add_routes(routes: Routes) -> None:
    """Add the routes of overrides."""
    routes.add("overrides", GET=list_rules, acl=BY_INSTANCE)
    """
    GET /v1/overrides
    Lists the [overrides](how-to/use/overrides.md), each with its `ModifyTime`, its
    number of `Matches` that the token can read, and the `NodeID` that its node had.
    ?service: Selects the rules that name this service or match one of its instances.
    ?node: Does the same for a node.
    ?service-id: Does the same for an instance ID.
    Shared: blocking, consistency, dc
    Example: /v1/overrides
    """
    routes.add(
        "override/",
        GET=get,
        PUT=put,
        DELETE=delete,
        acl=BY_INSTANCE,
        write_acl=OVERRIDE_WRITE,
    )
    """
    GET /v1/override/{name}
    Returns a rule.
    Shared: blocking, consistency, dc
    Example: /v1/override/orders-live

    PUT /v1/override/{name}
    Creates or replaces a rule. The response has the `Override`, the number of `Changed`
    instances that the token can read, and up to 100 `Changes`. It lists the services
    and tags that have no healthy instance left in `Unavailable`, and those that have no
    passing one in `OnlyWarning`. `KeptTags` lists the tags that the rule no longer
    adds, but that instances have registered.
    ?cas: The rule's `ModifyIndex`, or 0 for a new rule. If it differs, `Applied` is
        false.
    ?dry-run: Returns the response without writing.
    Shared: dc
    Body: _RULE
    Example: /v1/override/canary {"Service": "web", "Tag": "canary", "Weight": 5}

    DELETE /v1/override/{name}
    Deletes a rule, and responds like `PUT`. `Override` is null if there was none.
    ?cas: The rule's `ModifyIndex`.
    ?dry-run: Returns the response without deleting.
    Shared: dc
    Example: /v1/override/canary
    """


def _rule_dict(listed: ListedOverride) -> dict[str, Any]:
    rule = listed.rule
    return msgspec.to_builtins(rule) | {
        "AddTags": rule.add_tags or [],
        "RemoveTags": rule.remove_tags or [],
        "ModifyTime": time_text(rule.modify_time),
        "Matches": listed.matches,
    }


_rules = array_builder(_rule_dict)


def list_rules(request: Request) -> HandlerResult:
    """List the rules."""
    args = OverrideQuery(
        service=request.query.get("service"),
        node=request.query.get("node"),
        service_id=request.query.get("service-id"),
        **read_options(request),
    )
    return read(request, "Override.List", args, _rules)


def get(request: Request) -> HandlerResult:
    """Return one rule."""
    name = required_argument(request, _NO_NAME)
    args = OverrideQuery(name=name, **read_options(request))
    return read(request, "Override.List", args, _one_rule)


def _one_rule(request: Request, reply: Reply, headers: bytes) -> Response:
    if not reply.value:
        return Response(404, headers=headers)
    return json_response(request, _rule_dict(reply.value[0]), headers)


def put(request: Request) -> HandlerResult:
    """Create or replace a rule."""
    return _apply(request, decode_as(request.body, _READ_RULE, Override), False)


def delete(request: Request) -> HandlerResult:
    """Delete a rule."""
    return _apply(request, Override(), True)


def _apply(request: Request, rule: Override, is_deletion: bool) -> HandlerResult:
    name, query = required_argument(request, _NO_NAME), request.query
    if rule.name.lower() not in ("", name.lower()):
        raise BadRequestError(f"{INVALID_OVERRIDE}Name must match the name in the path")
    try:
        index = parse_uint(query.get("cas")) if "cas" in query else 0
    except NumberError:
        raise BadRequestError("Invalid cas: use a ModifyIndex or 0") from None
    args = OverrideRequest(
        override=replace(rule, name=name, modify_time=0, modify_index=index),
        delete=is_deletion,
        cas="cas" in query,
        dry_run=switch_parameter(request, "dry-run"),
        **write_options(request),
    )
    return call(request, "Override.Apply", args, _result_dict)


def _result_dict(result: OverrideResult) -> dict[str, Any]:
    rule = result.override and _rule_dict(result.override)
    return msgspec.to_builtins(result) | {"Override": rule}
