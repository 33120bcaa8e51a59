"""Resolve new ACL tokens that the leader has but this follower has not applied yet.

A client can create a token and immediately use it on another server, whose log is a few
milliseconds behind. That server checks with the leader before it rejects the token.

A joining server can be minutes behind. Unless the leader rejects the token, it returns
"No cluster leader", which callers retry.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from collections.abc import Callable
from typing import Any, Final

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.lib.futures import shield
from pyconsul.lib.lengths import TOKEN_BYTES, is_too_long
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types.acl import ACLTokenGetRequest, TokenResponse
from pyconsul.types.errors import AclNotFoundError, ConsulError, NoLeaderError
from pyconsul.types.messages import Reply
from pyconsul_support.limits import Limit

LOOKUP_TIMEOUT_S: Final = 1.0
"""Seconds to wait for the leader's reply and for the token to replicate."""
LOOKUPS_MAX = Limit(64, "acl_unknown_tokens")
"""Concurrent lookups of unknown tokens that a follower sends to its leader; additional
tokens are rejected immediately
"""


class LeaderTokenLookup:
    """Asks the leader about ACL tokens that this follower cannot find locally."""

    def __init__(
        self,
        state: StateStore,
        resolver: TokenResolver,
        ask_leader: Callable[[str, Any], Future[Reply] | None],
        has_caught_up: Callable[[], bool],
    ) -> None:
        self._has_caught_up = has_caught_up
        self._state = state
        self._resolver = resolver
        self._call_leader = ask_leader
        self._lookups: dict[str, Task[Authorizer]] = {}

    def find(self, token: str) -> Future[Authorizer] | None:
        """Look up a token on the leader and return a future of its authorizer.

        Concurrent lookups of the same token share one request. Returns ``None`` if
        the local state must decide, because there is no leader to call or too many
        lookups are in flight. The future can fail with ``AclNotFoundError`` or
        ``NoLeaderError``.
        """
        task = self._lookups.get(token)
        if task is None:
            if is_too_long(token, TOKEN_BYTES):
                return None
            if LOOKUPS_MAX.is_full(len(self._lookups)):
                return self._without_leader()
            args = ACLTokenGetRequest(
                token_id=token, token_id_type="secret", token=token, allow_stale=True
            )
            pending = self._call_leader("ACL.TokenRead", args)
            if pending is None:
                return self._without_leader()
            task = asyncio.ensure_future(self._wait(token, pending))
            self._lookups[token] = task
            task.add_done_callback(lambda _: self._lookups.pop(token))
            # asyncio would log the error if all callers have disconnected.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return shield(task)

    def _without_leader(self) -> Future[Authorizer] | None:
        if self._has_caught_up():
            return None
        unknown: Future[Authorizer] = asyncio.get_running_loop().create_future()
        unknown.set_exception(NoLeaderError())
        unknown.exception()  # asyncio would log it if the caller does not wait.
        return unknown

    async def _wait(self, token: str, pending: Future[Reply]) -> Authorizer:
        might_exist = not self._has_caught_up()
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                response: TokenResponse = (await pending).value
                might_exist = response.token is not None
                while might_exist and not self._resolver.has(token):
                    await self._next_change()
        except AclNotFoundError:
            might_exist = False
        except ConsulError, TimeoutError:
            pass
        if might_exist and not self._resolver.has(token):
            raise NoLeaderError
        if (building := self._resolver.prepare_rules(token)) is not None:
            return await building
        return self._resolver.resolve(token)

    async def _next_change(self) -> None:
        change = _ChangeWaiter()
        cells = self._state.table(TOKENS).as_read(None).cells
        for cell in cells:
            cell.subscribe(change)
        try:
            await change.changed.wait()
        finally:
            for cell in cells:
                cell.unsubscribe(change)


class _ChangeWaiter:
    def __init__(self) -> None:
        self.changed = asyncio.Event()

    def fire(self) -> None:
        """Wake the task that is waiting for the ACL token table to change."""
        self.changed.set()
