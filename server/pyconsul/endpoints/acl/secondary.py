"""ACL token resolution and request routing in secondary datacenters.

Policies, roles and global tokens are written in the primary datacenter and replicated
from there (``replication.py``). Local tokens require ``acl.enable_token_replication``,
because a datacenter that resolves tokens from its own state also needs the global
tokens. Without that setting, and until the first replication completes, tokens are
resolved by the primary.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Mapping
from typing import Any, Final

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.builtin_policies import MANAGEMENT_ID
from pyconsul.calls.acl_cache import CachingAclResolver
from pyconsul.endpoints.acl.replication import tokens_are_replicated
from pyconsul.endpoints.acl.resolver import ANONYMOUS, TokenResolver
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.acl import ACLToken, ACLTokenGetRequest, ACLTokenSetRequest
from pyconsul.types.errors import AclNotFoundError, ConsulError, NoLeaderError
from pyconsul.types.messages import Cell

DISABLED: Final = "Local tokens are disabled: they need acl.enable_token_replication"


def _resolves_locally(state: StateStore, secret: str) -> bool:
    """Return whether this datacenter can validate a token without the primary."""
    tokens = state.table(TOKENS).where("SecretID", secret or ANONYMOUS)
    return bool(tokens) or tokens_are_replicated(state)


def _as_retryable(error: BaseException) -> BaseException:
    return NoLeaderError() if isinstance(error, AclNotFoundError) else error


class SecondaryAclResolver:
    """A ``Resolver`` that uses local state and falls back to the primary datacenter."""

    def __init__(
        self,
        state: StateStore,
        own: TokenResolver,
        primary: CachingAclResolver,
        has_caught_up: Callable[[], bool] = lambda: True,
    ) -> None:
        self._has_caught_up = has_caught_up
        self._state = state
        self._local = own
        self._primary = primary
        self.meters = primary.meters = own.meters

    @property
    def local_tokens(self) -> Mapping[str, Authorizer]:
        """The authorizers of tokens that exist only in this server's configuration."""
        return self._local.local_tokens

    @local_tokens.setter
    def local_tokens(self, known: Mapping[str, Authorizer]) -> None:
        self._local.local_tokens = self._primary.local_tokens = known

    def expire_all(self) -> None:
        """Mark the ACL tokens that were cached from the primary datacenter as stale.

        Each token is looked up again the next time that it is used.
        """
        self._primary.expire_all()

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Return a future of the token's lookup in the primary datacenter.

        Returns ``None`` if the token is cached, or resolves locally without delay.
        """
        if token in self.local_tokens or _resolves_locally(self._state, token):
            if token and not (self._has_caught_up() or self._local.has(token)):
                raise NoLeaderError  # The token can be newer than the snapshot.
            return self._local.prepare_rules(token)
        if self._has_caught_up():
            return self._primary.prepare(token)
        # A token that the primary lacks can be in log entries that are not applied yet.
        try:
            lookup = self._primary.prepare(token)
        except AclNotFoundError:
            raise NoLeaderError from None
        return lookup and then(lookup, lambda authz: authz, _as_retryable)

    def resolve(self, token: str) -> Authorizer:
        """Return a token's authorizer.

        The token comes from the local state store or from a lookup in the primary
        datacenter.
        """
        if token in self.local_tokens or _resolves_locally(self._state, token):
            return self._local.resolve(token)
        return self._primary.resolve(token)

    def cells(self, token: str) -> tuple[Cell, ...]:
        """Return the ``Cell`` objects that signal when an ACL token changes or expires.

        If this datacenter can resolve the token, they come from the local resolver.
        Otherwise they come from the cache of tokens that were fetched from the primary
        datacenter.
        """
        if token in self.local_tokens or _resolves_locally(self._state, token):
            return self._local.cells(token)
        return self._primary.cells(token)

    def accessor_id(self, token: str) -> str:
        """Return the accessor ID of a resolved token, or ``""`` if it has none."""
        return self._local.accessor_id(token) or self._primary.accessor_id(token)

    def token_record(self, token: str) -> ACLToken | None:
        """Return the stored or cached token with this secret ID."""
        return self._local.token_record(token) or self._primary.token_record(token)


# -- routing of requests that do not specify another datacenter


def _replicates_tokens(server: Context, args: Any = None) -> bool:
    return server.options.acl.replicates_tokens


def _has_policies(server: Context, args: Any) -> bool:
    """Return whether this secondary datacenter serves policy and role reads itself.

    This is true after the policies have been replicated, and always if token
    replication is enabled.
    """
    return (
        _replicates_tokens(server)
        or server.state.table(POLICIES).find(MANAGEMENT_ID) is not None
    )


def _finds_token(server: Context, args: ACLTokenGetRequest) -> bool:
    if not _replicates_tokens(server):
        return False
    return args.token_id_type != "secret" or _resolves_locally(
        server.state, args.token_id
    )


def _resolves_caller(server: Context, args: Any) -> bool:
    return _replicates_tokens(server) and _resolves_locally(server.state, args.token)


READS: Mapping[str, Callable[[Context, Any], bool]] = {
    "ACL.Explain": _resolves_caller,
    "ACL.PolicyBatchRead": _has_policies,
    "ACL.PolicyList": _has_policies,
    "ACL.PolicyRead": _has_policies,
    "ACL.PolicyResolve": _resolves_caller,
    "ACL.RoleBatchRead": _has_policies,
    "ACL.RoleList": _has_policies,
    "ACL.RoleRead": _has_policies,
    "ACL.RoleResolve": _resolves_caller,
    "ACL.TokenBatchRead": _replicates_tokens,
    "ACL.TokenList": _replicates_tokens,
    "ACL.TokenRead": _finds_token,
}
"""Maps each ACL read method to a predicate on the server and the request.

