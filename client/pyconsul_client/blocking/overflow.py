"""Pace the polls of the views for which no connection is free.

Each view is due about once a second. A KV view then sends its request only if the index
of the whole KV store has changed, which one request shows for all views.
"""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, unquote

import anyio

from pyconsul_support.formats.durations import parse_duration
from pyconsul_support.limits import Limit
from pyconsul_support.timeouts import IdleTimeout

from ..errors import ClientError, TransportError
from ..queries import Query
from .core import Rules

if TYPE_CHECKING:
    from ..http.responses import Response

POLLS_PER_S = Limit(1000, "client_polls_per_second")
"""Polls per second by the views that have no connection; each is polled less often.

A fleet of clients must not overload the servers.
"""
READ_POLLS_PER_S = 200
"""The lower rate for blocking reads, which leaves CPU time for session renewals."""
INDEX_AGE_S = 0.1
"""Seconds for which views share one response with the index of the KV store."""
INDEX_TIMEOUT_S = 2.0
_ABSENT_PREFIX = "/v1/kv/pyconsul-client/no-such-key"
"""A listing without keys has the index of the whole KV store."""
_SCOPE = ("dc", "ns", "partition")
_BLOCKING = ("index", "hash", "wait")
_AGENT_WAIT = "5m"


class _StoreIndex:
    """The last known index of one datacenter's KV store, or 0 if it is unknown."""

    def __init__(self) -> None:
        self.value = 0
        self.expires_at = -math.inf
        self.lock = anyio.Lock(fast_acquire=True)


class OverflowPolls:
    """The polling schedule that the views of one transport share."""

    def __init__(self, fetch: Callable[[str, float], Awaitable[Response]]) -> None:
        self._fetch = fetch
        self._waiting = 0
        self._indexes: dict[str, _StoreIndex] = {}

    async def wait(self, query: Query, rules: Rules, last_index: int) -> int:
        """Wait until a view must poll; return the ``last_index`` for its next call."""
        # A stale poll can miss a change, so the index only postpones polls.
        deadline = anyio.current_time() + rules.poll_interval
        self._waiting += 1
        try:
            while True:
                await anyio.sleep(self._interval(rules) * random.uniform(0.9, 1.1))
                index = await self._store_index(query, rules)
                if not index or index != last_index or anyio.current_time() >= deadline:
                    return index
        finally:
            self._waiting -= 1

    async def block(self, target: str, started_at: float, within: float) -> Response:
        """Poll for the response that the blocking query ``target`` would return.

        The query's wait time and the timeout ``within`` count from ``started_at``.
        """
        path, _, text = target.partition("?")
        pairs = parse_qsl(text, keep_blank_values=True)
        given, shortest = dict(pairs), Rules().overflow_interval
        query = Query(unquote(path), tuple(p for p in pairs if p[0] not in _BLOCKING))
        header, known = "x-consul-index", given.get("index")
        if "hash" in given:
            header, known = "x-consul-contenthash", given["hash"]
        ends_at = started_at + parse_duration(given.get("wait", _AGENT_WAIT)) / 1e9
        store_index = 0
        # Each poll applies an idle timeout itself.
        total = math.inf if isinstance(within, IdleTimeout) else within
        with anyio.CancelScope(deadline=started_at + total):
            while True:
                interval = max(shortest, self._waiting / READ_POLLS_PER_S)
                rules = Rules(overflow_interval=interval)
                with anyio.CancelScope(deadline=ends_at) as waiting:
                    store_index = await self.wait(query, rules, store_index)
                response = await self._fetch(query.target(), within)
                if waiting.cancel_called or response.headers.get(header) != known:
                    return response
        raise TransportError(f"no response within {within:g} s")

    def _interval(self, rules: Rules) -> float:
        interval = self._waiting / POLLS_PER_S
        if interval > rules.overflow_interval:
            POLLS_PER_S.reached()
        return min(max(interval, rules.overflow_interval), rules.poll_interval)

    async def _store_index(self, query: Query, rules: Rules) -> int:
        if not query.path.startswith("/v1/kv/"):
            return 0
        params = [pair for pair in query.params if pair[0] in _SCOPE]
        params += [("keys", ""), ("stale", "")] if rules.stale else [("keys", "")]
        target = Query(_ABSENT_PREFIX).target(params)
        index = self._indexes.get(target)
        if index is None:
            index = self._indexes[target] = _StoreIndex()
        async with index.lock:
            if anyio.current_time() >= index.expires_at:
                index.value = await self._read_index(target)
                # A denied request is not repeated ten times a second.
                age = INDEX_AGE_S if index.value else rules.refused_delay
                index.expires_at = anyio.current_time() + age
        return index.value

    async def _read_index(self, target: str) -> int:
        try:
            response = await self._fetch(target, INDEX_TIMEOUT_S)
        except ClientError:
            return 0  # The views' own requests report the error.
        return response.index if response.status == 404 else 0
