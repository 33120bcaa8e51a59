"""A client agent's cache of server replies, for ``dns_config.use_cache``.

The first request fetches a reply. A background blocking query then refreshes it, so the
entry lags only by the network delay. An entry that is unused for ``IDLE_S`` is dropped.
Servers hold the state themselves and do not use this cache.
"""

from __future__ import annotations

import asyncio
import math
from asyncio import Future, Task
from collections.abc import Callable
from typing import Any

from msgspec import json

from pyconsul.calls.watch import Watch
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller, Reply
from pyconsul_client.limits import Limit

CACHED_METHODS = frozenset(("Health.ServiceNodes", "Catalog.NodeServices"))
"""The RPC methods that are cached; they cover nearly all DNS lookups."""

CACHED_QUERIES_MAX = Limit(1024, "dns_followed")
"""Results that `dns_config.use_cache` caches and refreshes in the background; other
lookups go to a server each time.
"""

IDLE_S = 600.0


class VersionCell:
    """A watch ``Cell`` that fires once, when its cached reply becomes invalid."""

    def __init__(self) -> None:
        self._waiters: set[Any] = set()
        self._fired = False

    def subscribe(self, waiter: Any) -> None:
        """Call ``waiter.fire()`` on invalidation, or now if that already happened."""
        if self._fired:
            waiter.fire()
        else:
            self._waiters.add(waiter)

    def unsubscribe(self, waiter: Any) -> None:
        """Stop notifying ``waiter``."""
        self._waiters.discard(waiter)

    def fire(self) -> None:
        """Notify all waiters that the reply was replaced or may be stale."""
        self._fired = True
        waiters, self._waiters = self._waiters, set()
        for waiter in waiters:
            waiter.fire()


class CachedQuery:
    """One cached reply and the background task that refreshes it."""

    def __init__(self, owner: QueryCache, method: str, args: Any, reply: Reply) -> None:
        self._owner = owner
        self._method = method
        self._args = args
        self.reply = reply
        self.version = VersionCell()
        self.stale_since: float | None = None
        """When the reply was last confirmed, or ``None`` while it is current."""
        self.used_at = owner.clock()
        self.task: Task[None] | None = None

    async def refresh_loop(self) -> None:
        """Refresh the reply with blocking queries until it is unused for ``IDLE_S``."""
        owner = self._owner
        confirmed_at = owner.clock()

        def failed(error: ConsulError) -> None:
            self.stale_since = confirmed_at
            self.version.fire()

        async for fresh in Watch(
            owner.caller,
            self._method,
            self._args,
            index=max(self.reply.index, 1),
            on_error=failed,
            while_=lambda: owner.clock() - self.used_at < IDLE_S,
            min_interval_s=owner.pause_s,
        ):
            confirmed_at = owner.clock()
            self._update(fresh)

    def _update(self, fresh: Reply) -> None:
        changed = fresh.index != self.reply.index or self.stale_since is not None
        self.reply, self.stale_since = fresh, None
        if changed:
            old, self.version = self.version, VersionCell()
            old.fire()

    def current_reply(self) -> Reply:
        """Return the reply with its version cell; a stale reply has no cell.

        Callers must not cache a reply that has no cell.
        """
        return Reply(
            self.reply.value,
            self.reply.index,
            (self.version,) if self.stale_since is None else (),
            known_leader=self.reply.known_leader,
            last_contact_ms=self.reply.last_contact_ms,
        )


class QueryCache:
    """The cached replies of one DNS server.

    ``rate`` limits the refreshes per second of each entry.
    """

    def __init__(
        self, caller: Caller, clock: Callable[[], float], rate: float = math.inf
    ) -> None:
        self.caller = caller
        self.clock = clock
        self.pause_s = 1.0 / rate
        self._entries: dict[tuple[str, bytes], CachedQuery] = {}

    def __len__(self) -> int:
        return len(self._entries)

    async def get(self, method: str, args: Any, max_age_s: float) -> Reply:
        """Return the cached reply or fetch it from a server; raises ``ConsulError``.

        A reply that has been unconfirmed for longer than ``max_age_s`` is fetched
        again. With 0, a reply of any age is accepted.
        """
        key = (method, json.encode(args))
        entry = self._entries.get(key)
        if entry is not None:
            now = entry.used_at = self.clock()
            until = entry.stale_since
            if until is None or not max_age_s or now - until <= max_age_s:
                return entry.current_reply()
        found = self.caller.call(method, args)
        if not isinstance(found, Future):
            return found
        reply = await found
        if key in self._entries or CACHED_QUERIES_MAX.is_full(len(self._entries)):
            return Reply(reply.value, reply.index)
        entry = self._entries[key] = CachedQuery(self, method, args, reply)
        entry.task = asyncio.get_running_loop().create_task(entry.refresh_loop())
        entry.task.add_done_callback(lambda _: self._on_refresh_done(key, entry))
        return entry.current_reply()

    def _on_refresh_done(self, key: tuple[str, bytes], entry: CachedQuery) -> None:
        if self._entries.get(key) is entry:
            del self._entries[key]
        entry.version.fire()

    def close(self) -> None:
        """Drop all entries and cancel their refresh tasks."""
        entries, self._entries = list(self._entries.values()), {}
        for entry in entries:
            if entry.task is not None:
                entry.task.cancel()
