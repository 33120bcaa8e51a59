"""Tokens that a follower has not heard of yet: made a moment ago by its leader.

Who makes a token and uses it at once may come to another server, where the log is some
milliseconds behind. So that one asks the leader before it refuses.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from collections.abc import Callable
from typing import Any, Final

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.acl.resolver import TokenResolver
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import TOKENS
from pyconsul.types.acl import ACLTokenGetRequest, TokenAnswer
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply
from pyconsul_client.limits import Limit

PATIENCE_S: Final = 1.0
"""How long the leader, and its log on the way here, may take."""
ASKED_MAX = Limit(64, "acl_unknown_tokens")
"""Unknown tokens that a follower asks its leader for at a time; a further one is
refused at once"""


class LeaderTokenLookup:
    """Asks the leader for tokens that ``resolver`` does not find."""

    def __init__(
        self,
        state: StateStore,
        resolver: TokenResolver,
        ask_leader: Callable[[str, Any], Future[Reply] | None],
    ) -> None:
        self._state = state
        self._resolver = resolver
        self._ask_leader = ask_leader
        self._asked: dict[str, Task[Authorizer]] = {}

    def find(self, token: str) -> Future[Authorizer] | None:
        """Return a future of the token's rights, or ``None`` if nobody is to be asked.

        It may fail with ``AclNotFoundError``.
        """
        task = self._asked.get(token)
        if task is None:
            if ASKED_MAX.is_full(len(self._asked)):
                return None
            args = ACLTokenGetRequest(
                token_id=token, token_id_type="secret", token=token, allow_stale=True
            )
            asked = self._ask_leader("ACL.TokenRead", args)
            if asked is None:
                return None
            task = asyncio.ensure_future(self._wait(token, asked))
            self._asked[token] = task
            task.add_done_callback(lambda _: self._asked.pop(token))
        return asyncio.shield(task)

    async def _wait(self, token: str, asked: Future[Reply]) -> Authorizer:
        try:
            async with asyncio.timeout(PATIENCE_S):
                answer: TokenAnswer = (await asked).value
                while answer.token and not self._resolver.has(token):
                    await self._next_change()
        except (ConsulError, TimeoutError):
            pass
        return self._resolver.resolve(token)

    async def _next_change(self) -> None:
        change = _Change()
        cells = self._state.table(TOKENS).answer(None).cells
        for cell in cells:
            cell.subscribe(change)
        try:
            await change.came.wait()
        finally:
            for cell in cells:
                cell.unsubscribe(change)


class _Change:
    def __init__(self) -> None:
        self.came = asyncio.Event()

    def fire(self) -> None:
        """See ``Waiter``."""
        self.came.set()
