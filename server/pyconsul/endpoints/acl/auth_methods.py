"""The endpoints that manage ACL auth methods and binding rules."""

from __future__ import annotations

import uuid
from asyncio import Future, ensure_future
from collections.abc import Iterable

from msgspec.structs import replace

from pyconsul.acl import oidc
from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.bindings import (
    BIND_TYPES,
    TEMPLATED_POLICY,
    bound_name,
    bound_template,
    check_selector,
    token_name,
)
from pyconsul.acl.kinds import AUTH_METHOD, BINDING_RULE
from pyconsul.endpoints.acl.common import (
    check_given_id,
    check_name,
    check_write,
    write_record,
)
from pyconsul.endpoints.acl.oidc_key import ensure_key
from pyconsul.endpoints.acl.records import RecordEndpoints
from pyconsul.endpoints.acl.tokens import TTL_MIN
from pyconsul.endpoints.authmethod.validators import (
    TYPES,
    check_issuer,
    sample_identity,
)
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then
from pyconsul.state.apply_acl_mesh import KEEP_GLOBAL_TOKENS
from pyconsul.state.tables.declared import AUTH_METHODS, BINDING_RULES
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodListStub,
    ACLAuthMethodSetRequest,
    ACLBindingRule,
    ACLBindingRuleListRequest,
    ACLBindingRuleSetRequest,
)
from pyconsul.types.durations import format_duration
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.messages import Reply

_NAME_MAX = 128


def find_method(server: Context, name: str) -> ACLAuthMethod | None:
    """Return the ACL auth method with this name, or ``None`` if it does not exist."""
    return server.state.table(AUTH_METHODS).find(name)


def _check_spelling(server: Context, name: str) -> None:
    """Reject a name that a Consul server would take for another method's name."""
    older = server.older_servers
    for other in server.state.table(AUTH_METHODS).all() if older.has_consul else ():
        if other.name != name and other.name.lower() == name.lower():
            names = (one.name for one in older.behind.values() if one.is_consul)
            consul = next(names, None)
            subject = f'server "{consul}" runs Consul, which' if consul else "Consul"
            raise BadRequestError(
                f"{subject} ignores case and would replace the auth method "
                f'"{other.name}"; choose another name'
                + ("" if consul else f", or, {older.BACKUP_REMEDY}")
            )


# -- auth methods


