"""Handlers for ``/v1/acl/advice`` and ``/v1/connect/intentions/advice``."""

from __future__ import annotations

import math
from typing import Any

from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import STRING, Shape, decode
from pyconsul.http.reads import call, read_options
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.advice import DEFAULT_WINDOW_DAYS, AdviceRequest
from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul.types.errors import BadRequestError

_CHECK = Shape({"AccessorID": STRING, "Rules": STRING}, go_type="AdviceCheckRequest")
_DAY = 86_400 * SECOND


def _call(request: Request, method: str, **fields: Any) -> HandlerResult:
    query = request.query
    min_days = query.get("min-days") or "1"
    if not (min_days.isascii() and min_days.isdigit() and len(min_days) < 6):
        raise BadRequestError("min-days must be a whole number, such as 2")
    try:
        window = query.get("window")
        days = (
            math.ceil(parse_duration(window, days=True) / _DAY)
            if window
            else DEFAULT_WINDOW_DAYS
        )
    except DurationError:
        raise BadRequestError("window must be a duration, such as 672h") from None
    args = AdviceRequest(
        window_days=days,
        min_days=int(min_days),
        deny_rest="deny-rest" in query and query.get("deny-rest") != "false",
        **fields,
        **read_options(request),
    )
    return call(request, method, args)


"""
Shared parameters: advice
?window: The period of recorded usage on which least-privilege advice is based. The
    duration is rounded up to whole UTC days. The default is `672h`.
?min-days: The minimum number of days on which a rule must have been used to appear in
    the proposed ACL policy.
?deny-rest: Adds `deny` rules to the proposed ACL policy, so that it denies everything
    that it does not explicitly allow.
"""


def list_advice(request: Request) -> HandlerResult:
    """Summarize the least-privilege advice for every token with recorded activity."""
    return _call(request, "ACL.AdviceList")


def read_advice(request: Request) -> HandlerResult:
    """Return the proposed policy of one token, with the evidence for each rule."""
    return _call(request, "ACL.AdviceRead", accessor_id=request.argument)


def check_rules(request: Request) -> HandlerResult:
    """Return the permissions that a token used and the given rules would not allow."""
    fields = decode(request.body, _CHECK, "Request decode failed: ")
    return _call(
        request,
        "ACL.AdviceCheck",
        accessor_id=fields.get("AccessorID", ""),
        rules=fields.get("Rules", ""),
    )


def intention_advice(request: Request) -> HandlerResult:
    """Return proposed intentions that allow only the known service connections."""
    return _call(request, "Intention.Advice")


def add_routes(routes: Routes) -> None:
    """Add the routes for least-privilege advice.

    They also work while ACLs are disabled, so that operators can prepare policies.
    """
    routes.add("acl/advice", GET=list_advice, acl=rpc_acl("ACL.AdviceList"))
    """
    GET /v1/acl/advice
    Summarizes the [least-privilege advice](how-to/secure/least-privilege.md) for each
    token that has recorded uses. The advice endpoints are pyconsul extensions.
    Shared: dc, advice
    Example: /v1/acl/advice
    """
    routes.add("acl/advice/", GET=read_advice, acl=rpc_acl("ACL.AdviceRead"))
    """
    GET /v1/acl/advice/{accessor_id}
    Returns a proposed least-privilege policy for a token. In the response, `Rules` is
    the policy and `Evidence` supports each rule. `Refused` lists the requests that ACLs
    denied. The response also has `Warnings`. The status is 404 if the token has no
    recorded uses.
    Shared: dc, advice
    Example: /v1/acl/advice/$ACCESSOR_ID?window=168h
    """
    routes.add("acl/advice/check", PUT=check_rules, acl=rpc_acl("ACL.AdviceCheck"))
    r"""
    PUT /v1/acl/advice/check
    Tests the ACL rules in the body's `Rules` against a token's recorded requests, and
    returns the requests that the rules would not allow. It changes nothing.
    Shared: dc, advice
    Body: _CHECK
    Example: /v1/acl/advice/check {"AccessorID": "$ACCESSOR_ID", "Rules": "operator =
        \"read\""}
    """
    routes.add(
        "connect/intentions/advice",
        GET=intention_advice,
        acl=rpc_acl("Intention.Advice"),
    )
    """
    GET /v1/connect/intentions/advice
    Proposes intentions that allow each mesh connection that is declared as an upstream
    or was observed.
    Shared: dc, advice
    Example: /v1/connect/intentions/advice
    """
