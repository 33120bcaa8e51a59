"""Handlers for ``/v1/acl/``: tokens, policies, templated policies and roles."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.kinds import POLICY, ROLE, TOKEN
from pyconsul.acl.permissions import (
    ACL_READ,
    ACL_WRITE,
    authenticated,
)
from pyconsul.acl.rules import Level
from pyconsul.acl.templates import TEMPLATES, PolicyTemplate, is_for_service
from pyconsul.calls.acl_conflicts import ConflictingPolicies
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import (
    BOOL,
    DURATION,
    STRING,
    TIME,
    Shape,
    build,
    decode_list,
    list_of,
)
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.bodies.json_stream import array_stream
from pyconsul.http.reads import (
    array_builder,
    read,
    read_options,
    token_of,
    write_options,
)
from pyconsul.http.routes.acl_common import (
    READ_ONLY_FIELDS,
    TEMPLATE_VARIABLES,
    RecordRoutes,
    body_fields,
    path_id,
    read_one,
    with_acl_access,
    write_one,
)
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.lib.futures import then
from pyconsul.types.acl import (
    ACLAuthorizationRequest,
    ACLAuthorizationResponse,
    ACLBootstrapRequest,
    ACLExplainRequest,
    ACLExplanation,
    ACLPolicy,
    ACLPolicyListStub,
    ACLReplicationStatus,
    ACLRole,
    ACLTemplatedPolicy,
    ACLTemplatedPolicyVariables,
    ACLToken,
    ACLTokenGetRequest,
    ACLTokenListRequest,
    ACLTokenListStub,
    ACLTokenSetRequest,
    RemoteACLAuthorizationRequest,
    TokenResponse,
)
from pyconsul.types.errors import (
    NO_SUCH_TOKEN,
    AclNotFoundError,
    BadRequestError,
    ConsulError,
    is_acl_not_found,
)
from pyconsul.types.gotime import time_text
from pyconsul.types.messages import DCSpecificRequest, Reply

_FALSE = ("false", "f", "0")
_LINKS = list_of(Shape({"ID": STRING, "Name": STRING}))
_IDENTITIES = {
    "ServiceIdentities": list_of(
        Shape({"ServiceName": STRING, "Datacenters": list_of(STRING)})
    ),
    "NodeIdentities": list_of(Shape({"NodeName": STRING, "Datacenter": STRING})),
    "TemplatedPolicies": list_of(
        Shape(
            {
                "TemplateID": STRING,
                "TemplateName": STRING,
                "TemplateVariables": TEMPLATE_VARIABLES,
                "Datacenters": list_of(STRING),
            }
        )
    ),
}
_BOOTSTRAP = Shape({"BootstrapSecret": STRING})
_TOKEN = Shape(
    {
        "AccessorID": STRING,
        "SecretID": STRING,
        "Name": STRING,
        "Description": STRING,
        "Policies": _LINKS,
        "Roles": _LINKS,
        **_IDENTITIES,
        "Local": BOOL,
        "AuthMethod": STRING,
        "ExpirationTime": TIME,
        "ExpirationTTL": DURATION,
        **READ_ONLY_FIELDS,
    }
)
_POLICY = Shape(
    {
        "ID": STRING,
        "Name": STRING,
        "Description": STRING,
        "Rules": STRING,
        "Datacenters": list_of(STRING),
        **READ_ONLY_FIELDS,
    }
)
_ROLE = Shape(
    {
        "ID": STRING,
        "Name": STRING,
        "Description": STRING,
        "Policies": _LINKS,
        **_IDENTITIES,
        **READ_ONLY_FIELDS,
    }
)
_AUTHORIZATION_REQUEST = Shape(
    {"Resource": STRING, "Segment": STRING, "Access": STRING}
)


def add_routes(routes: Routes) -> None:
    """Add the token, policy and role routes, for an agent with ACLs enabled."""
    routes.add("acl/bootstrap", PUT=bootstrap, acl=rpc_acl("ACL.BootstrapTokens"))
    """
    PUT /v1/acl/bootstrap
    Creates the bootstrap token, which has the `global-management` policy. The request
    succeeds only once in a cluster; afterwards it returns 403. The secret is in the
    response's `SecretID`. The optional `BootstrapSecret`, a UUID, chooses that secret.
    Shared: dc
    Body: _BOOTSTRAP
    Example: /v1/acl/bootstrap
    """
    routes.add("acl/token", PUT=create_token, acl=ACL_WRITE)
    """
    PUT /v1/acl/token
    Creates a token and returns it. The servers generate `AccessorID` and `SecretID`
    unless the body sets them. A `Local` token is valid only in this datacenter.
    Shared: dc
    Body: _TOKEN
    Example: /v1/acl/token {"Description": "orders", "ServiceIdentities":
        [{"ServiceName": "orders"}], "ExpirationTTL": "24h"}
    """
    routes.add("acl/token/self", GET=own_token, acl=authenticated("the token to read"))
    """
    GET /v1/acl/token/self
    Returns the token that the request itself uses.
    Shared: blocking, consistency, dc
    Example: /v1/acl/token/self
    """
    routes.add(
        "acl/token/",
        GET=read_token,
        PUT=update_token,
        DELETE=_TOKENS.delete,
        acl=rpc_acl("ACL.TokenList"),
        write_acl=ACL_WRITE,
    )
    """
    GET /v1/acl/token/{accessor_id}
    Returns a token.
    ?expanded: Also returns the token's policies and roles in full.
    Shared: blocking, consistency, dc
    Example: /v1/acl/token/$ACCESSOR_ID

    PUT /v1/acl/token/{accessor_id}
    Replaces a token's description, policies, roles and identities, and returns the
    token. Omitted fields are cleared.
    Shared: dc
    Body: _TOKEN
    Example: /v1/acl/token/$ACCESSOR_ID {"Policies": [{"ID": "$POLICY_ID"}]}

    PUT /v1/acl/token/{accessor_id}/clone
    Creates a token with the same permissions as an existing token. The body can set a
    new `Description`.
    Shared: dc
    Example: /v1/acl/token/$ACCESSOR_ID/clone {"Description": "second deployment"}

    DELETE /v1/acl/token/{accessor_id}
    Deletes a token. An unknown ID gets status 404, and a token's secret ID gets 500.
    Shared: dc
    Example: /v1/acl/token/$ACCESSOR_ID
    """
    routes.add("acl/tokens", GET=list_tokens, acl=rpc_acl("ACL.TokenList"))
    """
    GET /v1/acl/tokens
    Lists the tokens.
    ?policy: Selects the tokens that are linked to this policy ID.
    ?role: Selects the tokens that are linked to this role ID.
    ?authmethod: Selects the tokens that this auth method created.
    ?servicename: Selects the tokens that have an identity for this service.
    Shared: blocking, consistency, dc
    Example: /v1/acl/tokens
    """
    routes.add("acl/replication", GET=replication, acl=rpc_acl("ACL.ReplicationStatus"))
    """
    GET /v1/acl/replication
    Returns the status of ACL replication from the primary datacenter.
    Shared: dc
    Example: /v1/acl/replication
    """
    routes.add("acl/policy", PUT=create_policy, acl=ACL_WRITE)
    r"""
    PUT /v1/acl/policy
    Creates a policy and returns it. `Name` must be unique. If `Datacenters` is set, the
    policy applies only in those datacenters. The write always goes to the primary
    datacenter.
    Body: _POLICY
    Example: /v1/acl/policy {"Name": "read-app", "Rules": "key_prefix \"app/\" { policy
        = \"read\" }"}
    """
    routes.add("acl/policy/name/", GET=_POLICIES.read_by_name, acl=ACL_READ)
    """
    GET /v1/acl/policy/name/{name}
    Returns the policy that has this name.
    Shared: blocking, consistency, dc
    Example: /v1/acl/policy/name/global-management
    """
    routes.add(
        "acl/policy/",
        GET=_POLICIES.read,
        PUT=_POLICIES.update,
        DELETE=_POLICIES.delete,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    )
    r"""
    GET /v1/acl/policy/{id}
    Returns a policy with its rules.
    Shared: blocking, consistency, dc
    Example: /v1/acl/policy/$POLICY_ID

    PUT /v1/acl/policy/{id}
    Replaces a policy and returns it. The write always goes to the primary datacenter.
    Body: _POLICY
    Example: /v1/acl/policy/$POLICY_ID {"Name": "read-operator", "Rules": "operator =
        \"read\""}

    DELETE /v1/acl/policy/{id}
    Deletes a policy, even if tokens or roles still use it. The write always goes to the
    primary datacenter. An unknown ID gets status 404.
    Example: /v1/acl/policy/$POLICY_ID
    """
    routes.add("acl/policies", GET=_POLICIES.read_all, acl=ACL_READ)
    """
    GET /v1/acl/policies
    Lists the policies without their rules.
    Shared: blocking, consistency, dc
    Example: /v1/acl/policies
    """
    routes.add("acl/templated-policies", GET=list_templates, acl=ACL_READ)
    """
    GET /v1/acl/templated-policies
    Returns the built-in policy templates, keyed by name.
    Example: /v1/acl/templated-policies
    """
    routes.add("acl/templated-policy/name/", GET=read_template, acl=ACL_READ)
    """
    GET /v1/acl/templated-policy/name/{name}
    Returns a policy template and the schema of its variables.
    Example: /v1/acl/templated-policy/name/builtin/service
    """
    routes.add("acl/templated-policy/preview/", POST=preview_template, acl=ACL_READ)
    """
    POST /v1/acl/templated-policy/preview/{name}
    Returns the policy that a template produces for the variables in the body.
    Body: TEMPLATE_VARIABLES
    Example: /v1/acl/templated-policy/preview/builtin/service {"Name": "orders"}
    """
    routes.add("acl/role", PUT=_ROLES.create, acl=ACL_WRITE)
    """
    PUT /v1/acl/role
    Creates a role and returns it. `Name` must be unique. The write always goes to the
    primary datacenter.
    Body: _ROLE
    Example: /v1/acl/role {"Name": "deployer", "Policies": [{"ID": "$POLICY_ID"}]}
    """
    routes.add("acl/role/name/", GET=_ROLES.read_by_name, acl=ACL_READ)
    """
    GET /v1/acl/role/name/{name}
    Returns the role that has this name.
    Shared: blocking, consistency, dc
    Example: /v1/acl/role/name/$ROLE_NAME
    """
    routes.add(
        "acl/role/",
        GET=_ROLES.read,
        PUT=_ROLES.update,
        DELETE=_ROLES.delete,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    )
    """
    GET /v1/acl/role/{id}
    Returns a role.
    Shared: blocking, consistency, dc
    Example: /v1/acl/role/$ROLE_ID

    PUT /v1/acl/role/{id}
    Replaces a role and returns it. The write always goes to the primary datacenter.
    Body: _ROLE
    Example: /v1/acl/role/$ROLE_ID {"Name": "orders", "ServiceIdentities":
        [{"ServiceName": "orders"}]}

    DELETE /v1/acl/role/{id}
    Deletes a role, even if tokens still use it. The write always goes to the primary
    datacenter. An unknown ID gets status 404.
    Example: /v1/acl/role/$ROLE_ID
    """
    routes.add("acl/roles", GET=_ROLES.read_all, acl=ACL_READ)
    """
    GET /v1/acl/roles
    Lists the roles.
    ?policy: Selects the roles that are linked to this policy ID.
    Shared: blocking, consistency, dc
    Example: /v1/acl/roles
    """
    routes.add("internal/acl/authorize", POST=authorize, acl=rpc_acl("ACL.Authorize"))
    """
    POST /v1/internal/acl/authorize
    Returns whether the request's token has each permission. The body is an array of
    permissions, and the response adds `Allow` to each.
    Shared: dc
    Body: _AUTHORIZATION_REQUEST
    Example: /v1/internal/acl/authorize [{"Resource": "key", "Segment": "app/",
        "Access": "read"}]
    """
    conflicts = partial(list_conflicts, ConflictingPolicies())
    routes.add("internal/acl/conflicts", GET=conflicts, acl=ACL_READ)
    """
    GET /v1/internal/acl/conflicts
    Lists the names of the policies that repeat an attribute with different values, for
    `pyconsul doctor`. This endpoint is a pyconsul extension.
    Example: /v1/internal/acl/conflicts
    """
    routes.add("acl/explain", GET=explain, acl=rpc_acl("ACL.Explain"))
    """
    GET /v1/acl/explain
    Returns whether the request's token has a given permission, and which ACL rule
    allows or denies the access. This endpoint is a pyconsul extension.
    ?resource: Required. The resource type, such as `key` or `service`.
    ?segment: The name of the key, service or other resource.
    ?access: Required. `read`, `list` or `write`.
    Shared: blocking, consistency, dc
    Example: /v1/acl/explain?resource=key&segment=app/port&access=write
    """


# -- JSON representations


def _encode_hash(value: bytes) -> str | None:
    return b64encode(value).decode() if value else None


def _identities(record: ACLToken | ACLTokenListStub | ACLRole) -> dict[str, Any]:
    services = [
        {"ServiceName": identity.service_name}
        | ({"Datacenters": identity.datacenters} if identity.datacenters else {})
        for identity in record.service_identities or ()
    ]
    nodes = [
        {"NodeName": identity.node_name, "Datacenter": identity.datacenter}
        for identity in record.node_identities or ()
    ]
    members = {
        "ServiceIdentities": services,
        "NodeIdentities": nodes,
        "TemplatedPolicies": list(
            map(_templated_json, record.templated_policies or ())
        ),
    }
    return _without_empty(members, *members)


def _templated_json(policy: ACLTemplatedPolicy) -> dict[str, Any]:
    members = {
        "TemplateID": policy.template_id,
        "TemplateName": policy.template_name,
        "TemplateVariables": policy.variable and {"name": policy.variable},
        "Datacenters": policy.datacenters,
    }
    return _without_empty(members, *members)


def _hash_and_indexes(record: Any) -> dict[str, Any]:
    return {
        "Hash": _encode_hash(record.hash),
        "CreateIndex": record.create_index,
        "ModifyIndex": record.modify_index,
    }


def _without_empty(members: Mapping[str, Any], *fields: str) -> dict[str, Any]:
    return {key: value for key, value in members.items() if value or key not in fields}


def token_json(token: ACLToken | ACLTokenListStub) -> dict[str, Any]:
    """Return the API representation of an ACL token."""
    end = token.expiration_time
    members = {
        "AccessorID": token.accessor_id,
        "SecretID": token.secret_id,
        "Name": token.name,
        "Description": token.description,
        "Policies": [{"ID": p.id, "Name": p.name} for p in token.policies or ()],
        "Roles": [{"ID": r.id, "Name": r.name} for r in token.roles or ()],
        **_identities(token),
        "Rules": getattr(token, "rules", ""),
        "Local": token.local,
        "AuthMethod": token.auth_method,
        "ExpirationTime": time_text(end) if end else "",
        "CreateTime": time_text(token.create_time),
        **_hash_and_indexes(token),
        "Legacy": getattr(token, "legacy", False),
    }
    return _without_empty(
        members,
        "Name",
        "Policies",
        "Roles",
        "Rules",
        "AuthMethod",
        "ExpirationTime",
        "Legacy",
    )


def policy_json(policy: ACLPolicy) -> dict[str, Any]:
    """Return the API representation of an ACL policy."""
    members = {
        "ID": policy.id,
        "Name": policy.name,
        "Description": policy.description,
        "Rules": policy.rules,
        "Datacenters": policy.datacenters,
        **_hash_and_indexes(policy),
    }
    return _without_empty(members, "Datacenters")


def role_json(role: ACLRole) -> dict[str, Any]:
    """Return the API representation of an ACL role."""
    members = {
        "ID": role.id,
        "Name": role.name,
        "Description": role.description,
        "Policies": [{"ID": p.id, "Name": p.name} for p in role.policies or ()],
        **_identities(role),
        **_hash_and_indexes(role),
    }
    return _without_empty(members, "Policies")


def _stub_json(policy: ACLPolicyListStub) -> dict[str, Any]:
    return {
        "ID": policy.id,
        "Name": policy.name,
        "Description": policy.description,
        "Datacenters": policy.datacenters,
        **_hash_and_indexes(policy),
    }


_TOKENS = RecordRoutes(TOKEN, ACLToken, _TOKEN, token_json)
_POLICIES = RecordRoutes(POLICY, ACLPolicy, _POLICY, policy_json, _stub_json)
_ROLES = RecordRoutes(
    ROLE,
    ACLRole,
    _ROLE,
    role_json,
    filters=lambda request: {"policy": request.query.get("policy")},
)


# -- tokens


def bootstrap(request: Request) -> HandlerResult:
    """Create the ACL bootstrap token and return it.

    The response has the token's secret in both the ``SecretID`` and ``ID`` fields.
    """
    given = body_fields(request, _BOOTSTRAP, "Request") if request.body else {}
    secret: str = given.get("BootstrapSecret") or ""
    args = ACLBootstrapRequest(bootstrap_secret=secret, **write_options(request))

    def to_json(token: ACLToken) -> dict[str, Any]:
        if secret not in ("", token.secret_id):
            raise ConsulError(
                "the leader ignored BootstrapSecret; upgrade the servers, reset the "
                "ACL bootstrap, and bootstrap again"
            )
        return {"ID": token.secret_id, **token_json(token)}

    return write_one(request, "ACL.BootstrapTokens", args, to_json)


def _write_token(request: Request, args: ACLTokenSetRequest) -> HandlerResult:
    return write_one(request, "ACL.TokenSet", args, token_json)


def create_token(request: Request) -> HandlerResult:
    """Create an ACL token."""
    options = write_options(request)
    args = ACLTokenSetRequest(acl_token=_TOKENS.body(request), create=True, **options)
    return _write_token(request, args)


def _expanded_json(response: TokenResponse) -> dict[str, Any]:
    if not response.resolved_by_agent:
        raise ConsulError("?expanded is not supported by the server; upgrade it first")
    return {
        "ExpandedPolicies": list(map(policy_json, response.expanded_policies or ())),
        "ExpandedRoles": list(map(role_json, response.expanded_roles or ())),
        "NamespaceDefaultPolicyIDs": None,
        "NamespaceDefaultRoleIDs": None,
        "AgentACLDefaultPolicy": response.default_policy,
        "AgentACLDownPolicy": response.down_policy,
        "ResolvedByAgent": response.resolved_by_agent,
    }


def _read_token(request: Request, args: ACLTokenGetRequest) -> HandlerResult:
    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        response: TokenResponse = reply.value
        if response.token is None:
            raise AclNotFoundError(NO_SUCH_TOKEN)
        expansion = _expanded_json(response) if args.expanded else {}
        return json_response(request, token_json(response.token) | expansion, headers)

    return read(request, "ACL.TokenRead", args, respond)


def own_token(request: Request) -> HandlerResult:
    """Return the ACL token that the request itself uses."""
    options = read_options(request)
    if not options["token"]:
        raise AclNotFoundError(NO_SUCH_TOKEN)
    args = ACLTokenGetRequest(
        token_id=options["token"], token_id_type="secret", **options
    )

    def reword(error: BaseException) -> BaseException:
        # An unknown secret fails before the read, when the request is authorized.
        is_unknown = is_acl_not_found(error)
        return AclNotFoundError(NO_SUCH_TOKEN) if is_unknown else error

    try:
        return then(_read_token(request, args), lambda response: response, reword)
    except ConsulError as error:
        raise reword(error) from None


def read_token(request: Request) -> HandlerResult:
    """Return an ACL token by its accessor ID; ``?expanded`` adds its policies."""
    query = request.query
    args = ACLTokenGetRequest(
        token_id=path_id(request, "token", "AccessorID"),
        token_id_type="accessor",
        expanded="expanded" in query and query.get("expanded").lower() not in _FALSE,
        **read_options(request),
    )
    return _read_token(request, args)


def update_token(request: Request) -> HandlerResult:
    """Update an ACL token, or clone it if the path ends in ``/clone``."""
    accessor = path_id(request, "token", "AccessorID").removesuffix("/clone")
    options, token = write_options(request), _TOKENS.body(request)
    if accessor != request.argument:
        clone = ACLToken(accessor_id=accessor, description=token.description)
        args = ACLTokenSetRequest(acl_token=clone, **options)
        return write_one(request, "ACL.TokenClone", args, token_json)
    if token.accessor_id not in ("", accessor):
        raise BadRequestError("Token Accessor ID in URL and payload do not match")
    token = replace(token, accessor_id=accessor)
    args = ACLTokenSetRequest(acl_token=token, **options)
    return _write_token(request, args)


_tokens = array_builder(token_json)


def list_tokens(request: Request) -> HandlerResult:
    """List ACL tokens, optionally filtered by policy, role, auth method or service."""
    query = request.query
    service = query.get("servicename")
    args = ACLTokenListRequest(
        include_local=True,
        include_global=True,
        policy=query.get("policy"),
        role=query.get("role"),
        auth_method=query.get("authmethod"),
        service_name=service,
        **read_options(request),
    )

    def respond(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
        if not service:
            return _tokens(request, reply, headers)
        # Older servers ignore the service name.
        tokens = [token for token in reply.value if is_for_service(token, service)]
        return array_stream(tokens, token_json).respond(request, headers)

    return read(request, "ACL.TokenList", args, respond)


def replication(request: Request) -> HandlerResult:
    """Return the status of ACL replication from the primary datacenter."""

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        status: ACLReplicationStatus = reply.value
        members = {
            "Enabled": status.enabled,
            "Running": status.running,
            "SourceDatacenter": status.source_datacenter,
            "ReplicationType": status.replication_type,
            "ReplicatedIndex": status.replicated_index,
            "ReplicatedRoleIndex": status.replicated_role_index,
            "ReplicatedTokenIndex": status.replicated_token_index,
            "LastSuccess": time_text(status.last_success),
            "LastError": time_text(status.last_error),
            "LastErrorMessage": status.last_error_message,
        }
        return json_response(request, members)

    # Only the leader replicates.
    args = replace(DCSpecificRequest(**read_options(request)), allow_stale=False)
    return read(request, "ACL.ReplicationStatus", args, respond)


# -- policies


def create_policy(request: Request) -> HandlerResult:
    """Create an ACL policy."""
    policy = _POLICIES.body(request)
    if policy.id:
        raise BadRequestError("Cannot specify the ID when creating a new policy")
    return _POLICIES.write(request, policy)


# -- templated policies


def _template_json(template: PolicyTemplate) -> dict[str, str]:
    return {
        "TemplateName": template.name,
        "Schema": template.schema,
        "Template": template.text,
        "Description": template.description,
    }


def list_templates(request: Request) -> HandlerResult:
    """Return the built-in policy templates by name."""
    by_name = {name: _template_json(TEMPLATES[name]) for name in sorted(TEMPLATES)}
    return with_acl_access(request, Level.READ, lambda: json_response(request, by_name))


def read_template(request: Request) -> HandlerResult:
    """Return a built-in policy template."""

    def respond() -> Response:
        name = request.argument
        if name not in TEMPLATES:
            raise BadRequestError(f"Invalid templated policy Name: {name}")
        return json_response(request, _template_json(TEMPLATES[name]))

    return with_acl_access(request, Level.READ, respond)


def preview_template(request: Request) -> HandlerResult:
    """Render a built-in ACL policy template and return the resulting policy.

    The request body has the template's variables.
    """

    def respond() -> Response:
        name = request.argument
        if name not in TEMPLATES:
            raise BadRequestError(f'templated policy "{name}" does not exist')
        given = request.body and body_fields(request, TEMPLATE_VARIABLES, "Variables")
        variable = build(given or {}, ACLTemplatedPolicyVariables).name
        try:
            TEMPLATES[name].check_variable(variable)
        except ConsulError as error:
            raise BadRequestError(str(error)) from None
        return json_response(request, policy_json(TEMPLATES[name].render(variable)))

    return with_acl_access(request, Level.READ, respond)


# -- authorization checks


def authorize(request: Request) -> HandlerResult:
    """Return whether the request's token has each permission listed in the body."""
    decoded = decode_list(
        request.body,
        _AUTHORIZATION_REQUEST,
        "Failed to decode request body: ",
    )
    args = RemoteACLAuthorizationRequest(
        requests=build(decoded, list[ACLAuthorizationRequest]), **read_options(request)
    )

    def to_json(decisions: list[ACLAuthorizationResponse]) -> list[dict[str, Any]]:
        return [
            _without_empty(
                {
                    "Resource": decision.resource,
                    "Segment": decision.segment,
                    "Access": decision.access,
                    "Allow": decision.allow,
                },
                "Segment",
            )
            for decision in decisions
        ]

    return write_one(request, "ACL.Authorize", args, to_json)


def list_conflicts(finder: ConflictingPolicies, request: Request) -> HandlerResult:
    """Return the names of the policies that repeat an attribute."""
    names = asyncio.ensure_future(finder.names(request.app.caller, token_of(request)))
    return then(names, lambda found: json_response(request, found))


def explain(request: Request) -> HandlerResult:
    """Return whether the request's token has a permission, and the deciding rule."""
    query = request.query
    question = ACLAuthorizationRequest(
        resource=query.get("resource") or "",
        segment=query.get("segment") or "",
        access=query.get("access") or "",
    )
    args = ACLExplainRequest(question=question, **read_options(request))

    def to_json(explanation: ACLExplanation) -> dict[str, Any]:
        return {
            "Resource": question.resource,
            "Segment": question.segment,
            "Access": question.access,
            "Allow": explanation.allow,
            "Rule": explanation.rule,
            "DecidedBy": explanation.decided_by or [],
            "Needs": explanation.needs,
            "Replaces": explanation.replaces,
        }

    return read_one(request, "ACL.Explain", args, to_json, "token")
