"""The ``ACL.Login`` and ``ACL.Logout`` endpoints.

A login exchanges an auth method credential for an ACL token, and a logout deletes that
token.
"""

from __future__ import annotations

import json
import uuid
from asyncio import Future

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.bindings import (
    NODE,
    POLICY,
    SERVICE,
    TEMPLATED_POLICY,
    IdentityAttributes,
    bound_name,
    bound_template,
    compile_selector,
    token_name,
    with_absent,
)
from pyconsul.acl.templates import templated_policies_of
from pyconsul.endpoints.acl.auth_methods import find_method
from pyconsul.endpoints.acl.common import check_enabled, find_by_name, propose_deletion
from pyconsul.endpoints.acl.tokens import find_token_by_secret, store
from pyconsul.endpoints.authmethod.http_client import ProviderError
from pyconsul.endpoints.authmethod.validators import identify, sample_identity
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then, then_shielded
from pyconsul.state.tables.declared import BINDING_RULES, POLICIES, ROLES, TOKENS
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLLoginParams,
    ACLLoginRequest,
    ACLLogoutRequest,
    ACLNodeIdentity,
    ACLServiceIdentity,
    ACLTemplatedPolicy,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
)
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    PermissionDeniedError,
)
from pyconsul.types.gotime import Time
from pyconsul.types.messages import Reply


def login(
    server: Context, args: ACLLoginRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``ACL.Login``: exchange a bearer token for a new ACL token.

    The auth method validates the bearer token. The matching binding rules decide which
    permissions the ACL token gets.
    """
    auth = args.auth or ACLLoginParams()
    method = login_method(server, auth.auth_method)

    def on_identified(facts: IdentityAttributes) -> Future[Reply]:
        server.logins.succeeded(method.name)
        return issue_token(server, method, auth.meta, facts, authz)

    def on_error(error: BaseException) -> BaseException:
        if isinstance(error, ProviderError):  # An invalid bearer token is no fault.
            server.logins.failed(method.name, error)
        return error

    # Bearer tokens read from files often end with a newline.
    bearer = auth.bearer_token.strip()
    return then(identify(method, bearer, server.jwks_cache), on_identified, on_error)


def login_method(server: Context, name: str) -> ACLAuthMethod:
    """Return the auth method that a login names; raises ``ConsulError``."""
    check_enabled(server)
    method = find_method(server, name)
    if method is None:
        raise AclNotFoundError(f'ACL not found: auth method "{name}" not found')
    return method


def issue_token(
    server: Context,
    method: ACLAuthMethod,
    meta: dict[str, str] | None,
    facts: IdentityAttributes,
    authz: Authorizer,
    accessor_id: str = "",
) -> Future[Reply]:
    """Create and store the ACL token for a client that an auth method has verified.

    ``facts`` holds the client's attributes, to which the binding rules are applied.
    Raises ``PermissionDeniedError`` if the rules grant nothing.
    """
    if find_method(server, method.name) != method:
        # The auth method changed during the external validation request.
        raise AclNotFoundError
    token = _apply_binding_rules(server, method, facts)
    if not (token.roles or token.policies or any(templated_policies_of(token))):
        raise PermissionDeniedError
    now = server.clock.now_ns()
    ttl = method.max_token_ttl
    token = replace(
        token,
        accessor_id=accessor_id or str(uuid.uuid4()),
        secret_id=str(uuid.uuid4()),
        description=_description(meta),
        auth_method=method.name,
        local=method.token_locality != "global",
        create_time=Time(now),
        expiration_time=Time(now + ttl) if ttl else None,
    )

    def stored(reply: Reply) -> Reply:
        # The caller lacks acl:write, so ``store`` redacted the new secret.
        return Reply(replace(reply.value, secret_id=token.secret_id))

    return then(store(server, token, authz), stored)


def _apply_binding_rules(
    server: Context, method: ACLAuthMethod, facts: IdentityAttributes
) -> ACLToken:
    """Return a new ACL token with the permissions that an auth method grants a login.

    ``facts`` holds the client's verified attributes, such as JWT claims. Each binding
    rule of ``method`` that matches them adds a role, a policy or an identity to the
    token.
    """
    roles: list[ACLTokenRoleLink] = []
    policies: list[ACLTokenPolicyLink] = []
    templated: list[ACLTemplatedPolicy] = []
    services: list[ACLServiceIdentity] = []
    nodes: list[ACLNodeIdentity] = []
    # An absent claim is an empty string in bind names, but is undefined in selectors.
    variables = with_absent(facts, sample_identity(method))
    for rule in server.state.table(BINDING_RULES).where("AuthMethod", method.name):
        if not compile_selector(rule.selector, method.type)(facts):
            continue
        if rule.bind_type == TEMPLATED_POLICY:
            templated.append(bound_template(rule, variables))
            continue
        name, is_valid = bound_name(rule.bind_type, rule.bind_name, variables)
        if not is_valid:
            raise ConsulError(f'invalid bind name: "{name}"')
        if rule.bind_type == SERVICE:
            services.append(ACLServiceIdentity(service_name=name))
        elif rule.bind_type == NODE:
            datacenter = server.options.datacenter
            nodes.append(ACLNodeIdentity(node_name=name, datacenter=datacenter))
        elif rule.bind_type == POLICY:
            if find_by_name(server, POLICIES, name):
                policies.append(ACLTokenPolicyLink(name=name))
        elif find_by_name(server, ROLES, name):
            roles.append(ACLTokenRoleLink(name=name))
    return ACLToken(
        name=_name(method, variables),
        roles=roles,
        policies=policies,
        templated_policies=templated,
        service_identities=services,
        node_identities=nodes,
    )


def _name(method: ACLAuthMethod, variables: IdentityAttributes) -> str:
    try:
        return token_name(method, variables)
    except ConsulError:  # A format that Consul stored must not prevent the login.
        return method.token_name_format


def _description(meta: dict[str, str] | None) -> str:
    text = "token created via login"
    if not meta:
        return text
    shown = json.dumps(meta, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    return f"{text}: {shown}"


def logout(server: Context, args: ACLLogoutRequest, authz: Authorizer) -> Future[Reply]:
    """``ACL.Logout``: delete the request's own token, which must come from a login."""
    check_enabled(server)
    token = find_token_by_secret(server, args.token) if args.token else None
    if token is None:
        raise AclNotFoundError
    if not token.auth_method:
        raise PermissionDeniedError("Permission denied: token wasn't created via login")
    done = propose_deletion(server, TOKENS, token.accessor_id)
    return then_shielded(done, lambda _: Reply(True))


HANDLERS = {"ACL.Login": login, "ACL.Logout": logout}
