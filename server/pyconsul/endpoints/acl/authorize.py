"""``ACL.Authorize`` and ``ACL.Explain``, which report a token's own permissions."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer, Decision
from pyconsul.acl.explanations import (
    deciding_sources,
    format_rule,
    permission_sources,
    suggest_rule,
)
from pyconsul.acl.rules import INTENTION, NAMED_RESOURCES, UNNAMED_RESOURCES, Level
from pyconsul.endpoints.acl.common import (
    check_enabled,
    read_with_links,
    record_read,
    with_policy_names,
)
from pyconsul.endpoints.acl.resolver import token_rules_of
from pyconsul.endpoints.acl.tokens import find_token_by_secret, roles_of, secret_item
from pyconsul.endpoints.context import Context
from pyconsul.lib.timeslice import LazyValue, SlicedWork, mapped
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types.acl import (
    ACLAuthorizationRequest,
    ACLAuthorizationResponse,
    ACLExplainRequest,
    ACLExplanation,
    RemoteACLAuthorizationRequest,
)
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import Reply

_REQUESTS_MAX = 64
_LEVELS = {"read": Level.READ, "list": Level.LIST, "write": Level.WRITE}


def authorize(
    server: Context, args: RemoteACLAuthorizationRequest, authz: Authorizer
) -> Reply:
    """``ACL.Authorize``: check each requested permission and return the results."""
    check_enabled(server)
    requests = args.requests or []
    if len(requests) > _REQUESTS_MAX:
        raise BadRequestError(
            f"Refusing to process more than {_REQUESTS_MAX} authorizations at once"
        )
    return Reply(
        [
            ACLAuthorizationResponse(
                resource=request.resource,
                segment=request.segment,
                access=request.access,
                allow=allows(authz, request),
            )
            for request in requests
        ]
    )


def allows(authz: Authorizer, one: ACLAuthorizationRequest) -> bool:
    """Return whether the token has the requested permission.

    Raises ``BadRequestError`` if the resource type or the access level is invalid.
    """
    if one.resource not in (*NAMED_RESOURCES, *UNNAMED_RESOURCES, INTENTION):
        raise BadRequestError(f'Invalid ACL resource requested: "{one.resource}"')
    level = _LEVELS.get(one.access.lower())
    if level is None or (level is Level.LIST and one.resource != "key"):
        raise BadRequestError(
            f"Invalid access level for {one.resource} resource: {one.access}"
        )
    if one.resource == INTENTION:
        check: Callable[[str], bool] = (
            authz.intention_write if level is Level.WRITE else authz.intention_read
        )
        return check(one.segment)
    return authz.decide(one.resource, one.segment).level >= level


def explain(server: Context, args: ACLExplainRequest, authz: Authorizer) -> Read:
    """``ACL.Explain``: explain why the request's token has or lacks a permission."""
    check_enabled(server)
    request = args.question
    if request.resource == INTENTION and request.segment == "*":
        raise BadRequestError(
            "intentions can be explained for one service only, not for '*'"
        )
    allow = allows(authz, request)
    decision = authz.decide(request.resource, request.segment)
    needs, replaces = "", False
    if not allow:
        level = _LEVELS[request.access.lower()]
        needs, replaces = suggest_rule(authz, request.resource, request.segment, level)
    explanation = ACLExplanation(
        allow=allow,
        rule=format_rule(decision.rule) if decision.rule else "",
        needs=needs,
        replaces=replaces,
    )
    work = mapped(
        _deciders(server, args, decision),
        lambda deciders: replace(explanation, decided_by=deciders),
    )
    read = read_with_links(server, TOKENS, LazyValue(work))
    token = find_token_by_secret(server, args.token)
    return record_read(server, read, secret_item(server, args.token), token)


def _deciders(
    server: Context, args: ACLExplainRequest, decision: Decision
) -> SlicedWork[list[str]]:
    token = find_token_by_secret(server, args.token)
    if token is None:
        return ["agent-local token"] if args.token else []
    roles = [
        replace(role, policies=with_policy_names(server, role.policies))
        for role in roles_of(server, token)
    ]
    token = replace(token, policies=with_policy_names(server, token.policies))
    sources = [
        (what, token_rules_of(server.state, source, server.options.datacenter))
        for what, source in permission_sources(token, roles)
    ]
    question = args.question
    return (
        yield from deciding_sources(
            decision, sources, question.resource, question.segment
        )
    )


HANDLERS = {"ACL.Authorize": authorize, "ACL.Explain": explain}
