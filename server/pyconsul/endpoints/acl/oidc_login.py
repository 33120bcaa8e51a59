"""The endpoints that start and finish a login with an ``oidc`` auth method."""

from __future__ import annotations

import asyncio
import secrets
from asyncio import Future

from pyconsul.acl import oidc
from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.acl.common import check_enabled
from pyconsul.endpoints.acl.login import issue_token, login_method
from pyconsul.endpoints.acl.oidc_key import ensure_key, stored_key
from pyconsul.endpoints.authmethod.oidc_provider import USED_STATE
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then
from pyconsul.state.tables.declared import AUTH_METHODS, TOKENS
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodListStub,
    ACLOIDCAuthURLRequest,
    ACLOIDCCallbackRequest,
)
from pyconsul.types.errors import BadRequestError
from pyconsul.types.messages import DCSpecificRequest, Reply


def list_methods(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Reply:
    """``ACL.OIDCMethodList``: return the names that a login page can offer."""
    check_enabled(server)
    return Reply(
        [
            ACLAuthMethodListStub(name=method.name, display_name=method.display_name)
            for method in server.state.table(AUTH_METHODS).all()
            if method.type == oidc.TYPE
        ]
    )


def auth_url(
    server: Context, args: ACLOIDCAuthURLRequest, authz: Authorizer
) -> Future[Reply]:
    """``ACL.OIDCAuthURL``: return the provider's URL at which the user logs in."""
    method, config = _oidc_method(server, args.auth_method)
    if args.redirect_uri not in config.redirect_uris:
        raise BadRequestError(
            f'RedirectURI "{args.redirect_uri[:256]}" is not in the '
            f'AllowedRedirectURIs of the auth method "{method.name}"'
        )

    async def start() -> Reply:
        issuer = await server.jwks_cache.find(config)
        seed = secrets.token_bytes(oidc.SEED_BYTES)
        # A method from a snapshot of Consul Enterprise has no key yet.
        login_secrets = oidc.LoginSecrets(await ensure_key(server), seed)
        expires = int(server.clock.now_s()) + oidc.LOGIN_TTL_S
        login = oidc.PendingLogin(expires, args.redirect_uri, args.meta)
        state = login_secrets.seal(login, method, args.client_nonce)
        endpoint = issuer.endpoint("authorization_endpoint")
        return Reply(
            oidc.authorization_url(
                endpoint, config, login_secrets, args.redirect_uri, state
            )
        )

    return asyncio.ensure_future(start())


def callback(
    server: Context, args: ACLOIDCCallbackRequest, authz: Authorizer
) -> Future[Reply]:
    """``ACL.OIDCCallback``: exchange an authorization code for a new ACL token."""
    method, config = _oidc_method(server, args.auth_method)
    if not args.code:
        raise BadRequestError("Missing Code: pass the provider's code parameter")
    login_secrets, login = oidc.LoginSecrets.unseal(
        stored_key(server), args.state, method, args.client_nonce, server.clock.now_s()
    )
    accessor = login_secrets.accessor_id
    if server.state.table(TOKENS).find(accessor) is not None:
        raise BadRequestError(USED_STATE)
    identity = server.oidc_providers.identify(
        config,
        server.jwks_cache,
        login_secrets,
        args.code,
        login.redirect_uri,
        args.iss,
    )
    return then(
        asyncio.ensure_future(identity),
        lambda facts: issue_token(server, method, login.meta, facts, authz, accessor),
    )


def _oidc_method(server: Context, name: str) -> tuple[ACLAuthMethod, oidc.OidcConfig]:
    method = login_method(server, name)
    if method.type != oidc.TYPE:
        raise BadRequestError(
            f'The auth method "{method.name}" is not of the type oidc; log in with a '
            "bearer token"
        )
    return method, oidc.read_config(method.config)


HANDLERS = {
    "ACL.OIDCAuthURL": auth_url,
    "ACL.OIDCCallback": callback,
    "ACL.OIDCMethodList": list_methods,
}
