"""Handlers for ``/v1/acl/``: auth methods, binding rules, login and logout."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from pyconsul.acl.kinds import AUTH_METHOD, BINDING_RULE
from pyconsul.acl.permissions import (
    ACL_READ,
    ACL_WRITE,
)
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import (
    ANY,
    DURATION,
    STRING,
    Shape,
    build,
    decode,
    map_of,
)
from pyconsul.http.reads import write_options
from pyconsul.http.routes.acl import token_json
from pyconsul.http.routes.acl_common import (
    READ_ONLY_FIELDS,
    TEMPLATE_VARIABLES,
    RecordRoutes,
    delete_one,
    write_one,
)
from pyconsul.http.routing import HandlerResult, Request, Routes, text_response
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodListStub,
    ACLBindingRule,
    ACLLoginParams,
    ACLLoginRequest,
    ACLLogoutRequest,
    ACLOIDCAuthURLRequest,
    ACLOIDCCallbackRequest,
)
from pyconsul.types.durations import format_duration

_METHOD = Shape(
    {
        "Name": STRING,
        "Type": STRING,
        "DisplayName": STRING,
        "Description": STRING,
        "MaxTokenTTL": DURATION,
        "TokenLocality": STRING,
        "TokenNameFormat": STRING,
        "Config": map_of(ANY, None),
        **READ_ONLY_FIELDS,
    }
)
_RULE = Shape(
    {
        "ID": STRING,
        "Description": STRING,
        "AuthMethod": STRING,
        "Selector": STRING,
        "BindType": STRING,
        "BindName": STRING,
        "BindVars": TEMPLATE_VARIABLES,
        **READ_ONLY_FIELDS,
    }
)
_LOGIN = Shape({"AuthMethod": STRING, "BearerToken": STRING, "Meta": map_of(STRING)})
_OIDC_AUTH_URL = Shape(
    {
        "AuthMethod": STRING,
        "RedirectURI": STRING,
        "ClientNonce": STRING,
        "Meta": map_of(STRING),
    }
)
_OIDC_CALLBACK = Shape(
    {
        "AuthMethod": STRING,
        "State": STRING,
        "Code": STRING,
        "ClientNonce": STRING,
        "Iss": STRING,
    }
)


def add_routes(routes: Routes) -> None:
    """Add the auth method, binding rule and login routes of an ACL-enabled agent."""
    routes.add("acl/auth-method", PUT=create_method, acl=ACL_WRITE)
    """
    PUT /v1/acl/auth-method
    Creates an auth method and returns it. The
    [guide](how-to/secure/auth-methods.md#auth-method-settings)
    describes the `Config` of each `Type`.
    Shared: dc
    Body: _METHOD
    Example: /v1/acl/auth-method {"Name": "ci", "Type": "jwt", "Config":
        {"JWTValidationPubKeys": [$PUBLIC_KEY_JSON], "JWTSupportedAlgs": ["ES256"]}}
    """
    routes.add(
        "acl/auth-method/",
        GET=_METHODS.read,
        PUT=_METHODS.update,
        DELETE=_METHODS.delete,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    )
    """
    GET /v1/acl/auth-method/{name}
    Returns an auth method with its configuration.
    Shared: blocking, consistency, dc
    Example: /v1/acl/auth-method/$AUTH_METHOD

    PUT /v1/acl/auth-method/{name}
    Replaces an auth method and returns it. The `Type` cannot change.
    Shared: dc
    Body: _METHOD
    Example: /v1/acl/auth-method/$AUTH_METHOD {"Type": "jwt", "MaxTokenTTL": "1h",
        "Config": {"JWTValidationPubKeys": [$PUBLIC_KEY_JSON]}}

    DELETE /v1/acl/auth-method/{name}
    Deletes an auth method with its binding rules and tokens. An unknown name gets
    status 404.
    Shared: dc
    Example: /v1/acl/auth-method/$AUTH_METHOD
    """
    routes.add("acl/auth-methods", GET=_METHODS.read_all, acl=ACL_READ)
    """
    GET /v1/acl/auth-methods
    Lists the auth methods.
    Shared: blocking, consistency, dc
    Example: /v1/acl/auth-methods
    """
    routes.add("acl/binding-rule", PUT=_RULES.create, acl=ACL_WRITE)
    """
    PUT /v1/acl/binding-rule
    Creates a binding rule and returns it. If the identity of a login matches
    `Selector`, the new token gets the role, identity or policy that `BindName` names.
    Shared: dc
    Body: _RULE
    Example: /v1/acl/binding-rule {"AuthMethod": "$AUTH_METHOD", "BindType": "service",
        "BindName": "orders"}
    """
    routes.add(
        "acl/binding-rule/",
        GET=_RULES.read,
        PUT=_RULES.update,
        DELETE=_RULES.delete,
        acl=ACL_READ,
        write_acl=ACL_WRITE,
    )
    """
    GET /v1/acl/binding-rule/{id}
    Returns a binding rule.
    Shared: blocking, consistency, dc
    Example: /v1/acl/binding-rule/$RULE_ID

    PUT /v1/acl/binding-rule/{id}
    Replaces a binding rule and returns it.
    Shared: dc
    Body: _RULE
    Example: /v1/acl/binding-rule/$RULE_ID {"AuthMethod": "$AUTH_METHOD", "BindType":
        "role", "BindName": "deployer"}

    DELETE /v1/acl/binding-rule/{id}
    Deletes a binding rule. Existing tokens keep the permissions that it granted. An
    unknown ID gets status 404.
    Shared: dc
    Example: /v1/acl/binding-rule/$RULE_ID
    """
    routes.add("acl/binding-rules", GET=_RULES.read_all, acl=ACL_READ)
    """
    GET /v1/acl/binding-rules
    Lists the binding rules.
    ?authmethod: Selects the rules of this auth method.
    Shared: blocking, consistency, dc
    Example: /v1/acl/binding-rules
    """
    routes.add("acl/login", POST=login, acl=rpc_acl("ACL.Login"))
    """
    POST /v1/acl/login
    Exchanges a bearer token for a new ACL token. At least one binding rule must match.
    Shared: dc
    Body: _LOGIN
    Example: /v1/acl/login {"AuthMethod": "$AUTH_METHOD", "BearerToken": "$JWT"}
    """
    routes.add("acl/logout", POST=logout, acl=rpc_acl("ACL.Logout"))
    """
    POST /v1/acl/logout
    Deletes the request's own token, which must have been created by a login.
    Shared: dc
    Example: /v1/acl/logout
    """
    routes.add("acl/oidc/auth-url", POST=oidc_auth_url, acl=rpc_acl("ACL.OIDCAuthURL"))
    """
    POST /v1/acl/oidc/auth-url
    Starts a login with an `oidc` auth method, and returns the provider's `AuthURL` to
    open in a browser. `ClientNonce` is an optional secret that the callback repeats.
    Shared: dc
    Body: _OIDC_AUTH_URL
    Example: /v1/acl/oidc/auth-url {"AuthMethod": "$OIDC_METHOD", "RedirectURI":
        "http://localhost:8550/oidc/callback"}
    """
    routes.add("acl/oidc/callback", POST=oidc_callback, acl=rpc_acl("ACL.OIDCCallback"))
    """
    POST /v1/acl/oidc/callback
    Exchanges the `state` and `code` that the provider sent to the `RedirectURI` for a
    new ACL token. At least one binding rule must match. Pass the response's `iss`
    parameter as `Iss`, or an empty string if it has none. Without `Iss`, the
    issuer check is skipped unless the auth method sets `OIDCRequireIss`. An invalid
    code or ID token gets status 400.
    Shared: dc
    Body: _OIDC_CALLBACK
    Example: /v1/acl/oidc/callback {"AuthMethod": "$OIDC_METHOD", "State": "$STATE",
        "Code": "$CODE", "Iss": ""}
    """


# -- auth methods


def _method_json(method: ACLAuthMethod | ACLAuthMethodListStub) -> dict[str, Any]:
    ttl = method.max_token_ttl
    members: dict[str, Any] = {
        "MaxTokenTTL": format_duration(ttl) if ttl else "",
        "Name": method.name,
        "Type": method.type,
        "DisplayName": method.display_name,
        "Description": method.description,
        "TokenLocality": method.token_locality,
        "TokenNameFormat": method.token_name_format,
    }
    members = {key: value for key, value in members.items() if value}
    if isinstance(method, ACLAuthMethod):
        members["Config"] = method.config
    return members | {
        "CreateIndex": method.create_index,
        "ModifyIndex": method.modify_index,
    }


_METHODS = RecordRoutes(AUTH_METHOD, ACLAuthMethod, _METHOD, _method_json)


def create_method(request: Request) -> HandlerResult:
    """Create an auth method."""
    return _METHODS.write(request, _METHODS.body(request))


# -- binding rules


def _rule_json(rule: ACLBindingRule) -> dict[str, Any]:
    return {
        "ID": rule.id,
        "Description": rule.description,
        "AuthMethod": rule.auth_method,
        "Selector": rule.selector,
        "BindType": rule.bind_type,
        "BindName": rule.bind_name,
        **({"BindVars": {"name": rule.bind_vars.name}} if rule.bind_vars else {}),
        "CreateIndex": rule.create_index,
        "ModifyIndex": rule.modify_index,
    }


_RULES = RecordRoutes(
    BINDING_RULE,
    ACLBindingRule,
    _RULE,
    _rule_json,
    filters=lambda request: {"auth_method": request.query.get("authmethod")},
)


# -- logins


def login(request: Request) -> HandlerResult:
    """Exchange an auth method's bearer token for a new ACL token."""
    prefix = "Failed to decode request body: "
    auth = build(decode(request.body, _LOGIN, prefix), ACLLoginParams)
    # Login needs no permission, so ignore the request's ACL token even if invalid.
    options = write_options(request) | {"token": ""}
    args = ACLLoginRequest(auth=auth, **options)
    return write_one(request, "ACL.Login", args, token_json)


def oidc_auth_url(request: Request) -> HandlerResult:
    """Start a login with an ``oidc`` auth method."""
    args = _oidc_request(request, _OIDC_AUTH_URL, ACLOIDCAuthURLRequest)
    return write_one(request, "ACL.OIDCAuthURL", args, lambda url: {"AuthURL": url})


def oidc_callback(request: Request) -> HandlerResult:
    """Exchange an OIDC provider's authorization code for a new ACL token."""
    args = _oidc_request(request, _OIDC_CALLBACK, ACLOIDCCallbackRequest)
    return write_one(request, "ACL.OIDCCallback", args, token_json)


def _oidc_request(request: Request, shape: Shape, kind: type[Struct]) -> Struct:
    args = build(decode(request.body, shape, "Failed to decode request body: "), kind)
    return replace(args, **write_options(request) | {"token": ""})


def logout(request: Request) -> HandlerResult:
    """Delete the request's own token, which must have been created by a login."""
    args = ACLLogoutRequest(**write_options(request))
    if not args.token:
        return text_response(401, "Supplied token does not exist")
    return delete_one(request, "ACL.Logout", args)
