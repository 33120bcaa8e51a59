"""Watch Consul for changes to the variables, once the child is running.

The blocking queries run in a separate thread. That thread also imports asyncio and the
client library, so the imports delay neither startup nor signal handling. Failed queries
are retried indefinitely, because an unreachable Consul is no reason to stop a running
child.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from pyconsul_client.advice import OmissionWarnings, explained

from .background import BackgroundTask
from .sources import KeyValues

if TYPE_CHECKING:
    from pyconsul_client.errors import ClientError
    from pyconsul_client.queries import Query
    from pyconsul_client.records import KVPair
    from pyconsul_client.view import Views

    from .config import Config
    from .sources import QueryResult, SourceQuery

    OnAnswers = Callable[[dict[SourceQuery, QueryResult]], None]

KV = "/v1/kv/"
JOIN = 2.0
"""Seconds that ``stop`` waits for the watch thread to close its connections."""


class Watch(BackgroundTask):
    """Watches the queries of all variable sources in a separate thread.

    ``on_answers`` is called once every query has a result, and again on each change.
    ``on_error`` is called for each failed request, and ``on_crash`` if the thread fails
    unexpectedly. All three callbacks run in the watch thread.
    """

    def __init__(
        self,
        config: Config,
        on_answers: OnAnswers,
        on_error: Callable[[], None],
        on_crash: Callable[[str], None],
        omissions: OmissionWarnings,
    ) -> None:
        super().__init__("watch", JOIN)
        self._omissions = omissions
        self._on_error = on_error
        self._on_crash = on_crash
        self._config = config
        self._on_answers = on_answers
        self._queries: dict[Query, SourceQuery] = {}
        self._views: Views | None = None

    def _ended(self, error: Exception | None) -> None:
        if error is not None:
            self._on_crash(f"{type(error).__name__}: {_first_error(error)}")

    async def _work(self) -> None:

        import anyio

        from pyconsul_client.client import Client
        from pyconsul_client.transport import HttpTransport
        from pyconsul_client.view import Rules, Views

        config = self._config
        self._queries = {
            query_of(source.query): source.query for source in config.sources
        }
        rules = Rules(
            wait=config.block_query_wait or 60.0,
            stale=config.max_stale > 0,
            max_stale=config.max_stale or math.inf,
        )
        transport = HttpTransport(config.options, warn=config.logger.warn)
        async with Client(options=config.options, transport=transport) as client:
            self._views = Views(
                client,
                self._changed,
                on_error=self._failed,
                on_omission=self._omitted,
                rules=rules,
            )
            async with self._views:
                for query in self._queries:
                    self._views.get(query)
                await anyio.sleep_forever()

    def _changed(self, query: Query) -> None:
        assert self._views is not None
        views = {
            question: self._views.get(query)
            for query, question in self._queries.items()
        }
        if self._stopped or not all(view.ready for view in views.values()):
            return
        self._on_answers(
            {
                question: result_of(view.query, view.data, view.index)
                for question, view in views.items()
            }
        )

    def _omitted(self, query: Query, kind: str) -> None:
        self._omissions.note(kind, query.path)

    def _failed(self, query: Query, error: ClientError, delay: float) -> None:
        self._on_error()
        text = explained(error, query.path)
        self._config.logger.warn(f"{query.path}: {text} (retry in {delay:.3g}s)")


def query_of(question: SourceQuery) -> Query:
    """Convert a source's query to the client library's ``Query``."""
    from pyconsul_client.queries import Kind, Query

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


def _first_error(error: BaseException) -> BaseException:
    from typing import cast

    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    return error