def write_method(
    server: Context, args: ACLAuthMethodSetRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``ACL.AuthMethodSet``: create or update an auth method and return it."""
    check_write(server, authz)
    given = args.auth_method
    check_name(given.name, "Auth Method", _NAME_MAX)
    existing = find_method(server, given.name)
    if existing is not None:
        given = replace(given, type=given.type or existing.type)
        if given.type != existing.type:
            raise ConsulError("the Type field of an Auth Method is immutable")
    _check_spelling(server, given.name)
    if given.type not in TYPES:
        known = " ".join(sorted(TYPES))
        raise ConsulError(f"Invalid Auth Method: Type should be one of: [{known}]")
    if given.token_locality not in ("", "local", "global"):
        raise ConsulError(
            "Invalid Auth Method: TokenLocality should be one of 'local' or 'global'"
        )
    options = server.options
    primary = options.primary_datacenter or options.datacenter
    if given.token_locality == "global" and options.datacenter != primary:
        raise ConsulError(
            "Invalid Auth Method: TokenLocality can be 'global' only in the "
            f'primary datacenter "{primary}"'
        )
    ttl = given.max_token_ttl
    shown = format_duration(ttl)
    if ttl and ttl < TTL_MIN:
        raise ConsulError(f"MaxTokenTTL {shown} cannot be less than 1m0s")
    try:
        sample = sample_identity(given)
    except ConsulError as error:
        raise ConsulError(f"Invalid Auth Method: {error}") from None
    try:
        token_name(given, sample)
    except ConsulError as error:
        raise ConsulError(f"Invalid Auth Method: TokenNameFormat: {error}") from None

    def written(reached: object) -> Future[Reply]:
        return then(write_record(server, AUTH_METHODS, given), Reply)

    checked = check_issuer(given, server.jwks_cache)
    if given.type == oidc.TYPE:
        checked = then(checked, lambda _: ensure_future(ensure_key(server)))
    return then(checked, written)


def _deletion_flags(server: Context, name: str) -> dict[str, bool]:
    """Deleting an auth method also deletes its binding rules and its tokens."""
    options = server.options
    primary = options.primary_datacenter or options.datacenter
    return {} if options.datacenter == primary else {KEEP_GLOBAL_TOKENS: True}


# -- binding rules


def _selected_rules(
    server: Context, args: ACLBindingRuleListRequest
) -> Iterable[ACLBindingRule]:
    table, method = server.state.table(BINDING_RULES), args.auth_method
    return table.where("AuthMethod", method) if method else table.all()


def write_rule(
    server: Context, args: ACLBindingRuleSetRequest, authz: Authorizer
) -> Future[Reply]:
    """``ACL.BindingRuleSet``: create or update a binding rule and return it."""
    check_write(server, authz)
    rule, table = args.binding_rule, server.state.table(BINDING_RULES)
    if rule.id:
        check_given_id(rule.id, "Binding Rule")
        existing = table.find(rule.id)
        if existing is None:
            raise ConsulError(f"cannot find binding rule {rule.id}")
        rule = replace(rule, auth_method=rule.auth_method or existing.auth_method)
        if rule.auth_method != existing.auth_method:
            raise ConsulError("the AuthMethod field of an Binding Rule is immutable")
    else:
        rule = replace(rule, id=str(uuid.uuid4()))
    if rule.bind_vars and not rule.bind_vars.name:
        rule = replace(rule, bind_vars=None)
    _check_rule(server, rule)
    return then(write_record(server, BINDING_RULES, rule), Reply)


def _check_rule(server: Context, rule: ACLBindingRule) -> None:
    """Validate a binding rule's auth method, selector, bind type and bind name.

    Raises ``ConsulError`` if one of these fields is invalid.
    """
    if not rule.auth_method:
        raise ConsulError("Invalid Binding Rule: no AuthMethod is set")
    method = find_method(server, rule.auth_method)
    if method is None:
        raise ConsulError(f'cannot find auth method with name "{rule.auth_method}"')
    try:
        check_selector(rule.selector, method.type)
    except ConsulError as error:
        raise ConsulError(
            f"invalid Binding Rule: Selector is invalid: {error}"
        ) from None
    if not rule.bind_type:
        raise ConsulError("Invalid Binding Rule: no BindType is set")
    if not rule.bind_name:
        raise ConsulError("Invalid Binding Rule: no BindName is set")
    if rule.bind_type not in BIND_TYPES:
        raise ConsulError(f'Invalid Binding Rule: unknown BindType "{rule.bind_type}"')
    if rule.bind_type == TEMPLATED_POLICY:
        try:
            bound_template(rule, sample_identity(method))
        except ConsulError as error:
            raise ConsulError(
                f"Invalid Binding Rule: invalid BindName or BindVars: {error}"
            ) from None
        return
    if rule.bind_vars:
        raise ConsulError(
            "Invalid Binding Rule: BindVars can be set only if BindType is "
            f"{TEMPLATED_POLICY}"
        )
    prefix = (
        "Invalid Binding Rule: invalid BindName or BindVars: "
        f'failed to validate bindType "{rule.bind_type}"'
    )
    try:
        name, is_valid = bound_name(
            rule.bind_type, rule.bind_name, sample_identity(method)
        )
    except ConsulError as error:
        raise ConsulError(f"{prefix}: error interpreting template: {error}") from None
    if not is_valid:
        raise ConsulError(f'{prefix}: invalid bind name: "{name}"')


# As in Consul 1.7, ``acl:read`` is enough to see ``ServiceAccountJWT``, because tools
# that detect configuration drift have only that permission.
_METHODS = RecordEndpoints(
    AUTH_METHOD,
    AUTH_METHODS,
    stub=ACLAuthMethodListStub,
    prepare_delete=_deletion_flags,
)
_RULES = RecordEndpoints(BINDING_RULE, BINDING_RULES, select=_selected_rules)

HANDLERS = {
    **_METHODS.handlers(),
    "ACL.AuthMethodSet": write_method,
    **_RULES.handlers(),
    "ACL.BindingRuleSet": write_rule,
}
