"""Read from Consul on the event loop, and watch the variables for changes.

Failed queries are retried indefinitely, because an unreachable Consul is no reason to
stop a running child. A list that ACLs hide entirely is such a failure.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self, cast

from pyconsul_client.advice import ANONYMOUS_DENIED, KEPT, describe_omission, explained
from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError, HiddenError
from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import KVPair
from pyconsul_client.transport import HttpTransport
from pyconsul_client.view import Rules, Views

from .fetch import TIMEOUT, Blocking
from .partial_prefix import partial_prefix_error
from .sources import KeyValues, describe

if TYPE_CHECKING:
    from pyconsul_client.blocking.trust import Reply
    from pyconsul_client.errors import ClientError

    from .sources import QueryResult, SourceQuery
    from .state import Results, State

KV = "/v1/kv/"
RESTART_S = 10.0
"""Seconds before the watches start again after an unexpected error."""


class Concurrent(Blocking):
    """The first requests of a run that already has its event loop."""

    _transport: HttpTransport | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._transport is not None:
            await self._transport.aclose()

    async def get(self, target: str) -> Reply:
        """Return the status, headers and body of a read; raises ClientError."""
        self._transport = self._transport or HttpTransport(self._options, http2=False)
        response = await self._transport.fetch(target, TIMEOUT)
        return response.status, response.headers, response.body

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds."""
        await asyncio.sleep(seconds)


class Watch:
    """Calls ``on_results`` once every source has a result, and on each change.

    A source in an unreachable datacenter keeps its previous or cached result.
    """

    def __init__(
        self,
        state: State,
        on_results: Callable[[Results], None],
        on_outage: Callable[[], None],
    ) -> None:
        self._state, self._config, self._on_results = state, state.config, on_results
        self._on_outage = on_outage
        self._queries = {query_of(s.query): s.query for s in state.config.sources}
        self._views: Views | None = None
        self._fallbacks: Results = {}
        self._error = ""
        """Why the queries are not running."""

    def problem(self) -> str:
        """Return why a query is failing, or ``""``."""
        for view in map(self._views.get, self._queries) if self._views else ():
            if view.error is not None:
                return f"{view.query.path}: {explained(view.error, view.query.path)}"
            if view.omission == KEPT:
                return f"{view.query.path}: {describe_omission(KEPT, view.query.path)}"
        return self._error or self._denial()

    def _denial(self) -> str:
        """Return an error if there is no token and no source is readable, or ``""``."""
        views = [*map(self._views.get, self._queries)] if self._views else []
        if not views or any(view.omission != ANONYMOUS_DENIED for view in views):
            return ""
        path = views[0].query.path
        return f"{path}: {explained(HiddenError(), path)}"

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            try:
                self._error = await self._check_new_prefixes()
                if not self._error:
                    await self._watch()
            except Exception as error:  # For example, invalid TLS files.
                self._error = f"{type(error).__name__}: {_first_error(error)}"
            finally:
                self._views = None
            self._config.logger.error(f"watching: {self._error}; starting again")
            await asyncio.sleep(RESTART_S)

    async def _check_new_prefixes(self) -> str:
        """Return an error if a reload has added a prefix that a start would reject."""
        state = self._state
        new = [s for s in self._config.sources if s.query not in state.results]
        if not (new and state.results):
            return ""
        async with Concurrent(self._config.options) as io:
            return await partial_prefix_error(new, io)

    async def _watch(self) -> None:
        config, self._fallbacks = self._config, self._state.fallbacks()
        rules = Rules(
            keep_hidden=config.keep_hidden,
            on_denied="error" if config.keep_hidden else "accept",
            on_denied_without_token="keep"
            if config.needs_readable_source
            else "accept",
            wait=config.block_query_wait,
            stale=config.max_stale > 0,
            max_stale=config.max_stale or math.inf,
        )
        transport = HttpTransport(config.options, warn=config.logger.warn)
        async with (
            Client(options=config.options, transport=transport) as client,
            Views(
                client,
                self._changed,
                on_error=self._failed,
                on_omission=self._omitted,
                rules=rules,
            ) as self._views,
        ):
            for query, question in self._queries.items():
                last = self._state.last_result(question)
                self._views.get(query).core.inherited = _pairs_of(last)
            await asyncio.Event().wait()

    def _changed(self, query: Query) -> None:
        if self._views is None or self._config is not self._state.config:
            return  # A reload has replaced this watch.
        views = [*map(self._views.get, self._queries)]
        if denial := self._denial():
            self._state.warn_once(denial)
            return
        state, results = self._state, dict["SourceQuery", "QueryResult"]()
        for view in views:
            question = self._queries[view.query]
            if view.ready:
                state.unread.discard(question)
                results[question] = result_of(view.query, view.data, view.index)
            elif question in state.unread and question in self._fallbacks:
                results[question] = self._fallbacks[question]
        is_read = any(v.ready and v.omission != ANONYMOUS_DENIED for v in views)
        if len(results) == len(views) and is_read:
            self._on_results(results)

    def _omitted(self, query: Query, kind: str) -> None:
        self._state.omissions.note(kind, query.path)

    def _failed(self, query: Query, error: ClientError, delay: float) -> None:
        self._state.counts["errors"] += 1
        text = f"{describe(self._queries[query])}: {explained(error, query.path)}"
        self._config.logger.warn(f"{text} (retry in {delay:.3g}s)")
        if error.retryable:
            asyncio.get_running_loop().call_soon(self._on_outage)
        if not isinstance(error, ApiError):
            return  # An unreachable agent says nothing about another datacenter.
        question, unread = self._queries[query], self._state.unread
        if self._views and not (self._views.get(query).ready or question in unread):
            unread.add(question)
            self._changed(query)


def query_of(question: SourceQuery) -> Query:
    """Convert a source's query to the client library's ``Query``."""
    path, params = question
    return Query(path, params, Kind.KV_PAIRS if path.startswith(KV) else Kind.JSON)


def result_of(query: Query, data: Any, index: int = 0) -> QueryResult:
    """Convert a blocking query's data to the format that ``fetch_one`` returns.

    KV entries become (key, value) pairs. Service instances are returned unchanged.
    """
    if query.path.startswith(KV):
        pairs: list[KVPair] = data or []
        keys = KeyValues((pair.key, pair.raw) for pair in pairs)
        keys.indexes = [pair.modify_index for pair in pairs]
        keys.read_index = index
        return keys
    return data or []


def _pairs_of(result: QueryResult | None) -> list[KVPair] | None:
    if not isinstance(result, KeyValues):
        return None
    return [
        KVPair(key=key, value=value, modify_index=index)
        for (key, value), index in zip(result, result.indexes, strict=False)
    ]


def _first_error(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    return error
