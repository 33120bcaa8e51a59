"""The ACL tokens of agentless clients.

On Kubernetes, each pod logs in and gets its own token. Proxies whose tokens have the
same policies, roles and identities form a *group*, which shares its queries, Envoy
resources and leaf certificate. In those, an *alias* stands for any token of the group.

Each query uses one token of the group, and is repeated with another if that token has
changed by the time of the reply. While advice is recorded, only tokens from a login are
grouped.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from asyncio import Future
from collections.abc import Hashable, Iterable
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import Resolver
from pyconsul.calls.cache import Version
from pyconsul.calls.token_cell import token_cells
from pyconsul.calls.watch import await_call
from pyconsul.lib.futures import succeed
from pyconsul.types.errors import AclNotFoundError, PermissionDeniedError
from pyconsul.types.messages import Caller, Cell, QueryOptions, Reply

_PAUSE_S = 0.01


async def wait_for_change(cells: Iterable[Cell]) -> None:
    """Wait until one of the watch cells fires."""
    changed: Future[None] = asyncio.get_running_loop().create_future()
    version = Version(cells, partial(succeed, changed, None))
    try:
        await changed
    finally:
        version.release()
    await asyncio.sleep(_PAUSE_S)  # A cell that has fired would not yield to the loop.


class TokenGroups:
    """A ``Caller`` that replaces an alias with a valid token of its group.

    Reads with an alias use this server's own state, so they need no leader. Calls with
    any other token pass unchanged.
    """

    def __init__(
        self, caller: Caller, resolver: Resolver, *, acls: bool, advises: bool
    ) -> None:
        self._caller = caller
        self._resolver = resolver
        self._acls = acls
        self._advises = advises
        # A client must not be able to present an alias as its token.
        self._prefix = secrets.token_hex(16)
        self._members: dict[str, dict[Hashable, str]] = {}
        self._aliases: dict[Hashable, str] = {}

    def is_alias(self, token: str) -> bool:
        """Return whether ``token`` is the alias of a group."""
        return token.startswith(self._prefix)

    def join(self, member: Hashable, token: str) -> str:
        """Move a member to the group of its resolved token, and return the alias."""
        self.leave(member)
        alias = self._aliases[member] = self._alias(token)
        self._members.setdefault(alias, {})[member] = token
        return alias

    def leave(self, member: Hashable) -> None:
        """Stop using a member's token for its group."""
        if (alias := self._aliases.pop(member, None)) is not None:
            del self._members[alias][member]
            if not self._members[alias]:
                del self._members[alias]

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Call an RPC method."""
        if not self.is_alias(args.token):
            return self._caller.call(method, args)
        return asyncio.ensure_future(self._call_as_group(method, args))

    def get_authorizer(self, alias: str, datacenter: str) -> Future[Authorizer]:
        """Resolve an alias in the local datacenter; fails if no token is valid."""

        async def resolve() -> Authorizer:
            return self._resolver.resolve(await self._token(alias))

        return asyncio.ensure_future(resolve())

    async def _call_as_group(self, method: str, args: Any) -> Reply:
        alias: str = args.token
        is_read = isinstance(args, QueryOptions)
        options: dict[str, Any] = {"allow_stale": True} if is_read else {}
        while True:
            token = options["token"] = await self._token(alias)
            try:
                reply = await await_call(self._caller, method, replace(args, **options))
            except PermissionDeniedError:
                if await self._belongs(token, alias):
                    raise
            else:
                if await self._belongs(token, alias):
                    return reply
            # The token was deleted or changed, so its result is not that of the group.
            if is_read:
                options["min_query_index"] = 0

    async def _token(self, alias: str) -> str:
        while members := self._members.get(alias):
            member, token = next(iter(members.items()))
            if await self._belongs(token, alias):
                return token
            if self._aliases.get(member) == alias:
                self.leave(member)
        raise AclNotFoundError

    async def _belongs(self, token: str, alias: str) -> bool:
        try:
            await token_cells(self._resolver, token)
        except PermissionDeniedError:
            return False
        return self._alias(token) == alias

    def _alias(self, token: str) -> str:
        if not self._acls:
            return self._prefix
        record = self._resolver.token_record(token)
        identity: object = token
        # Advice about a long-lived token needs all reads that are made for it.
        if record is not None and (record.auth_method or not self._advises):
            # Equal authorizers would not imply equal permissions in other datacenters.
            identity = (
                [link.id for link in record.policies or ()],
                [link.id for link in record.roles or ()],
                record.service_identities,
                record.node_identities,
                record.templated_policies,
                (record.type, record.rules, record.local),
            )
        encoded = msgspec.msgpack.encode(identity)
        return self._prefix + hashlib.sha256(encoded).hexdigest()
