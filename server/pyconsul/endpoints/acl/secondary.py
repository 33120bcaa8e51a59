"""ACLs outside the primary datacenter: who judges tokens, and who answers what.

Policies, roles and global tokens are written in the primary datacenter, and copied
from there (``replication.py``). Local tokens need ``acl.enable_token_replication``: a
datacenter that has tokens of its own judges by its own state, and has to have the
others, too. Until it does, and where that setting is off, the primary is asked.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Mapping
from typing import Any, Final

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.token_rules import MANAGEMENT_ID
from pyconsul.calls.acl_cache import CachingAclResolver
from pyconsul.endpoints.acl.replication import all_are_here
from pyconsul.endpoints.acl.resolver import ANONYMOUS, TokenResolver
from pyconsul.endpoints.context import Context
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.acl import ACLTokenGetRequest, ACLTokenSetRequest
from pyconsul.types.errors import ConsulError

DISABLED: Final = "Local tokens are disabled: they need acl.enable_token_replication"


def _knows(state: StateStore, secret: str) -> bool:
    """Tell whether the own state says what a secret is, or that it is none."""
    found = state.table(TOKENS).where("SecretID", secret or ANONYMOUS)
    return bool(found) or all_are_here(state)


class SecondaryAclResolver:
    """``Resolver`` by the own state, and by the primary for tokens that it lacks."""

    def __init__(
        self, state: StateStore, own: TokenResolver, asked: CachingAclResolver
    ) -> None:
        self._state = state
        self._own = own
        self._asked = asked

    @property
    def known(self) -> Mapping[str, Authorizer]:
        """Rights of tokens that only this server has."""
        return self._own.known

    @known.setter
    def known(self, known: Mapping[str, Authorizer]) -> None:
        self._own.known = self._asked.known = known

    def ask_anew(self) -> None:
        """See ``CachingAclResolver``."""
        self._asked.ask_anew()

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """See ``Resolver``."""
        if token in self.known or _knows(self._state, token):
            return None
        return self._asked.prepare(token)

    def resolve(self, token: str) -> Authorizer:
        """See ``Resolver``."""
        if token in self.known or _knows(self._state, token):
            return self._own.resolve(token)
        return self._asked.resolve(token)

    def lasts(self, token: str) -> bool:
        """See ``Resolver``."""
        return _knows(self._state, token) and self._own.lasts(token)


# -- where requests are answered that name no other datacenter


def _keeps_tokens(server: Context, args: Any = None) -> bool:
    return server.options.acl.copies_tokens


def _has_policies(server: Context, args: Any) -> bool:
    """Copies are read once there are some; who has local tokens reads no others."""
    return (
        _keeps_tokens(server)
        or server.state.table(POLICIES).find(MANAGEMENT_ID) is not None
    )


def _finds_token(server: Context, args: ACLTokenGetRequest) -> bool:
    if not _keeps_tokens(server):
        return False
    return args.token_id_type != "secret" or _knows(server.state, args.token_id)


def _knows_asker(server: Context, args: Any) -> bool:
    return _keeps_tokens(server) and _knows(server.state, args.token)


READS: Mapping[str, Callable[[Context, Any], bool]] = {
    "ACL.Explain": _knows_asker,
    "ACL.PolicyBatchRead": _has_policies,
    "ACL.PolicyList": _has_policies,
    "ACL.PolicyRead": _has_policies,
    "ACL.PolicyResolve": _knows_asker,
    "ACL.RoleBatchRead": _has_policies,
    "ACL.RoleList": _has_policies,
    "ACL.RoleRead": _has_policies,
    "ACL.RoleResolve": _knows_asker,
    "ACL.TokenBatchRead": _keeps_tokens,
    "ACL.TokenList": _keeps_tokens,
    "ACL.TokenRead": _finds_token,
}
"""What tells whether a secondary datacenter answers a read itself."""


def _is_local(server: Context, accessor_id: str) -> bool:
    """Tell whether a token belongs to this datacenter."""
    held = server.state.table(TOKENS).find(accessor_id)
    return held is not None and bool(held.get("Local"))


def _writes_token(server: Context, args: ACLTokenSetRequest) -> bool:
    token = args.acl_token
    if not _keeps_tokens(server):
        if token.local:
            raise ConsulError(DISABLED)
        return False
    return token.local or _is_local(server, token.accessor_id)


def _ends_login(server: Context, args: Any) -> bool:
    found = server.state.table(TOKENS).where("SecretID", args.token)
    return not found or bool(found[0].get("Local"))


def _has_methods(server: Context, args: Any) -> bool:
    if not _keeps_tokens(server):
        raise ConsulError(DISABLED)
    return True


WRITES: Mapping[str, Callable[[Context, Any], bool]] = {
    "ACL.AuthMethodSet": _has_methods,
    "ACL.BindingRuleSet": _has_methods,
    "ACL.Login": _has_methods,
    "ACL.Logout": _ends_login,
    "ACL.TokenClone": lambda server, args: _is_local(
        server, args.acl_token.accessor_id
    ),
    "ACL.TokenDelete": lambda server, args: _is_local(server, args.token_id),
    "ACL.TokenSet": _writes_token,
}
"""What tells whether the leader of a secondary datacenter writes something itself."""