A secondary datacenter serves the read if the predicate is true, and otherwise forwards
it to the primary.
"""


def _is_local(server: Context, accessor_id: str) -> bool:
    """Return whether an accessor ID belongs to a local token of this datacenter."""
    stored = server.state.table(TOKENS).find(accessor_id)
    return stored is not None and stored.local


def _writes_token(server: Context, args: ACLTokenSetRequest) -> bool:
    token = args.acl_token
    if not _replicates_tokens(server):
        if token.local:
            raise ConsulError(DISABLED)
        return False
    return token.local or _is_local(server, token.accessor_id)


def _deletes_local(server: Context, args: Any) -> bool:
    # Only this datacenter can tell that the ID is the secret of a local token.
    owners = server.state.table(TOKENS).where("SecretID", args.token_id)
    return _is_local(server, args.token_id) or any(token.local for token in owners)


def _is_local_logout(server: Context, args: Any) -> bool:
    tokens = server.state.table(TOKENS).where("SecretID", args.token)
    return not tokens or tokens[0].local


def _has_methods(server: Context, args: Any) -> bool:
    if not _replicates_tokens(server):
        raise ConsulError(DISABLED)
    return True


WRITES: Mapping[str, Callable[[Context, Any], bool]] = {
    "ACL.AuthMethodSet": _has_methods,
    "ACL.BindingRuleSet": _has_methods,
    "ACL.Login": _has_methods,
    "ACL.OIDCAuthURL": _has_methods,
    "ACL.OIDCCallback": _has_methods,
    "ACL.Logout": _is_local_logout,
    "ACL.TokenClone": lambda server, args: _is_local(
        server, args.acl_token.accessor_id
    ),
    "ACL.TokenDelete": _deletes_local,
    "ACL.TokenSet": _writes_token,
}
"""Maps each ACL write method to a predicate on the server and the request.

A secondary datacenter applies the write if the predicate is true, and otherwise
forwards it to the primary.
"""
